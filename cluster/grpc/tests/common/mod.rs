//! Clusters of nodes with gRPC servers in one process.
#![allow(
    dead_code,
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "each test binary uses a part of it; a failure may panic"
)]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raft_rocks::node::{Context, MachineResult, StateMachine};
use raft_rocks::{FsyncPolicy, RaftMachineStorage};
use raft_rocks_cluster_testkit::Nodes;
use raft_rocks_driver::{
    Builder, Host, HostOptions, JoinOptions, Node, NodeId, NodeNumber, NodeOptions, Origin,
    store_options,
};
use raft_rocks_driver_grpc::certs::Authority;
use raft_rocks_driver_grpc::{GrpcTransport, Invitations, Party, Server, Tls, TransportOptions};
pub use raft_rocks_testkit::{DEADLINE, until};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

const TICK: Duration = Duration::from_millis(30);

pub fn free_address() -> String {
    raft_rocks_cluster_testkit::free_address()
        .unwrap()
        .to_string()
}

/// Records the commands, one byte each.
#[derive(Default)]
pub struct Journal(Vec<u8>);

impl StateMachine for Journal {
    type Output = String;

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<String> {
        self.0.extend(command.first());
        Ok(self.0.len().to_string())
    }

    fn snapshot(&self, out: &mut dyn std::io::Write, _: &Context) -> MachineResult<()> {
        Ok(out.write_all(&self.0)?)
    }

    fn restore(&mut self, snapshot: &mut dyn std::io::Read, _: &mut Context) -> MachineResult<()> {
        self.0.clear();
        snapshot.read_to_end(&mut self.0)?;
        Ok(())
    }
}

pub struct Waiting {
    id: u64,
    joining: JoinHandle<Option<Node<Journal>>>,
}

struct Serving {
    end: oneshot::Sender<()>,
    served: JoinHandle<std::io::Result<()>>,
}

pub struct Cluster {
    pub authority: Option<Authority>,
    /// Whether followers redirect requests to the leader, instead of forwarding them.
    pub redirect: bool,
    pub nodes: Nodes<Node<Journal>>,
    addresses: BTreeMap<u64, SocketAddr>,
    servers: BTreeMap<u64, Serving>,
}

impl Cluster {
    /// Creates a cluster whose nodes will have certificates of the authority "blue".
    pub fn with_tls() -> Self {
        let mut cluster = Cluster::without_tls();
        cluster.authority = Some(Authority::new("blue").unwrap());
        cluster
    }

    pub fn without_tls() -> Self {
        // This fails if another test has already set the logger.
        let _ = env_logger::builder().is_test(true).try_init();
        Cluster {
            authority: None,
            redirect: false,
            nodes: Nodes::default(),
            addresses: BTreeMap::new(),
            servers: BTreeMap::new(),
        }
    }

    pub fn address(&self, id: u64) -> String {
        self.addresses[&id].to_string()
    }

    /// Sets the address of a node for its next start.
    pub fn move_to(&mut self, id: u64, address: &str) {
        self.addresses.insert(id, address.parse().unwrap());
    }

    fn tls(&self, id: u64) -> Option<Tls> {
        self.tls_of(&Party::Node(NodeNumber(id)))
    }

    pub fn tls_of(&self, party: &Party) -> Option<Tls> {
        let authority = self.authority.as_ref()?;
        let pem = authority.issue(party).unwrap();
        let authority = &authority.pem().certificate;
        Some(Tls::from_pem(authority, &pem.certificate, &pem.key).unwrap())
    }

    /// Opens the store of a node and binds its address.
    async fn builder(&mut self, id: u64) -> Starting {
        let address = self.addresses.get(&id).copied();
        let address = address.unwrap_or_else(|| free_address().parse().unwrap());
        let listener = TcpListener::bind(address).await.unwrap();
        self.addresses.insert(id, listener.local_addr().unwrap());

        let mut options = raft_rocks_testkit::small_files();
        options.fsync = FsyncPolicy::Never;
        let dir = self.nodes.dir(id);
        let store = RaftMachineStorage::open_or_create(dir, store_options(options)).unwrap();

        let transport = GrpcTransport::new(TransportOptions::default(), self.tls(id)).unwrap();
        let transport = Arc::new(transport);

        let mut host = HostOptions::new(self.address(id));
        let mut options = NodeOptions::default();
        host.tick = TICK;
        options.log.snapshot_entries = Some(20);
        options.log.kept_entries = 10;
        options.log.kept_entries_max = 20;
        if self.redirect {
            options.forward_requests = false;
        }

        let builder =
            Host::new(transport.clone(), host)
                .unwrap()
                .builder(store, Journal::default(), options);
        let builder = builder.unwrap();
        transport.report_to(builder.host().transport_handle());
        Starting {
            builder,
            listener,
            tls: self.tls(id),
        }
    }

    fn serve(&mut self, id: u64, starting: Starting) -> Started {
        self.serve_invited(id, starting, None)
    }

    fn serve_invited(
        &mut self,
        id: u64,
        starting: Starting,
        invitations: Option<&Invitations>,
    ) -> Started {
        let node = Arc::new(OnceLock::new());
        let mut server = Server::new(starting.builder.host().transport_handle(), starting.tls);
        if let Some(invitations) = invitations {
            server = server.with_invitations(invitations);
        }
        let server = server.with_cluster(Arc::clone(&node));
        let (end, ended) = oneshot::channel();
        let served = tokio::spawn(server.serve(starting.listener, async move {
            let _ = ended.await;
        }));
        self.servers.insert(id, Serving { end, served });
        (starting.builder, node)
    }

