//! The handle of a node.

use std::fmt;
use std::marker::PhantomData;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_rocks::{DatabaseReader, RaftStore};
use tonic::service::Routes;
use tonic::transport::Server;

use crate::calls::attempt::Call;
use crate::calls::invitation::NewMember;
use crate::calls::joining::confirm_move;
use crate::calls::readiness::check_ready;
use crate::calls::stop_check::check_ok_to_stop;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Result};
use crate::lifecycle::Lifecycle;
use crate::machine::{Applied, Machine, Rows};
use crate::mailbox::{Consistency, Route};
use crate::members::table::check_metadata;
use crate::options::Options;
use crate::query::{FunctionQuery, NodeState};
use crate::shared::Shared;
use crate::status::{Phase, Status};

/// The handle of a member of a cluster. Clones are cheap, and share the node.
///
/// Each request waits for a leader and retries the attempts that have had no effect, until its
/// [timeout](Self::with_timeout). Besides its own errors, it can end with these:
/// - [`ErrorKind::Unavailable`], [`ErrorKind::Stopped`], [`ErrorKind::Removed`]: it has had no
///   effect.
/// - [`ErrorKind::OutcomeUnknown`]: it may have had its effect, or may have it later.
///
/// Any future may be dropped, which leaves the outcome of its request unknown. The drop of the last
/// handle stops the node in the background, without a handover.
pub struct Node<M> {
    lifecycle: Arc<Lifecycle>,
    timeout: Duration,
    machine: PhantomData<fn() -> M>,
}

/// # Starts
impl<M: Machine> Node<M> {
    /// Starts the node in `dir`, which is created if it is missing. Pass a machine in its initial
    /// state. The call waits for other nodes only if it [forces a new
    /// cluster](Options::force_new_cluster).
    ///
    /// A directory with a node restarts it. An empty one joins the cluster of its
    /// [seeds](Options::seeds) or of an [invitation](Self::add), or waits for [`init`](Self::init).
    ///
    /// # Errors
    /// A start can be repeated after any error or crash.
    /// - [`ErrorKind::InvalidInput`]: an option is invalid, or the directory belongs to another
    ///   number or program, is a restored backup, or belongs to a cluster that another node is to
    ///   replace by force.
    /// - [`ErrorKind::AlreadyExists`]: this node is to force a new cluster, but a seed runs in one.
    ///   The kind is [`ErrorKind::Unavailable`] if TLS or a failure of the resolver keeps it from
    ///   asking a seed, or if a seed is silent and this node's own name does not resolve.
    /// - [`ErrorKind::Corruption`]: if the other members have a leader, move the directory aside
    ///   and start again. Otherwise keep it, and run `raft-rocks-ctl doctor` on it.
    /// - [`ErrorKind::Failed`], [`ErrorKind::StorageFull`]: the port or the store cannot be opened,
    ///   or the machine has failed.
    pub async fn start(dir: impl AsRef<Path>, machine: M, options: Options) -> Result<Self> {
        Lifecycle::start(dir.as_ref().into(), machine, options)
            .await
            .map(Node::new)
    }

    fn new(lifecycle: Lifecycle) -> Self {
        Node {
            timeout: lifecycle.shared().options.timeout,
            lifecycle: Arc::new(lifecycle),
            machine: PhantomData,
        }
    }

    /// Creates a cluster with this node as its only member, once every seed has answered that it
    /// has none. The empty nodes that have this one among their seeds then join by themselves.
    ///
    /// The node or a seed may have lost its store, and its cluster would then call it. The call
    /// therefore waits until each has listened for 40 ticks, unless the system has chosen its port.
    /// With [`routes`](Self::routes), run the server before this call.
    ///
    /// Call it at an operator's command. A program that calls it at every start would hide the loss
    /// of all directories.
    ///
    /// # Errors
    /// No cluster was created after these errors:
    /// - [`ErrorKind::AlreadyExists`]: this node or a seed has a cluster, or a member of a cluster
    ///   keeps calling one of them. The text names that node.
    /// - [`ErrorKind::Unavailable`]: a seed has not answered or is a load balancer, or the 40 ticks
    ///   have not passed before the timeout.
    /// - [`ErrorKind::InvalidInput`]: the node has [`Options::force_new_cluster`].
    pub async fn init(&self) -> Result<()> {
        self.call().init().await
    }

