//! Single attempts of a request.
//!
//! Invariants:
//! 1. An attempt ends at its deadline and at the node's stop, whatever the thread or the leader
//!    does.
//! 2. Once an attempt is queued or sent, only a response can prove that it has had no effect.
//! 3. An attempt keeps its share of the memory budget until it ends, even if its caller gives up.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::transport::Channel;

use crate::error::{Error, ErrorKind, Result};
use crate::generated::peer::forward_request::Action;
use crate::generated::peer::peer_client::PeerClient;
use crate::generated::peer::{Contact, ForwardRequest, Header};
use crate::mailbox::{Consistency, QueryFunction, Reply, Task};
use crate::net::budget::Reservation;
use crate::net::connector::channel;
use crate::net::tls::Tls;
use crate::options::{DEFAULT_TIMEOUT, TIMEOUT_MAX};
use crate::shared::{LeaderChannel, Shared, no_leader};

/// The memory of a gRPC call besides its request. It also keeps a node's forwarded commands below
/// the leader's limit of calls, so that the others wait where a timeout still means "no effect".
pub(crate) const REMOTE_CALL_BYTES: usize = 16 << 10;

/// The metadata by which the refusal of a forwarded request says that it has reached the node that
/// its header names. Without it, the connection has failed, or leads to another node or server.
pub(crate) const RIGHT_RECEIVER_KEY: &str = "raft-rocks-right-receiver";

/// A node, and the deadline of a request to it.
#[derive(Clone)]
pub(crate) struct Call {
    pub shared: Arc<Shared>,
    pub deadline: Instant,
}

/// The cached channel during a call. A drop discards it, so it stays only if the call is answered.
struct ChannelOnTrial<'a> {
    shared: &'a Shared,
    channel: Option<Arc<Channel>>,
}

impl ChannelOnTrial<'_> {
    /// Keeps the channel if `response` comes from the node for which the call was meant.
    fn end(mut self, response: &Result<Vec<u8>, tonic::Status>) {
        let is_from_receiver = match response {
            Ok(_) => true,
            Err(status) => status.metadata().contains_key(RIGHT_RECEIVER_KEY),
        };
        if is_from_receiver {
            self.channel = None;
        }
    }
}

impl Drop for ChannelOnTrial<'_> {
    fn drop(&mut self) {
        if let Some(channel) = &self.channel {
            self.shared.discard_leader_channel(channel);
        }
    }
}

impl Call {
    pub(crate) fn new(shared: &Arc<Shared>, timeout: Duration) -> Call {
        Call {
            shared: Arc::clone(shared),
            deadline: Instant::now() + timeout.min(TIMEOUT_MAX),
        }
    }

