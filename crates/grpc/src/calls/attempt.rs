//! Single attempts of a request.
//!
//! Invariants:
//! 1. An attempt ends at its deadline and at the node's stop, whatever the thread or the leader
//!    does.
//! 2. Once an attempt is queued or sent, only a response or the claim of a command can prove that
//!    it has had no effect.
//! 3. A task keeps its share of the memory budget until it ends, even if its caller gives up.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use crate::error::{Error, ErrorKind, Result};
use crate::generated::peer::forward_request::Action;
use crate::generated::peer::peer_client::PeerClient;
use crate::generated::peer::{Contact, ForwardRequest, Header};
use crate::mailbox::{AnyOutput, Claim, Consistency, Proposal, Reply, Route, Task};
use crate::net::budget::Budget;
use crate::net::connector::channel;
use crate::options::TIMEOUT_MAX;
use crate::query::{Barrier, Query};
use crate::shared::{Shared, no_leader};

/// A node, and the deadline of a request to it.
#[derive(Clone)]
pub(crate) struct Call {
    pub shared: Arc<Shared>,
    pub deadline: Instant,
}

impl Call {
    pub(crate) fn new(shared: &Arc<Shared>, timeout: Duration) -> Call {
        Call {
            shared: Arc::clone(shared),
            deadline: Instant::now() + timeout.min(TIMEOUT_MAX),
        }
    }

    /// Returns this call with a deadline that is at most `timeout` away.
    pub(crate) fn within(&self, timeout: Duration) -> Call {
        Call {
            shared: Arc::clone(&self.shared),
            deadline: self.deadline.min(Instant::now() + timeout),
        }
    }

    /// Waits for a step that changes nothing, until the deadline or the stop of the node. The
    /// message of a timeout names the step as `awaited`.
    pub(crate) async fn wait<T>(&self, awaited: &str, step: impl Future<Output = T>) -> Result<T> {
        tokio::select! {
            biased;
            output = step => Ok(output),
            () = self.shared.tasks.stopping.cancelled() => Err(self.shared.mailbox.stopped_error()),
            () = sleep_until(self.deadline) => Err(Error::unavailable(format!("timed out while waiting for {awaited}"))),
        }
    }

    /// Waits like `wait`, but for a step that can have its effect even if the wait is cut short. A
    /// timeout or a stop therefore fails with `OutcomeUnknown`.
    pub(crate) async fn wait_for_effect<T>(
        &self,
        awaited: &str,
        step: impl Future<Output = T>,
    ) -> Result<T> {
        let result = self.wait(awaited, step).await;
        result.map_err(|error| error.with_kind(ErrorKind::OutcomeUnknown))
    }

    /// Queues a small task for this node's thread, and waits for its reply.
    pub(crate) async fn on_thread<T>(&self, task: impl FnOnce(Reply<T>) -> Task) -> Result<T> {
        self.queue(&self.shared.intake.other_requests, 0, task)
            .await
    }

    /// Queues a task of `len` bytes once `budget` has the capacity, and waits for its reply.
    async fn queue<T>(
        &self,
        budget: &Budget,
        len: usize,
        task: impl FnOnce(Reply<T>) -> Task,
    ) -> Result<T> {
        let _reservation = self.wait("earlier requests", budget.reserve(len)).await?;
        self.check_may_begin()?;

        let (sender, response) = oneshot::channel();
        let reply = Reply {
            sender,
            _reservation,
        };
        self.shared.mailbox.push_task(task(reply));

        match self
            .wait_for_effect("the disk or a majority", response)
            .await?
        {
            Ok(result) => result,
            // The thread has dropped the task without a response, and may have started it before.
            Err(_) => Err(self
                .shared
                .mailbox
                .stopped_error()
                .with_kind(ErrorKind::OutcomeUnknown)),
        }
    }

    /// Proposes a command, unless the node knows no leader, or has to name that leader instead.
    /// Withdraws the command if the deadline or the stop of the node comes while it waits.
    pub(crate) async fn propose_once(&self, command: Bytes, route: Route) -> Result<AnyOutput> {
        let own_id = self.shared.identity()?.contact.id;
        let leader = self.shared.published.leader();
        match route {
            Route::Forward if leader.is_none() => return Err(no_leader()),
            Route::Redirect if leader != Some(own_id) => return Err(self.shared.not_leading()),
            Route::InTerm(term) if leader != Some(own_id) => return Err(Error::not_in_term(term)),
            _ => {}
        }

        let len = command.len();
        let claim = Claim::default();
        let started = Instant::now();
        let time_left = self.deadline.saturating_duration_since(started);
        let task = |reply| {
            Task::Propose(Proposal {
                command,
                route,
                halftime: (started + time_left / 2).into_std(),
                deadline: self.deadline.into_std(),
                claim: claim.clone(),
                reply,
            })
        };

        match self.queue(&self.shared.intake.commands, len, task).await {
            Err(error) if error.is_outcome_unknown() && claim.take() => {
                if Instant::now() >= self.deadline {
                    return Err(self.overdue_error(started));
                }
                Err(self.shared.mailbox.stopped_error())
            }
            result => result,
        }
    }