    /// Lets a node [with a new address or directory](Phase::Moved) run. It needs no majority.
    ///
    /// Call it at the command of an operator who knows that this is the node's latest directory,
    /// and that the original will never run again. Two copies of a node can vote twice.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: the node waits for no confirmation. The errors of
    /// [`start`](Self::start) stop the node.
    pub async fn confirm_move(&self) -> Result<()> {
        confirm_move(&self.call()).await
    }

    /// Returns the builder of a tonic server for the node's [routes](Self::routes). It has HTTP/2
    /// windows for [`in_flight_bytes`](raft_rocks_node::NodeConfig::in_flight_bytes), whereas
    /// those of `Server::builder` limit the replication to 1 MiB per round trip.
    pub fn server_builder(&self) -> Server {
        crate::net::server::builder(self.shared().options.node.in_flight_bytes)
    }

    /// Returns the node's services, for the application's [tonic server](Self::server_builder); see
    /// [`Options::without_listener`].
    ///
    /// Keep that server running until [`shutdown`](Self::shutdown) has returned. The handover needs
    /// it, and the streams of the other nodes end only with the node. Give the server a deadline
    /// from then on, because tonic's own shutdown waits for every client that keeps a stream open.
    pub fn routes(&self) -> Routes {
        let shared = self.shared();
        shared.tasks.has_shared_routes.store(true, Ordering::SeqCst);
        crate::service::routes(shared)
    }
}

/// # Commands and queries
impl<M: Machine> Node<M> {
    /// Replicates a command, and returns the output of this node's machine. The cluster applies it
    /// at most once. Afterwards, every query on this node sees it.
    ///
    /// A follower forwards the command, and finds it in its own log. It thus learns the outcome
    /// even if the leader crashes, and repeats a command that the crash has dropped.
    ///
    /// A command waits in this node's queue until the leader takes it, and begins only while the
    /// work ahead of it will end well within its timeout. The excess of an overload thus fails as
    /// [`ErrorKind::Unavailable`], without an effect. A node holds up to 16 MiB of commands.
    /// Concurrent calls can be applied in any order.
    ///
    /// # Errors
    /// Besides the [common ones](Node), and without an effect:
    /// - [`ErrorKind::InvalidInput`]: the command is empty, or above 4 MiB less 1,280 bytes.
    /// - [`ErrorKind::Rejected`]: the leader's machine has refused it in its
    ///   [check](raft_rocks_node::StateMachine::check_command).
    /// - [`ErrorKind::StorageFull`]: this node or the cluster has lacked disk space until the
    ///   timeout.
    /// - [`ErrorKind::Unavailable`], at once: this node's disk or thread has hung for an election
    ///   timeout. Another member may take the command.
    pub async fn propose(&self, command: impl Into<Vec<u8>>) -> Result<M::Output> {
        Ok(self.propose_with_index(command).await?.output)
    }

    /// Replicates a command as [`propose`](Self::propose) does, and also returns its log index. Any
    /// member has the command once it has [applied that index](Self::wait_for_index).
    ///
    /// # Errors
    /// As `propose`.
    pub async fn propose_with_index(
        &self,
        command: impl Into<Vec<u8>>,
    ) -> Result<Applied<M::Output>> {
        self.propose_by(Route::Forward, command.into()).await
    }

    /// Replicates a command as [`propose`](Self::propose) does, but never forwards it.
    ///
    /// # Errors
    /// As `propose`. [`ErrorKind::NotLeader`]: send the client to [`Error::leader`].
    pub async fn propose_or_redirect(&self, command: impl Into<Vec<u8>>) -> Result<M::Output> {
        let applied = self.propose_by(Route::Redirect, command.into()).await?;
        Ok(applied.output)
    }

    /// Replicates a command as [`propose`](Self::propose) does, but only while `term` is this
    /// node's [`leading_term`](Status::leading_term). If the command is applied, it precedes all
    /// commands of later leaders.
    ///
    /// Use it for the decisions of a leader's timers. `propose` would repeat such a command under
    /// the next leader, when the decision may be out of date.
    ///
    /// # Errors
    /// As `propose`. [`ErrorKind::NotLeader`]: this node does not lead `term`, and the command has
    /// had no effect.
    pub async fn propose_in_term(
        &self,
        term: u64,
        command: impl Into<Vec<u8>>,
    ) -> Result<M::Output> {
        let applied = self.propose_by(Route::InTerm(term), command.into()).await?;
        Ok(applied.output)
    }

    async fn propose_by(&self, route: Route, command: Vec<u8>) -> Result<Applied<M::Output>> {
        // The mailbox erases the output's type, which is always that of `M`.
        match self.call().propose(command, route).await?.downcast() {
            Ok(output) => Ok(*output),
            Err(_) => Err(Error::unknown("the output belongs to another machine")),
        }
    }

