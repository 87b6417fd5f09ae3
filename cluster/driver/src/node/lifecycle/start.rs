//! Carries out the steps of a start, which [`decide`] chooses.

use std::time::Instant;

use super::decision::{Recorded, StartContext, Step, asks_again, decide};
use super::join::{NO_CLUSTER, NO_ID};
use super::{Builder, StartError, check_number, random};
use crate::host::Registration;
use crate::model::error::ErrorKind;
use crate::model::{BatchMachine, Error, LogStore, NodeId, NodeInfo};
use crate::node::Node;
use crate::node::origin::Origin;
use crate::protocol::{Body, Inquiry};

/// Ticks after which questions are repeated.
const QUESTION_TICKS: u32 = 3;
/// Ticks before the first warning of a waiting host.
const FIRST_WARNING_TICKS: u32 = 20;
/// Ticks between its later warnings.
const NEXT_WARNING_TICKS: u32 = 300;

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
    /// - [`Corruption`](crate::ErrorKind::Corruption), [`Failed`](crate::ErrorKind::Failed): the
    ///   store or the state machine cannot be used.
    ///
    /// A join can also fail like a [request](crate::RequestError::kind).
    pub async fn start(self, origin: Origin) -> Result<Node<M>, StartError> {
        self.start_with(origin, Recorded::Unsupervised).await
    }

    /// Starts the node with the knowledge of a supervisor: takes the steps that [`decide`] chooses,
    /// until one of them ends the start.
    pub(crate) async fn start_with(
        self,
        origin: Origin,
        recorded: Recorded,
    ) -> Result<Node<M>, StartError> {
        let (mut builder, mut context) = self
            .inspect(|builder| builder.read_context(origin, recorded))
            .await?;
        builder
            .registration
            .options
            .seeds
            .extend(context.listed_addresses());
        let others = context.other_hosts().into_keys().collect();
        let mut inquiry = Inquiry::new(builder.registration.incarnation, others);

        let group = builder.registration.group;
        let tick = builder.host().options().tick;
        let mut ask_at = Instant::now();
        let mut warn_at = ask_at + tick * FIRST_WARNING_TICKS;
        let mut was_refused = false;

        let identity = loop {
            match decide(&context, &inquiry) {
                Err(refusal) => break Err(refusal),
                Ok(Step::Become(identity)) => break Ok(identity),
                Ok(Step::Force) => return builder.blocking(Self::force_new_cluster).await,
                Ok(Step::Restart { even_if_removed }) => {
                    builder.registration.listed = context.listed_addresses();
                    if matches!(context.origin, Origin::Members(..)) {
                        // Even a list of this host alone distinguishes a copy from its original.
                        builder.registration.listed.insert(context.address);
                    }
                    return builder
                        .blocking(move |builder| builder.open(even_if_removed))
                        .await;
                }

                Ok(Step::Describe(id)) => {
                    let describe = move |builder: &Self| {
                        check_number(builder.host(), id)?;
                        builder.describe_empty(id).map(Some)
                    };
                    (builder, context.new_node) = builder.inspect(describe).await?;
                }
                Ok(Step::Confirm) => {
                    inquiry.next_round();
                    ask_at = Instant::now();
                }
                Ok(Step::Wait(awaited)) => {
                    if Instant::now() >= warn_at {
                        warn_at = Instant::now() + tick * NEXT_WARNING_TICKS;
                        log::warn!(
                            "group {group} has no data on this host, and its cluster may exist; \
                             waiting for {}",
                            awaited.join(", ")
                        );
                    }

                    let inquired = builder
                        .registration
                        .inquire(&context, &mut inquiry, &mut ask_at)
                        .await;
                    if let Err(e) = inquired {
                        break Err(e.into());
                    }
                }

                Ok(Step::Join {
                    cluster_id,
                    seeds,
                    options,
                }) => {
                    let node;
                    (builder, node) = builder
                        .inspect(|builder| builder.describe_empty(NO_ID))
                        .await?;
                    let joined = builder
                        .registration
                        .request_to_join(&cluster_id, &seeds, node, &options)
                        .await;
                    match joined {
                        // The answers that have led to this cluster may be outdated.
                        Err(e) if asks_again(&e, was_refused, &context, &inquiry) => {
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

        // An error also goes through the pool, because dropping the builder may close the store,
        // which blocks.
        builder
            .blocking(|builder| builder.start_as(identity?))
            .await
    }

    fn read_context(&self, origin: Origin, recorded: Recorded) -> Result<StartContext, StartError> {
        let stored = self.identity()?;
        if stored.is_none() && !self.is_empty()? {
            return Err(StartError::NotEmpty);
        }

        Ok(StartContext {
            origin,
            stored,
            recorded,
            address: self.host().options().address.clone(),
            seeds: self.registration.options.seeds.clone(),
            level: self.registration.options.level,
            new_node: None,
            new_cluster_id: random()?,
        })
    }

    /// Checks that the store is empty, and describes its future node.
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
        host.state.snapshot_pool.run(move || work(self)).await?
    }

    /// Runs `work` like [`blocking`](Self::blocking), and returns the builder with the result.
    async fn inspect<T: Send + 'static>(
        self,
        work: impl FnOnce(&Self) -> Result<T, StartError> + Send + 'static,
    ) -> Result<(Self, T), StartError> {
        self.blocking(|builder| {
            let output = work(&builder)?;
            Ok((builder, output))
        })
        .await
    }
}

impl Registration {
    /// Asks the other hosts for their cluster if `ask_at` has come. Then waits for the next
    /// packets, records the answers in them, and answers the questions.
    async fn inquire(
        &self,
        context: &StartContext,
        inquiry: &mut Inquiry,
        ask_at: &mut Instant,
    ) -> Result<(), Error> {
        let new_node = context.new_node.clone().unwrap_or_default();
        if Instant::now() >= *ask_at {
            *ask_at = Instant::now() + self.host.options().tick * QUESTION_TICKS;
            for question in inquiry.questions() {
                let address = question.address.clone();
                self.send_as(&new_node, NO_CLUSTER, address, Body::Question(question));
            }
        }

        // The listed host with the lowest number creates the cluster.
        let initial_numbers = context.initial_numbers();
        let creator = initial_numbers.first().copied();

        let packets = self.packets_before(*ask_at).await?.unwrap_or_default();
        for packet in packets {
            match packet.body {
                Body::Answer(question, answer) => inquiry.receive(packet.from, question, answer),
                Body::Question(question) => {
                    let sender = packet.from.number();
                    if Some(sender) == creator && sender != new_node.id.number() {
                        inquiry.answer_creator(&question);
                    }
                    self.answer_empty(
                        &new_node,
                        initial_numbers.clone(),
                        packet.from_address,
                        question,
                    );
                }
                _ => {}
            }
        }
        Ok(())
    }
}