    /// Returns why a command has waited from `started` to its deadline.
    fn overdue_error(&self, started: Instant) -> Error {
        let refusal = self.shared.mailbox.refusal_since(started.into_std());
        refusal.unwrap_or_else(|| {
            self.shared.takes_no_commands(
                "its earlier ones still wait for the disk, a majority or the state machine",
            )
        })
    }

    /// Lets the node's thread run a query. A query changes nothing, so its errors never leave an
    /// unknown outcome.
    pub(crate) async fn query_once(
        &self,
        consistency: Consistency,
        query: &Arc<dyn Query>,
    ) -> Result<()> {
        let query = Arc::downgrade(query);
        let task = |reply| Task::Query {
            consistency,
            query,
            reply,
        };

        match self.on_thread(task).await {
            Ok(()) => Ok(()),
            Err(_) if self.shared.tasks.stopping.is_cancelled() => {
                Err(self.shared.mailbox.stopped_error())
            }
            Err(error) => Err(error.without_effect()),
        }
    }

    /// Waits until this node has all commands that were acknowledged before the call.
    pub(crate) async fn read_once(&self) -> Result<()> {
        let barrier: Arc<dyn Query> = Arc::new(Barrier);
        self.query_once(Consistency::Linearizable, &barrier).await
    }

    /// Runs an action of `sender` on this node, which has to lead. Returns the encoded table after
    /// an edit.
    pub(crate) async fn lead(&self, action: Action, sender: Arc<Contact>) -> Result<Vec<u8>> {
        let len = action.encoded_len();
        let task = |reply| Task::Lead {
            action,
            sender,
            reply,
        };
        self.queue(&self.shared.intake.other_requests, len, task)
            .await
    }

    /// Runs an action on the leader, which may be this node.
    pub(crate) async fn on_leader(&self, action: Action) -> Result<Vec<u8>> {
        let identity = self.shared.identity()?;
        if self.shared.published.leader() == Some(identity.contact.id) {
            return self.lead(action, Arc::clone(&identity.contact)).await;
        }

        let leader = self.shared.leader_contact().ok_or_else(no_leader)?;
        let header = identity.header_to(leader.id);
        tokio::select! {
            result = self.forward(&leader, header, action) => result,
            error = self.wait_for_loss_of(&leader) => Err(error),
        }
    }

    /// Sends an action to another node. Actions are rare, so each gets a new connection, which has
    /// the current address and certificates.
    pub(crate) async fn forward(
        &self,
        leader: &Contact,
        header: Header,
        action: Action,
    ) -> Result<Vec<u8>> {
        let options = &self.shared.options;
        options.check_address(&leader.address)?;
        self.check_may_begin()?;

        let channel = channel(&leader.address, options.tls.as_ref(), Some(leader.number))?;
        let mut client = PeerClient::new(channel);
        let request = ForwardRequest {
            header: Some(header),
            action: Some(action),
        };

        let response = self.wait_for_effect("the leader", client.forward(request));
        match response.await? {
            Ok(response) => Ok(response.into_inner().table),
            Err(status) => Err(Error::from_leader(&leader.address, &status)),
        }
    }

    /// Waits until `leader` has not led for an election timeout, and returns the error for a call
    /// that it has left unanswered. A former leader can still respond during that time.
    async fn wait_for_loss_of(&self, leader: &Contact) -> Error {
        let mut leader_id = self.shared.published.watch_leader();
        loop {
            let _ = leader_id.wait_for(|id| *id != Some(leader.id)).await;
            sleep(self.shared.options.election_timeout()).await;

            if *leader_id.borrow() != Some(leader.id) {
                return Error::unknown(format!(
                    "node {} has lost the lead without a response",
                    leader.number
                ));
            }
        }
    }

    /// Runs `last_step` once the commands in progress have ended, or after an election timeout. New
    /// commands wait until that step has ended, and those that wait for admission are refused.
    pub(crate) async fn after_commands<T>(&self, last_step: impl Future<Output = T>) -> T {
        let _draining = self.shared.intake.begin_draining();

        // Each running command holds a part of this budget, so the whole budget is free once all
        // have ended. New commands queue behind this reservation, even while it is incomplete.
        let mut reserving = pin!(self.shared.intake.commands.reserve_all());
        let grace_period = Call::new(&self.shared, self.shared.options.election_timeout());
        let _reservation = grace_period.wait("commands", &mut reserving).await;

        last_step.await
    }