    fn started(&mut self, id: u64, place: &OnceLock<Node<Journal>>, node: Node<Journal>) {
        place.set(node.clone()).ok().unwrap();
        self.nodes.insert(id, node);
    }

    pub async fn bootstrap(&mut self) {
        let starting = self.builder(1).await;
        let (builder, place) = self.serve(1, starting);
        self.started(
            1,
            &place,
            builder.start(Origin::Bootstrap(NodeId(1))).await.unwrap(),
        );
        self.leader().await;
    }

    pub async fn join(&mut self, id: u64) {
        let starting = self.builder(id).await;
        let (builder, place) = self.serve(id, starting);
        let mut options = JoinOptions::default();
        options.id = Some(NodeId(id));
        let node = builder
            .start(Origin::Join(vec![self.address(1)], options))
            .await
            .unwrap();
        self.started(id, &place, node);
        until("a promotion", || async {
            let status = self.nodes[&id].status().await.unwrap();
            status
                .raft
                .conf_state
                .get_voters()
                .contains(&id)
                .then_some(())
        })
        .await;
    }

    /// Starts a node that waits for an invitation, with the certificate and directory of node `id`.
    /// Pass the result to [`invited`](Self::invited).
    pub async fn wait_for_invitation(&mut self, id: u64) -> Waiting {
        let starting = self.builder(id).await;
        let invitations = Invitations::default();
        let (builder, place) = self.serve_invited(id, starting, Some(&invitations));
        let joining = tokio::spawn(async move {
            let invitation = invitations.next().await;
            let mut options = JoinOptions::default();
            options.id = invitation.id;
            options.promote = invitation.promote;
            match builder
                .start(Origin::Join(invitation.members.clone(), options))
                .await
            {
                Ok(node) => {
                    place.set(node.clone()).ok().unwrap();
                    invitation.joined(node.id());
                    Some(node)
                }
                Err(e) => {
                    invitation.failed(e);
                    None
                }
            }
        });
        Waiting { id, joining }
    }

    /// Starts a node that accepts an invitation but never joins.
    pub async fn wait_without_joining(&mut self, id: u64) -> Invitations {
        let starting = self.builder(id).await;
        let invitations = Invitations::default();
        drop(self.serve_invited(id, starting, Some(&invitations)));
        invitations
    }

    /// Waits until the node has joined and returns its id, or `None` if it was refused.
    pub async fn invited(&mut self, waiting: Waiting) -> Option<u64> {
        let Waiting { id, joining } = waiting;
        let node = joining.await.unwrap();
        let Some(node) = node else {
            let serving = self.servers.remove(&id).unwrap();
            drop(serving.end);
            serving.served.await.unwrap().unwrap();
            return None;
        };
        // The inviter may have chosen another id.
        let given = node.id().0;
        let serving = self.servers.remove(&id).unwrap();
        self.servers.insert(given, serving);
        let address = self.addresses.remove(&id).unwrap();
        self.addresses.insert(given, address);
        self.nodes.insert(given, node);
        Some(given)
    }

    pub async fn stop(&mut self, id: u64) {
        self.nodes.remove(&id).unwrap().halt().await;
        let serving = self.servers.remove(&id).unwrap();
        drop(serving.end);
        serving.served.await.unwrap().unwrap();
    }

    /// Stops a node without waiting for calls in progress.
    pub async fn crash(&mut self, id: u64) {
        self.nodes.remove(&id).unwrap().halt().await;
        let serving = self.servers.remove(&id).unwrap();
        serving.served.abort();
        let _ = serving.served.await;
    }

    pub async fn reopen(&mut self, id: u64) {
        let starting = self.builder(id).await;
        let (builder, place) = self.serve(id, starting);
        self.started(
            id,
            &place,
            builder.expect_id(id).start(Origin::Existing).await.unwrap(),
        );
    }

    pub async fn leader(&self) -> u64 {
        self.nodes.leader().await
    }

    pub async fn propose(&self, command: u8) {
        let leader = self.leader().await;
        self.propose_at(leader, command).await;
    }

    /// Retries until the command is applied; its session prevents a second application.
    pub async fn propose_at(&self, id: u64, command: u8) {
        let session = raft_rocks_driver::Session {
            client: 1 + u64::from(command),
            sequence: 1,
            since: 0,
        };
        until("a proposal", || async {
            let node = self.nodes.get(&id)?;
            match node.propose_in(session, vec![command]).await {
                Ok(_) => Some(()),
                Err(e) => {
                    log::info!("proposal failed: {e}");
                    None
                }
            }
        })
        .await;
    }

    /// Waits until all nodes have the same commands, and at least this many. Returns the commands.
    pub async fn wait_for_commands(&self, at_least: usize) -> Vec<u8> {
        let commands = |journal: &Journal| journal.0.clone();
        self.nodes.agreed(at_least, commands).await
    }
}

type Started = (
    Builder<RaftMachineStorage, Journal>,
    Arc<OnceLock<Node<Journal>>>,
);

struct Starting {
    builder: Builder<RaftMachineStorage, Journal>,
    listener: TcpListener,
    tls: Option<Tls>,
}