    /// Calls `query` with the machine and the rows of this node, between two commands. Both
    /// have the state at [`Rows::index`].
    ///
    /// The function runs on the node's thread, which does nothing else meanwhile. Use
    /// [`rows`](Self::rows) for a scan that takes more than a few milliseconds.
    ///
    /// # Errors
    /// - [`ErrorKind::Unavailable`], [`ErrorKind::Stopped`]: as in [all requests](Node).
    /// - [`ErrorKind::NotLeader`]: only with [`Consistency::Leader`].
    /// - [`ErrorKind::Failed`]: the function has panicked. The node keeps running.
    pub async fn query<T: Send + 'static>(
        &self,
        consistency: Consistency,
        query: impl FnOnce(&M, &Rows<DatabaseReader<'_>>) -> T + Send + 'static,
    ) -> Result<T> {
        self.run_query(consistency, |machine, state| {
            let reader = state.store.database();
            let index = state.index;
            query(machine, &Rows { reader, index })
        })
        .await
    }

    /// Returns a reader of the rows that later commands do not change, for use on any thread. Its
    /// calls can block on the disk, and it keeps the store open.
    ///
    /// # Errors
    /// As [`query`](Self::query).
    pub async fn rows(&self, consistency: Consistency) -> Result<Rows> {
        self.run_query(consistency, |_, state| Rows {
            reader: state.store.pinned_reader(),
            index: state.index,
        })
        .await
    }

    /// Waits until this node has applied the entry at `index`. Each later query on this node sees
    /// the commands up to it. To wait for any change after a read, pass [`Rows::index`] plus one.
    ///
    /// # Errors
    /// - [`ErrorKind::Unavailable`]: the timeout has passed, because the cluster has no such entry
    ///   yet, or this node lags or is cut off. A linearizable read succeeds only in the first case.
    /// - [`ErrorKind::Stopped`]: the node has stopped.
    pub async fn wait_for_index(&self, index: u64) -> Result<()> {
        self.call().wait_for_index(index).await
    }

    /// Runs `function` on the node's thread, and returns its result.
    async fn run_query<T: Send + 'static>(
        &self,
        consistency: Consistency,
        function: impl FnOnce(&M, &NodeState<'_>) -> T + Send + 'static,
    ) -> Result<T> {
        let query = Arc::new(FunctionQuery::new(function));
        self.call().query(consistency, query.clone()).await?;

        let result = query.take_result();
        result.ok_or_else(|| Error::failed("the query has not run"))
    }
}