    /// Waits for a step that changes nothing, until the deadline or the stop of the node. The
    /// message of a timeout names the step as `awaited`.
    pub(crate) async fn wait<T>(&self, awaited: &str, step: impl Future<Output = T>) -> Result<T> {
        tokio::select! {
            biased;
            output = step => Ok(output),
            () = self.shared.stopping.cancelled() => Err(self.shared.mailbox.stopped_error()),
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

    /// Queues a task for this node's thread, and waits for its encoded output.
    pub(crate) async fn on_thread(&self, task: Task) -> Result<Vec<u8>> {
        let action = match &task {
            Task::Lead { action, .. } => Some(action),
            _ => None,
        };
        let overhead_bytes = 0;
        let _reservation = self.reserve(action, overhead_bytes).await?;

        let (sender, response) = oneshot::channel();
        self.shared.mailbox.push_task(
            task,
            Reply {
                sender,
                _reservation,
            },
        );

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

    /// Lets the node's thread take and run the function in `query`. A query changes nothing, so its
    /// errors never leave an unknown outcome.
    pub(crate) async fn query_once(
        &self,
        consistency: Consistency,
        query: &Arc<Mutex<Option<QueryFunction>>>,
    ) -> Result<()> {
        // The thread gets only a weak reference, so a caller that gives up frees the function.
        let task = Task::Query(consistency, Arc::downgrade(query));

        match self.on_thread(task).await {
            Ok(_) => Ok(()),
            Err(_) if self.shared.stopping.is_cancelled() => {
                Err(self.shared.mailbox.stopped_error())
            }
            Err(error) => Err(error.without_effect()),
        }
    }

    /// Runs an action if this node leads. Otherwise the error names the leader, if one is known.
    pub(crate) async fn if_leading(&self, action: Action) -> Result<Vec<u8>> {
        let sender = Arc::clone(&self.shared.identity()?.contact);
        if *self.shared.leader.borrow() != Some(sender.id) {
            return Err(self.shared.not_leading());
        }
        self.on_thread(Task::Lead { action, sender }).await
    }

    /// Runs an action on the leader, which may be this node.
    pub(crate) async fn on_leader(&self, action: Action) -> Result<Vec<u8>> {
        let identity = self.shared.identity()?;
        if *self.shared.leader.borrow() == Some(identity.contact.id) {
            let sender = Arc::clone(&identity.contact);
            return self.on_thread(Task::Lead { action, sender }).await;
        }

        let reservation = self.reserve(Some(&action), REMOTE_CALL_BYTES).await?;
        let leader = self.shared.leader_contact().ok_or_else(no_leader)?;
        let header = identity.header_to(leader.id);

        // Forward in a separate task with a later deadline, so that the gRPC call outlasts a caller
        // that gives up. Dropping the call would reset its stream. After 20 resets of unread
        // streams, h2 0.4 closes the connection, and with it all other calls.
        let call = Call {
            deadline: self.deadline + DEFAULT_TIMEOUT,
            ..self.clone()
        };
        let forwarding = self.shared.runtime.spawn(async move {
            let _reservation = reservation;
            tokio::select! {
                result = call.forward(&leader, header, action) => result,
                error = call.wait_for_loss_of(&leader) => Err(error),
            }
        });

        let ended = self.wait_for_effect("the leader", forwarding).await?;
        ended.map_err(|error| Error::unknown(error.to_string()))?
    }

    /// Sends an action to another node, and collects its output.
    ///
    /// Later calls get a new connection if this one stays unanswered for long, or does not reach
    /// the node. The calls in progress keep the old connection, which may only be slow.
    pub(crate) async fn forward(
        &self,
        leader: &Contact,
        header: Header,
        action: Action,
    ) -> Result<Vec<u8>> {
        let channel = self.channel_to(leader)?;
        let mut client = PeerClient::new(Channel::clone(&channel));
        let request = ForwardRequest {
            header: Some(header),
            action: Some(action),
        };
        let response = async {
            let mut chunks = client.forward(request).await?.into_inner();
            let mut output = Vec::new();
            while let Some(chunk) = chunks.message().await? {
                output.extend_from_slice(&chunk.output);
            }
            Ok(output)
        };

        let mut response = pin!(response);

        let trial = ChannelOnTrial {
            shared: &self.shared,
            channel: Some(channel),
        };
        let first_wait = timeout(self.shared.options.silence_timeout(), &mut response);
        let result = match self.wait_for_effect("the leader", first_wait).await? {
            Ok(result) => {
                trial.end(&result);
                result
            }
            Err(_) => {
                drop(trial);
                self.wait_for_effect("the leader", response).await?
            }
        };

        let status = match result {
            Ok(output) => return Ok(output),
            Err(status) => status,
        };
        let error = Error::from_status(&leader.address, &status);

        // To the caller, `Stopped` would mean that its own node has stopped.
        match error.kind() {
            ErrorKind::Stopped => Err(Error::unavailable(format!(
                "the leader at {} has stopped",
                leader.address
            ))),
            _ => Err(error),
        }
    }

    /// Waits until `leader` has not led for an election timeout, and returns the error for a call
    /// that it has left unanswered. A former leader can still respond during that time.
    async fn wait_for_loss_of(&self, leader: &Contact) -> Error {
        let mut leader_id = self.shared.leader.subscribe();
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

    /// Returns the cached channel, or a new one if the leader or the certificates have changed.
    fn channel_to(&self, leader: &Contact) -> Result<Arc<Channel>> {
        let options = &self.shared.options;
        let renewals = options.tls.as_ref().map_or(0, Tls::renewals);

        let mut cached = self.shared.leader_channel.lock();
        if let Some(cached) = &*cached
            && cached.leader == *leader
            && cached.renewals == renewals
        {
            return Ok(Arc::clone(&cached.channel));
        }

        options.check_address(&leader.address)?;
        let channel = channel(&leader.address, options.tls.as_ref(), Some(leader.number))?;
        let channel = Arc::new(channel);
        *cached = Some(LeaderChannel {
            leader: leader.clone(),
            renewals,
            channel: Arc::clone(&channel),
        });
        Ok(channel)
    }

    /// Reserves memory for `action` plus `overhead_bytes`, and waits until the budget has capacity.
    /// Fails once the node has stopped or the deadline has passed.
    ///
    /// Commands have a budget of their own. `action` is `None` for local tasks, such as queries.
    async fn reserve(&self, action: Option<&Action>, overhead_bytes: usize) -> Result<Reservation> {
        let budget = match action {
            Some(Action::Propose(_)) => &self.shared.budgets.commands,
            _ => &self.shared.budgets.other_requests,
        };
        let reserving = budget.reserve(action.map_or(0, Action::encoded_len) + overhead_bytes);

        let reservation = self.wait("earlier requests", reserving).await?;

        // An attempt that began after the stop or the deadline could only end as unknown.
        if self.shared.stopping.is_cancelled() {
            return Err(self.shared.mailbox.stopped_error());
        }
        if Instant::now() >= self.deadline {
            return Err(Error::unavailable(
                "timed out before the request could begin",
            ));
        }
        Ok(reservation)
    }
}
