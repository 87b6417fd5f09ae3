//! The options of a node.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use raft_rocks::StoreOptions;
use raft_rocks_node::NodeConfig;

use crate::error::{Error, Result};
use crate::members::survivor::Survivor;
use crate::members::table::check_metadata;
use crate::net::address::Address;
#[cfg(feature = "testing")]
use crate::net::isolation::Isolation;
use crate::net::tls::{Party, Tls};

pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer timeouts are shortened to a year, because their deadlines could overflow.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Keeps very short ticks from ending each connection before its handshakes are complete.
const SILENCE_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// The options of a [`Node`](crate::Node). Pass the same ones at every start, which checks them.
#[derive(Clone)]
#[must_use]
pub struct Options {
    pub(crate) address: String,
    /// The address to bind, or `None` if the application serves the routes.
    pub(crate) listen: Option<String>,
    pub(crate) number: Option<u64>,
    pub(crate) seeds: Vec<String>,
    /// The names that a test resolves itself. `None` is a failure of the resolver.
    pub(crate) hosts: BTreeMap<String, Option<Vec<SocketAddr>>>,
    pub(crate) tls: Option<Tls>,
    pub(crate) is_insecure: bool,
    pub(crate) stays_learner: bool,
    force_new_cluster: Option<String>,
    pub(crate) metadata: Vec<u8>,
    pub(crate) tick: Duration,
    pub(crate) timeout: Duration,
    pub(crate) store: StoreOptions,
    pub(crate) node: NodeConfig,
    #[cfg(feature = "testing")]
    pub(crate) isolation: Option<Isolation>,
}

impl Options {
    /// Returns the defaults for a node that the others reach at `address`, as `HOST:PORT`.
    ///
    /// Use a DNS name if the IP address can change, because a new `address` needs a
    /// [confirmation](crate::Node::confirm_move). With port 0, the system chooses a port.
    pub fn new(address: impl Into<String>) -> Self {
        let address = address.into();
        Options {
            listen: Some(address.clone()),
            address,
            number: None,
            seeds: Vec::new(),
            hosts: BTreeMap::new(),
            tls: None,
            is_insecure: false,
            stays_learner: false,
            force_new_cluster: None,
            metadata: Vec::new(),
            tick: Duration::from_millis(100),
            timeout: DEFAULT_TIMEOUT,
            store: StoreOptions::default(),
            // The cluster and the id are placeholders, which the node's start replaces.
            node: NodeConfig::new("", 1),
            #[cfg(feature = "testing")]
            isolation: None,
        }
    }

    /// Sets the number by which people know the node, from 1. An empty node with the number of a
    /// member replaces that member. The default is the number in the certificate, or an unused one.
    pub fn number(mut self, number: u64) -> Self {
        self.number = Some(number);
        self
    }

    /// Sets the addresses at which an empty node looks for its cluster. They may include its own.
    /// List all nodes, on all nodes, so that each finds the others after the loss of its disk.
    ///
    /// The node asks every IP address of a name. A load balancer serves for joins, but
    /// [`init`](crate::Node::init) refuses it, because its answers need not cover all nodes.
    pub fn seeds(mut self, seeds: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.seeds = seeds.into_iter().map(Into::into).collect();
        self
    }

    /// Makes the probes of seeds resolve `address` to `sockets`, without a name server.
    #[cfg(feature = "internal")]
    #[doc(hidden)]
    pub fn resolve(mut self, address: &str, sockets: impl IntoIterator<Item = SocketAddr>) -> Self {
        let sockets = Vec::from_iter(sockets);
        self.hosts.insert(address.to_owned(), Some(sockets));
        self
    }

    /// Makes the probes of seeds fail to resolve `address`, as if no name server responded.
    #[cfg(feature = "internal")]
    #[doc(hidden)]
    pub fn fail_to_resolve(mut self, address: &str) -> Self {
        self.hosts.insert(address.to_owned(), None);
        self
    }

    /// Authenticates and encrypts all connections. The certificate must be that of a node.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Allows addresses beyond loopback without TLS. Any host that reaches the port can then read
    /// and change all data.
    pub fn insecure(mut self) -> Self {
        self.is_insecure = true;
        self
    }