/// # Status and administration
impl<M> Node<M> {
    /// Returns a handle whose requests have another [timeout](Options::timeout).
    ///
    /// Whatever the timeout, a command ends as unknown once no command has succeeded on its node
    /// for four election timeouts, and a further one for each 256 KiB of the command.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Node {
            lifecycle: Arc::clone(&self.lifecycle),
            timeout,
            machine: PhantomData,
        }
    }

    /// Returns the status, without waiting for the node's thread or its disk.
    pub fn status(&self) -> Status {
        self.shared().status()
    }

    /// Succeeds if this node is ready. Use it for a readiness probe. Whether a node may stop is
    /// [another question](Self::check_ok_to_stop). A ready node meets all of these conditions:
    /// - Its own store has its role as a voter or a [learner](Options::learner), and no change of
    ///   the voters is under way.
    /// - A linearizable read succeeds, so it has a leader and all acknowledged commands.
    /// - Its disk does not hang, and has no known corruption.
    /// - Its disk is not full, or the leader takes no writes either. The clients of a full cluster
    ///   can thus still read.
    /// - Its certificate has not expired, and it has published the metadata of this start.
    /// - If it is the only member, no seed has the leader of another cluster.
    ///
    /// The call makes one attempt, which takes at most an election timeout.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`], [`ErrorKind::Stopped`]: the text says why the node is not ready.
    pub async fn check_ready(&self) -> Result<()> {
        check_ready(&self.call()).await
    }

    /// Succeeds if the cluster can do without the member `number`: the other voters that answer
    /// now, have caught up and have disk space are a majority, in both halves of a joint
    /// configuration. A voter with known corruption does not count. That member need not run, and
    /// any member can be asked.
    ///
    /// **This is advice at one moment, not a lock.** Two callers can both get a success, and a node
    /// that is about to end still answers. So stop one node at a time, and wait until its new
    /// process is [ready](Self::check_ready) before the next check.
    ///
    /// The call makes one attempt, for which the leader takes at most an election timeout.
    ///
    /// # Errors
    /// - [`ErrorKind::Unavailable`]: the member is needed, or no leader has answered. The text
    ///   names the voters that are missing, behind, full or corrupt. One or two voters can never
    ///   spare one.
    /// - [`ErrorKind::InvalidInput`]: no member has had this number.
    /// - [`ErrorKind::Stopped`]: this node has stopped.
    pub async fn check_ok_to_stop(&self, number: u64) -> Result<()> {
        check_ok_to_stop(&self.call(), number).await
    }

    /// Watches the status until it meets `condition`, without a timeout. A slow caller skips the
    /// states in between.
    ///
    /// ```no_run
    /// # async fn run<M>(node: raft_rocks_grpc::Node<M>) {
    /// let mut term = None;
    /// while let Ok(status) = node.wait_for(|status| status.leading_term != term).await {
    ///     term = status.leading_term;
    ///     println!("this node leads: {}", term.is_some());
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::Stopped`]: the node has stopped, and its last status does not meet `condition`.
    pub async fn wait_for(&self, mut condition: impl FnMut(&Status) -> bool) -> Result<Status> {
        let shared = self.shared();
        let mut views = shared.published.watch_view();

        loop {
            let status = shared.status();
            if condition(&status) {
                return Ok(status);
            }
            if status.phase == Phase::Stopped {
                return Err(shared.mailbox.stopped_error());
            }

            // Also check once per tick: a hanging thread publishes nothing, but `disk_wait` grows.
            let _ = tokio::time::timeout(shared.options.tick, views.changed()).await;
        }
    }

    /// Writes a backup to `dir`, which must be missing or empty. It has all commands that any
    /// member has acknowledged before the call. [`AdminClient::backup`](crate::AdminClient::backup)
    /// does the same for another machine.
    ///
    /// A node makes one backup at a time, and its shutdown waits for that. The timeout covers only
    /// the wait for an earlier backup and for these commands. The copy is then verified, which
    /// takes as long as a read of the store. On the store's own file system it has hard links, so
    /// move it to another disk. To use it, call [`RaftStore::restore`], and then
    /// [force a new cluster](Options::force_new_cluster).
    ///
    /// External data is in the backup as a snapshot and the entries after it, from which that start
    /// rebuilds an empty database. The disk needs twice the size of this snapshot, because the
    /// store accepts entries only while it has the space for the next one.
    ///
    /// # Errors
    /// No backup was made after any error:
    /// - [`ErrorKind::Unavailable`], [`ErrorKind::Stopped`]: the node has no cluster, or a
    ///   linearizable read has failed.
    /// - [`ErrorKind::InvalidInput`]: `dir` is not empty.
    /// - [`ErrorKind::StorageFull`], [`ErrorKind::Corruption`], [`ErrorKind::Failed`]: as in
    ///   [`RaftStore::backup`].
    pub async fn backup(&self, dir: impl AsRef<Path>) -> Result<()> {
        self.call().backup(dir.as_ref().into()).await
    }

    /// Returns the store, for health checks and statistics. The directory stays locked until the
    /// result is dropped.
    ///
    /// # Errors
    /// [`ErrorKind::Stopped`]: the node has closed its store.
    pub fn store(&self) -> Result<RaftStore> {
        Ok(self.shared().storage()?.store().clone())
    }

    /// Replaces this node's [metadata](Options::metadata) until its next start. The node publishes
    /// it in the background.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: it exceeds 1 KiB.
    pub fn set_metadata(&self, metadata: impl Into<Vec<u8>>) -> Result<()> {
        let metadata = metadata.into();
        check_metadata(&metadata)?;
        *self.shared().own.metadata.lock() = metadata;
        Ok(())
    }

    /// Invites an empty node, which then needs no seeds. Returns its number once it has its role.
    /// If it is still catching up at the timeout, the outcome is unknown, and the join continues.
    ///
    /// This is also the only way back for a [removed](Self::remove) number. If the invited node has
    /// one, the cluster accepts that number and **all its certificates** again.
    ///
    /// # Errors
    /// Besides the [common ones](Node), and without an effect:
    /// - [`ErrorKind::AlreadyExists`]: the node belongs to another cluster.
    /// - [`ErrorKind::InvalidInput`]: the address is malformed or another member's. Or the number
    ///   is not the node's own, or belongs to a running member.
    pub async fn add(&self, member: NewMember) -> Result<u64> {
        self.call().add(&member).await
    }

    /// Makes a learner a voter, and returns once it has caught up and votes. After an unknown
    /// outcome, the leader may still promote it.
    ///
    /// # Errors
    /// The [common ones](Node). [`ErrorKind::InvalidInput`]: no member has this number.
    pub async fn promote(&self, number: u64) -> Result<()> {
        self.call().promote(number).await
    }

    /// Removes a member, which then stops by itself. The cluster refuses its number and its
    /// certificate from now on, until [`add`](Self::add) invites a node with that number. To
    /// replace a lost disk, start an empty node with its number instead.
    ///
    /// # Errors
    /// Besides the [common ones](Node), and without an effect:
    /// - [`ErrorKind::InvalidInput`]: no member has had this number, or it is the last voter.
    /// - [`ErrorKind::Unavailable`]: no majority of the remaining voters has responded since the
    ///   request, or has disk space.
    pub async fn remove(&self, number: u64) -> Result<()> {
        self.call().remove(number).await
    }

    /// [Removes](Self::remove) this node, which then stops with [`ErrorKind::Removed`]. Its
    /// commands in progress first get an election timeout to end, unlike at a removal by another
    /// member.
    ///
    /// # Errors
    /// As `remove`.
    pub async fn leave(&self) -> Result<()> {
        self.call().leave().await
    }

    /// Passes the lead to the voter that acknowledges soonest. Does nothing unless this node leads.
    ///
    /// # Errors
    /// The [common ones](Node). [`ErrorKind::InvalidInput`]: there is no other voter.
    pub async fn hand_over(&self) -> Result<()> {
        self.call().hand_over().await
    }

    /// Asks the leader to pass the lead to a voter, and returns once that voter leads.
    ///
    /// # Errors
    /// The [common ones](Node). [`ErrorKind::InvalidInput`]: no voter has this number.
    pub async fn hand_over_to(&self, number: u64) -> Result<()> {
        self.call().hand_over_to(number).await
    }

    /// Stores a snapshot of this node's current state, and returns its index. The call is optional,
    /// because the node creates the snapshots that it needs.
    ///
    /// # Errors
    /// The [common ones](Node).
    pub async fn snapshot(&self) -> Result<u64> {
        self.call().snapshot().await
    }

    /// Hands over the lead, lets the commands in progress end, and [stops](Self::stop) the node.
    /// Each of the first two steps gets at most an election timeout.
    ///
    /// # Errors
    /// As `stop`.
    pub async fn shutdown(&self) -> Result<()> {
        let shared = self.shared();
        let timeout = shared.options.election_timeout();

        // Without a handover, the others elect a leader after their timeout.
        if let Err(error) = Call::new(shared, timeout).hand_over().await {
            log::debug!("the node stops without a handover: {error}");
        }

        self.call().after_commands(self.stop()).await
    }

    /// Stops the node without a handover, and ends all its calls. After a success, the directory
    /// and the port are free, unless the application still has a [reader](Self::rows) or the store.
    ///
    /// The stream of a running restore or snapshot fails, and the next start repeats that restore.
    ///
    /// # Errors
    /// As [`stopped`](Self::stopped). [`ErrorKind::OutcomeUnknown`]: the node serves no calls, but
    /// its thread has not closed the store within the timeout.
    pub async fn stop(&self) -> Result<()> {
        self.shared().stop(Ok(()));
        match tokio::time::timeout_at(self.call().deadline, self.stopped()).await {
            Ok(exit_result) => exit_result,
            Err(_) => Err(Error::unknown(
                "the node has not closed its store in time; check its disk",
            )),
        }
    }

    /// Waits until the node has stopped and closed its store. Returns `Ok` after a requested stop.
    ///
    /// # Errors
    /// - [`ErrorKind::Removed`], [`ErrorKind::Replaced`]: it is no member anymore. Do not restart
    ///   it.
    /// - [`ErrorKind::Failed`], [`ErrorKind::Corruption`]: its store or its machine has failed.
    pub async fn stopped(&self) -> Result<()> {
        self.lifecycle.ended().await
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        self.lifecycle.shared()
    }

    pub(crate) fn call(&self) -> Call {
        Call::new(self.shared(), self.timeout)
    }
}

impl<M> Clone for Node<M> {
    fn clone(&self) -> Self {
        self.with_timeout(self.timeout)
    }
}

impl<M> fmt::Debug for Node<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("address", &self.shared().options.address)
            .field("phase", &self.shared().phase())
            .finish_non_exhaustive()
    }
}
