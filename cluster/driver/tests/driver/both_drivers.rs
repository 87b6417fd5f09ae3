//! One type of machine, on `DurableNode` and on this driver.

use std::io::{Read, Write, read_to_string};

use raft_rocks::node::{
    Context, DataLocation, DurableNode, MachineResult, NodeConfig, Outcome, StateMachine,
};
use raft_rocks::{RaftMachineStorage, StoreOptions};
use raft_rocks_driver::{
    BatchMachine, Builder, Consistency, ErrorKind, JoinOptions, Node, NodeId, Origin, StartError,
};

use crate::cluster::{Cluster, address, node_options, retried, status_when, until};
use crate::machines::FAMILY;

/// Appends each command to a text, and returns the text. It checks the indexes of its contexts.
#[derive(Default)]
struct Text {
    text: String,
    index: u64,
    location: Option<DataLocation>,
}

impl StateMachine for Text {
    type Output = Vec<u8>;

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<Vec<u8>> {
        assert!(context.index() > self.index);
        self.index = context.index();

        if command == b"put" {
            context.put(FAMILY, "key", "value");
        }
        self.text += str::from_utf8(command)?;
        Ok(self.text.clone().into())
    }

    fn snapshot(&self, out: &mut dyn Write, context: &Context) -> MachineResult<()> {
        assert!(context.index() >= self.index);
        Ok(write!(out, "{}", self.text)?)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context) -> MachineResult<()> {
        assert!(context.index() > 0);
        self.index = context.index();
        self.text = read_to_string(snapshot)?;
        Ok(())
    }

    fn location(&self) -> DataLocation {
        self.location.unwrap_or(DataLocation::Memory)
    }
}

/// The only voter of a group, which makes a snapshot after a few commands.
trait SoleVoter: Sized {
    async fn create(cluster: &Cluster, machine: Text) -> Self;

    /// Restarts with an empty machine, once a snapshot has replaced some commands.
    async fn restart_from_snapshot(self, cluster: &Cluster) -> Self;

    async fn execute(&mut self, command: &str) -> Vec<u8>;
}

fn thin_config() -> NodeConfig {
    let mut config = NodeConfig::new("text", 1);
    config.kept_entries = Some(2);
    config
}

fn thin_storage(cluster: &Cluster) -> RaftMachineStorage {
    RaftMachineStorage::open_or_create(cluster.dir(0), StoreOptions::default()).unwrap()
}

impl SoleVoter for DurableNode<Text> {
    async fn create(cluster: &Cluster, machine: Text) -> Self {
        DurableNode::bootstrap(thin_storage(cluster), thin_config(), machine, &[1]).unwrap()
    }

    async fn restart_from_snapshot(self, cluster: &Cluster) -> Self {
        assert!(self.storage().log_range().start > 3);
        drop(self);
        DurableNode::restart(thin_storage(cluster), thin_config(), Text::default()).unwrap()
    }

    async fn execute(&mut self, command: &str) -> Vec<u8> {
        self.propose(command).unwrap();
        match self.handle_readies(drop).unwrap().pop() {
            Some((_, Outcome::Applied(output))) => output,
            other => panic!("{other:?}"),
        }
    }
}

fn builder(
    cluster: &Cluster,
    id: u64,
    machine: Text,
) -> Result<Builder<RaftMachineStorage, Text>, StartError> {
    let mut options = node_options(id);
    options.log.snapshot_entries = Some(4);
    options.log.kept_entries = 2;
    let host = cluster.network.host(options.host)?;
    host.builder(cluster.store(id), machine, options.node)
}

impl SoleVoter for Node<Text> {
    async fn create(cluster: &Cluster, machine: Text) -> Self {
        let builder = builder(cluster, 1, machine).unwrap();
        builder.start(Origin::Bootstrap(NodeId(1))).await.unwrap()
    }

    async fn restart_from_snapshot(self, cluster: &Cluster) -> Self {
        status_when(&self, "a compaction", |status| status.raft.first_index > 3).await;
        self.shutdown().await;
        let builder = builder(cluster, 1, Text::default()).unwrap();
        builder.start(Origin::Existing).await.unwrap()
    }

    async fn execute(&mut self, command: &str) -> Vec<u8> {
        retried("a command", || self.propose(command))
            .await
            .output
            .unwrap()
    }
}

async fn check_commands_and_restarts<N: SoleVoter>() {
    let cluster = Cluster::empty();
    let mut node = N::create(&cluster, Text::default()).await;

    let mut expected = String::new();
    for number in 1..=25 {
        let command = format!("{number},");
        expected += &command;
        assert_eq!(node.execute(&command).await, expected.as_bytes());

        if number % 10 == 0 {
            node = node.restart_from_snapshot(&cluster).await;
        }
    }
}

#[tokio::test]
async fn machine_passes_the_same_test_on_both_drivers() {
    check_commands_and_restarts::<DurableNode<Text>>().await;
    check_commands_and_restarts::<Node<Text>>().await;
}

#[tokio::test]
async fn state_of_a_durable_node_is_carried_over_and_reaches_later_members() {
    let cluster = Cluster::empty();
    let mut old = DurableNode::create(&cluster, Text::default()).await;
    old.execute("old,").await;

    let mut file = Vec::new();
    let write = old
        .machine()
        .snapshot_source(old.status().applied_index)
        .unwrap();
    write(&mut file).unwrap();
    let mut machine = Text::default();
    machine.restore_from(1, &mut &file[..]).unwrap();

    let mut new = Node::create(&cluster, machine).await;
    assert_eq!(new.execute("new").await, b"old,new");

    let origin = Origin::Join(vec![address(1)], JoinOptions::default());
    let later = builder(&cluster, 2, Text::default())
        .unwrap()
        .start(origin)
        .await
        .unwrap();
    let read = || later.query(Consistency::Linearizable, |machine| machine.text.clone());
    assert_eq!(retried("a read", read).await, "old,new");
}

#[tokio::test]
async fn state_machine_with_durable_data_is_refused() {
    let cluster = Cluster::empty();
    for location in [
        DataLocation::Store,
        DataLocation::External { applied_index: 0 },
    ] {
        let machine = Text {
            location: Some(location),
            ..Text::default()
        };
        let refused = builder(&cluster, 1, machine).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::InvalidInput);
    }
}

#[tokio::test]
async fn change_of_the_store_by_a_machine_in_memory_stops_its_node() {
    let cluster = Cluster::empty();
    let mut node = Node::create(&cluster, Text::default()).await;
    node.execute("a").await;

    node.propose("put").await.unwrap_err();

    let cause = until("its stop", async || node.stop_cause()).await;
    assert!(cause.machine_error().is_some(), "{cause}");
}