    /// Binds another address than the announced one, such as `0.0.0.0:7482`.
    pub fn listen_on(mut self, address: impl Into<String>) -> Self {
        self.listen = Some(address.into());
        self
    }

    /// Opens no port, because the application's tonic server serves the
    /// [routes](crate::Node::routes) at the node's address.
    pub fn without_listener(mut self) -> Self {
        self.listen = None;
        self
    }

    /// Lets the node stay a learner after its join, until it is [promoted](crate::Node::promote). A
    /// node that replaces a member gets that member's role instead.
    pub fn learner(mut self) -> Self {
        self.stays_learner = true;
        self
    }

    /// Replaces a lost cluster by a new one, whose first member has the data of one directory.
    /// **Commands that this directory lacks are lost.**
    ///
    /// The value is `CLUSTER/NUMBER`: the [id of the former cluster](crate::Status::cluster), and
    /// the [number](Self::number) of the surviving node. A start that needs the option prints its
    /// value. All nodes may get the option, and may keep it:
    /// - The node `NUMBER` forms the new cluster if it has a store of `CLUSTER`. That can also be a
    ///   copy or a restored backup of any member, or the store of a bare `DurableNode` whose
    ///   cluster has this name.
    /// - Any other node with a store of `CLUSTER` fails to start, and joins once it is empty.
    /// - An empty node starts as usual, but never joins `CLUSTER`, and refuses `init`.
    /// - The option has no effect on a store of another cluster, such as the new one.
    ///
    /// The survivor first asks its seeds, and fails to start while one of them runs in any cluster.
    /// A seed counts as lost if it does not answer, or if its name has no address. The start
    /// fails if the resolver does, because the seed may then run unnoticed.
    ///
    /// The survivor skips this check if it was removed from `CLUSTER`. Its new cluster then admits
    /// only [invited](crate::Node::add) nodes, because it may still be a seed of the former one.
    ///
    /// While the survivor has this option and no node has joined it, it refuses commands whenever a
    /// seed or a former member that calls it has the leader of another cluster. After that, a
    /// former member that finds the new cluster at the address of one of its members stops with
    /// [`ErrorKind::Replaced`](crate::ErrorKind::Replaced).
    ///
    /// The log continues at the number of microseconds since 1970. With a correct clock, an index
    /// is thus never used twice, even if the same backup is restored again.
    pub fn force_new_cluster(mut self, cluster_and_number: impl Into<String>) -> Self {
        self.force_new_cluster = Some(cluster_and_number.into());
        self
    }

    /// Publishes up to 1 KiB in the status of all members, such as a version or an address for
    /// clients. The bytes belong to this start, and replace those of the last one. The default is
    /// empty. The members see the former bytes until this node [is
    /// ready](crate::Node::check_ready).
    pub fn metadata(mut self, metadata: impl Into<Vec<u8>>) -> Self {
        self.metadata = metadata.into();
        self
    }

    /// Sets the interval of ticks, from 1 ms to 1 min. The default of 100 ms gives heartbeats every
    /// 200 ms and an election timeout of 2 s. Use the same value on all members.
    pub fn tick(mut self, tick: Duration) -> Self {
        self.tick = tick;
        self
    }

    /// Sets the timeout of each request, including its repetitions; the default is 10 s. A command
    /// begins only if the work ahead of it ends well within its timeout.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets the options of the store. The start adds the families of a `RowMachine`, and enables
    /// the [scrub on request](crate::AdminClient::scrub).
    pub fn store(mut self, store: StoreOptions) -> Self {
        self.store = store;
        self
    }

    /// Changes the configuration of the `DurableNode`. The start sets its cluster, its id and its
    /// membership data, and refuses a higher `envelope_bytes_max`, which gRPC would not carry.
    pub fn node_config(mut self, change: impl FnOnce(&mut NodeConfig)) -> Self {
        change(&mut self.node);
        self
    }

