//! Carries out the steps of a start, which [`decide`] chooses.

use std::time::Instant;

use super::decision::{Facts, Recorded, Step, asks_again, decide};
use super::{Builder, StartError, check_number, random};
use crate::host::Registration;
use crate::model::error::ErrorKind;
use crate::model::{BatchMachine, Error, LogStore, NodeId, NodeInfo};
use crate::node::Node;
use crate::node::origin::Origin;
use crate::protocol::{Body, Inquiry};

/// Ticks after which questions are repeated.
const QUESTION_TICKS: u32 = 3;
/// Ticks before the first warning of a waiting host, and between later ones.
const WARNING_TICKS: (u32, u32) = (20, 300);

impl<S: LogStore, M: BatchMachine> Builder<S, M> {
    /// Starts the node. The [`Origin`] says whether it restarts, creates a cluster or joins one.
    ///
    /// The disk is read and the state machine is restored on the host's
    /// [snapshot threads](crate::HostOptions::snapshot_threads), so the future does not block.
    ///
    /// An empty host that cannot know whether its cluster exists waits without a timeout, and logs
    /// a warning with the hosts that it waits for.
    ///
    /// Dropping the future leaves no node running, but the cluster may already have been created
    /// or joined. The group stays [in use](crate::HostStatus::groups) until the work on those
    /// threads has ended.
    ///
    /// # Errors
    /// - [`NotFound`](crate::ErrorKind::NotFound): the origin needs a node in the storage, and
    ///   there is none.
    /// - [`AlreadyExists`](crate::ErrorKind::AlreadyExists): the origin creates a cluster, but the
    ///   storage has a node.
    /// - [`Refused`](crate::ErrorKind::Refused): the start would be unsafe. For example, the
    ///   storage is a restored copy, or the state machine has the data of an earlier replica.
    /// - [`Removed`](crate::ErrorKind::Removed): the origin lists members of a group that has
    ///   removed the stored node.
    /// - [`InvalidInput`](crate::ErrorKind::InvalidInput): the id, the members or the addresses are
    ///   invalid.
    /// - [`Corruption`](crate::ErrorKind::Corruption), [`Failed`](crate::ErrorKind::Failed): the store or
    ///   the state machine cannot be used.
    ///
    /// A join can also fail like a [request](crate::RequestError::kind).
    pub async fn start(self, origin: Origin) -> Result<Node<M>, StartError> {
        self.start_with(origin, Recorded::Unsupervised).await
    }

    pub(crate) async fn start_with(
        self,
        origin: Origin,
        recorded: Recorded,
    ) -> Result<Node<M>, StartError> {
        let (mut this, mut facts) = self.inspect(|this| this.facts(origin, recorded)).await?;
        this.place.options.seeds.extend(facts.listed());
        let others = facts.others().into_keys().collect();
        let mut inquiry = Inquiry::new(this.place.incarnation, others);
        let (group, tick) = (this.place.group, this.host().options().tick);
        let mut ask_at = Instant::now();
        let mut warn_at = ask_at + tick * WARNING_TICKS.0;
        let mut was_refused = false;
        let identity = loop {
            match decide(&facts, &inquiry) {
                Err(refusal) => break Err(refusal),
                Ok(Step::Become(identity)) => break Ok(identity),
                Ok(Step::Force) => return this.blocking(Self::force_new_cluster).await,
                Ok(Step::Restart { even_if_removed }) => {
                    this.place.listed = facts.listed();
                    if matches!(facts.origin, Origin::Members(..)) {
                        // A list of one also tells a copy from its original.
                        this.place.listed.insert(facts.address);
                    }
                    return this.blocking(move |this| this.open(even_if_removed)).await;
                }
                Ok(Step::Describe(id)) => {
                    let describe = move |this: &Self| {
                        check_number(this.host(), id)?;
                        this.describe_empty(id).map(Some)
                    };
                    (this, facts.own) = this.inspect(describe).await?;
                }
                Ok(Step::Confirm) => {
                    inquiry.next_round();
                    ask_at = Instant::now();
                }
                Ok(Step::Wait(awaited)) => {
                    if Instant::now() >= warn_at {
                        warn_at = Instant::now() + tick * WARNING_TICKS.1;
                        log::warn!(
                            "group {group} has no data on this host, and its cluster may exist; \
                             waiting for {}",
                            awaited.join(", ")
                        );
                    }
                    if let Err(e) = this.place.inquire(&facts, &mut inquiry, &mut ask_at).await {
                        break Err(e.into());
                    }
                }
                Ok(Step::Join {
                    cluster_id,
                    seeds,
                    options,
                }) => {
                    let node;
                    (this, node) = this.inspect(|this| this.describe_empty(NodeId(0))).await?;
                    match this
                        .place
                        .request_to_join(&cluster_id, &seeds, node, &options)
                        .await
                    {
                        // The answers that have led to this cluster may be outdated.
                        Err(e) if asks_again(&e, was_refused, &facts, &inquiry) => {
                            was_refused = e.kind() == ErrorKind::Refused;
                            let seeds = seeds.join(", ");
                            log::warn!("group {group} is waiting for a leader at {seeds}: {e}");
                            inquiry.next_round();
                        }
                        joined => break joined,
                    }
                }
            }
        };
        // A failure may close the store, which blocks too.
        this.blocking(|this| this.start_as(identity?)).await
    }