    /// Fails after the stop or the deadline, when an attempt could only end as unknown.
    fn check_may_begin(&self) -> Result<()> {
        if self.shared.tasks.stopping.is_cancelled() {
            return Err(self.shared.mailbox.stopped_error());
        }
        if Instant::now() >= self.deadline {
            return Err(Error::unavailable(
                "timed out before the request could begin",
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use raft_rocks::{RaftMachineStorage, StoreOptions};
    use tokio::time::timeout;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::generated::peer::{MemberTable, Replica};
    use crate::options::Options;
    use crate::outgoing_backup::Backups;
    use crate::shared::own_member::Identity;
    use crate::shared::view::View;

    /// Returns a call to node 1, which has no thread. Node 2 is the other member.
    fn call_without_thread() -> Call {
        let dir = tempfile::tempdir().unwrap();
        let storage = RaftMachineStorage::create(dir.path(), StoreOptions::default()).unwrap();
        let backups = Backups::new(dir.path());
        let options = Options::new("127.0.0.1:1");
        let shared = Shared::new(options, &storage, backups, CancellationToken::new()).unwrap();

        let replicas = [1, 2].map(|id| Replica {
            id,
            number: id,
            address: format!("127.0.0.1:{id}"),
            ..Replica::default()
        });
        shared.own.identity.get_or_init(|| Identity {
            cluster: "blue".into(),
            contact: Arc::new(replicas[0].contact()),
            instance: shared.own.instance.clone(),
        });
        shared.address_book.lock().set_table(Arc::new(MemberTable {
            replicas: replicas.into(),
            ..MemberTable::default()
        }));

        Call::new(&Arc::new(shared), TIMEOUT_MAX)
    }

    /// Regression: `propose` failed with `NotLeader` if the thread published a leader meanwhile.
    #[tokio::test]
    async fn only_a_redirect_names_a_leader_that_has_just_appeared() {
        let call = call_without_thread();
        call.shared.published.begin_to_publish_leader(2);

        for (route, kind) in [
            (Route::Redirect, ErrorKind::NotLeader),
            (Route::Forward, ErrorKind::Unavailable),
        ] {
            let error = call.propose_once("x".into(), route).await.unwrap_err();
            assert_eq!(error.kind(), kind);
        }
    }

    /// Regression: the running node failed with `Stopped`.
    #[tokio::test(start_paused = true)]
    async fn command_that_waits_until_its_deadline_is_withdrawn_as_unavailable() {
        let call = Call::new(&call_without_thread().shared, Duration::from_secs(1));
        call.shared.published.replace(View {
            leader: Some(2),
            ..View::default()
        });

        let mut proposing = Box::pin(call.propose_once("x".into(), Route::Forward));
        assert!(timeout(Duration::ZERO, &mut proposing).await.is_err());
        let Some(Task::Propose(proposal)) = call.shared.mailbox.pop_task() else {
            panic!("the command is not queued");
        };

        assert_eq!(proposing.await.unwrap_err().kind(), ErrorKind::Unavailable);
        assert!(!proposal.claim.take());
    }

    #[tokio::test(start_paused = true)]
    async fn queue_of_commands_is_bounded_in_bytes_after_their_callers_give_up() {
        let shared = call_without_thread().shared;
        shared.published.replace(View {
            leader: Some(2),
            ..View::default()
        });
        let command = Bytes::from(vec![0; 1 << 20]);

        for _ in 0..24 {
            let call = Call::new(&shared, Duration::from_secs(1));
            let result = call.propose_once(command.clone(), Route::Forward).await;
            assert_eq!(result.unwrap_err().kind(), ErrorKind::Unavailable);
        }
        assert!(shared.intake.commands.try_reserve(command.len()).is_none());

        assert!(shared.mailbox.pop_task().is_none());
        assert!(command.is_unique());
    }

    #[tokio::test(start_paused = true)]
    async fn no_command_begins_during_the_last_step_although_an_earlier_one_remains() {
        let call = call_without_thread();
        let commands = &call.shared.intake.commands;
        let _earlier = commands.reserve(1).await;

        let last_step = async { commands.try_reserve(1) };

        assert!(call.after_commands(last_step).await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn node_drains_until_the_last_draining_call_is_cancelled() {
        let call = call_without_thread();
        let intake = &call.shared.intake;
        let mut first = Box::pin(call.after_commands(pending::<()>()));
        let mut second = Box::pin(call.after_commands(pending::<()>()));
        for draining in [&mut first, &mut second] {
            let result = tokio::time::timeout(Duration::from_secs(1), draining).await;
            assert!(result.is_err());
        }

        drop(first);
        assert!(intake.is_draining());

        drop(second);
        assert!(!intake.is_draining());
    }
}