    pub(crate) fn election_timeout(&self) -> Duration {
        let ticks = u32::try_from(self.node.raft.election_tick).unwrap_or(u32::MAX);
        self.tick.saturating_mul(ticks).min(TIMEOUT_MAX)
    }

    /// Returns the parsed value of `force_new_cluster`.
    pub(crate) fn survivor(&self) -> Result<Option<Survivor>> {
        let value = self.force_new_cluster.as_deref();
        value.map(Survivor::parse).transpose()
    }

    /// Returns the time without a response after which the node replaces a connection.
    ///
    /// By default these are 30 ticks. A member thus reaches a node that has lost its store before
    /// that node accepts `init`, even if a proxy keeps the old connection open.
    pub(crate) fn silence_timeout(&self) -> Duration {
        (self.election_timeout() * 3 / 2).max(SILENCE_TIMEOUT_MIN)
    }

    /// Refuses invalid options, and takes the number from the certificate.
    pub(crate) fn checked(mut self) -> Result<Self> {
        self.number = self.checked_number()?;
        self.survivor()?;

        for address in self.seeds.iter().chain(&self.listen) {
            self.check_address(address)?;
        }
        let own = self.check_address(&self.address)?;
        if own.is_unspecified() || (own.port == 0 && self.listen.is_none()) {
            return Err(Error::invalid(format!(
                "no other node can connect to {}; pass the address that they reach, and choose the \
                 interface with Options::listen_on",
                self.address
            )));
        }

        if !(Duration::from_millis(1)..=Duration::from_secs(60)).contains(&self.tick) {
            return Err(Error::invalid(format!(
                "the tick is {:?}; pass 1 ms to 1 min",
                self.tick
            )));
        }

        let default_config = NodeConfig::new("", 1);
        if self.node.envelope_bytes_max > default_config.envelope_bytes_max {
            return Err(Error::invalid(
                "envelope_bytes_max exceeds the limit of gRPC; keep the default",
            ));
        }

        check_metadata(&self.metadata)?;
        self.node.check()?;
        Ok(self)
    }

    /// Returns the node's number from the options or from its certificate, which must agree.
    fn checked_number(&self) -> Result<Option<u64>> {
        let error_text = match (self.number, self.tls.as_ref().map(Tls::party)) {
            (Some(0), _) => "the node's number is 0; numbers start at 1".to_owned(),
            (_, Some(Party::Client)) => {
                "the certificate belongs to a client; pass that of a node".to_owned()
            }
            (Some(number), Some(Party::Node(certified))) if number != certified => {
                format!("the certificate belongs to node {certified}; pass that of node {number}")
            }
            (_, Some(Party::Node(certified))) => return Ok(Some(certified)),
            (number, None) => return Ok(number),
        };
        Err(Error::invalid(error_text))
    }

    /// Fails if a test has isolated this node, or the node with the number `peer`.
    #[cfg_attr(
        not(feature = "testing"),
        expect(unused_variables, reason = "only a test cluster isolates nodes")
    )]
    pub(crate) fn check_reaches(&self, peer: Option<u64>) -> Result<()> {
        #[cfg(feature = "testing")]
        if let Some(isolation) = &self.isolation {
            isolation.check_reaches(peer)?;
        }
        Ok(())
    }

    /// Returns whether the node refuses all addresses beyond loopback.
    pub(crate) fn is_loopback_only(&self) -> bool {
        self.tls.is_none() && !self.is_insecure
    }

    /// Refuses an address that is malformed, or to which the node must not send plain text.
    pub(crate) fn check_address(&self, text: &str) -> Result<Address> {
        let address = Address::parse(text)?;
        if self.is_loopback_only() && !address.is_loopback() {
            return Err(beyond_loopback(text));
        }
        Ok(address)
    }
}

pub(crate) fn beyond_loopback(address: impl fmt::Display) -> Error {
    Error::invalid(format!(
        "{address} is beyond loopback; pass certificates to Options::tls, or set Options::insecure \
         in a trusted network"
    ))
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("address", &self.address)
            .field("number", &self.number)
            .field("seeds", &self.seeds)
            .field("tls", &self.tls)
            .finish_non_exhaustive()
    }
}