    fn facts(&self, origin: Origin, recorded: Recorded) -> Result<Facts, StartError> {
        let stored = self.identity()?;
        if stored.is_none() && !self.is_empty()? {
            return Err(StartError::NotEmpty);
        }
        Ok(Facts {
            origin,
            stored,
            recorded,
            address: self.host().options().address.clone(),
            seeds: self.place.options.seeds.clone(),
            level: self.place.options.level,
            own: None,
            new_cluster_id: random()?,
        })
    }

    fn describe_empty(&self, id: NodeId) -> Result<NodeInfo, StartError> {
        self.check_empty()?;
        self.node_info(id)
    }

    /// Runs `work` on a thread that may wait for the disk.
    async fn blocking<T: Send + 'static>(
        self,
        work: impl FnOnce(Self) -> Result<T, StartError> + Send + 'static,
    ) -> Result<T, StartError> {
        let host = self.host().clone();
        host.0.snapshot_pool.run(move || work(self)).await?
    }

    /// Does the same, and returns the builder.
    async fn inspect<T: Send + 'static>(
        self,
        work: impl FnOnce(&Self) -> Result<T, StartError> + Send + 'static,
    ) -> Result<(Self, T), StartError> {
        self.blocking(|this| work(&this).map(|found| (this, found)))
            .await
    }
}

impl Registration {
    /// Sends the questions if `ask_at` has come, and handles the next packets.
    async fn inquire(
        &self,
        facts: &Facts,
        inquiry: &mut Inquiry,
        ask_at: &mut Instant,
    ) -> Result<(), Error> {
        let (own, numbers) = (facts.own.clone().unwrap_or_default(), facts.numbers());
        if Instant::now() >= *ask_at {
            *ask_at = Instant::now() + self.host.options().tick * QUESTION_TICKS;
            for question in inquiry.questions() {
                self.send_as(
                    &own,
                    &[],
                    question.address.clone(),
                    Body::Question(question),
                );
            }
        }
        let creator = numbers.first().filter(|first| **first != own.id.number());
        for packet in self.packets_before(*ask_at).await?.unwrap_or_default() {
            match packet.body {
                Body::Answer(question, answer) => inquiry.receive(packet.from, question, answer),
                Body::Question(question) => {
                    if creator == Some(&packet.from.number()) {
                        inquiry.answer_creator(&question);
                    }
                    self.answer_empty(&own, numbers.clone(), packet.from_address, question);
                }
                _ => {}
            }
        }
        Ok(())
    }
}
