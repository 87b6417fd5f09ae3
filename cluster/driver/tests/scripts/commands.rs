//! The commands of the scripts.

use std::error::Error;
use std::time::Duration;

use goldenscript::{Command, Context, Runner};
use raft_rocks_cluster_testkit::MemoryLog;
use raft_rocks_driver::core::{
    Body, Envelope, Input, Proposal, Request, RequestKey, Response, load_identity, save_identity,
};
use raft_rocks_driver::{
    Consistency, DataLocation, Identity, MemberChange, NodeId, NodeInfo, Packet, RequestError,
};

use crate::cluster::{Cluster, Part};
use crate::describe;
use crate::node::{Mail, Node};

/// Only `cluster`, `settle`, `tick` and `join` run more than one turn of one node.
#[derive(Command)]
pub enum Step {
    /// Sets options of the nodes that start later: `options request_ticks=3`.
    Options(Vec<(String, String)>),
    /// Starts this many voters at the addresses `n1`, `n2`, ..., and elects one, without output.
    Cluster(u64, #[arg(key = "leader")] Option<u64>),
    /// Selects more events for the output: `raft` (messages), `syncs` and `applies`.
    Show(#[arg(optional)] Vec<String>),
    /// Delivers, syncs and applies until nothing is left to do.
    Settle,
    /// Ticks this many times and settles after each: `tick 2` for all nodes, or `tick 2 1 3`.
    Tick(u64, #[arg(optional)] Vec<u64>),
    /// Ticks nodes until they know no leader. Their packets are lost meanwhile.
    Timeout(Vec<u64>),
    /// Advances the clock by milliseconds, without a tick.
    Wait(u64),
    /// Passes the waiting packets to these nodes.
    Deliver(Vec<u64>),
    /// Syncs the writes of these nodes.
    Sync(Vec<u64>),
    /// Runs the waiting tasks of a node's machine.
    Apply(u64),

    /// Proposes commands, padded to a size: `propose 1 a b bytes=100`. `times` is for refused ones.
    Propose(
        u64,
        Vec<String>,
        #[arg(key = "bytes")] Option<usize>,
        #[arg(key = "times")] Option<usize>,
    ),
    /// Reads the machine: `read 1 stale`, `leader`, `lease` or `linearizable`.
    Read(u64, String),
    /// Changes the membership in one entry: `change 1 promote=4 demote=2 remove=3`.
    Change(u64, Vec<(String, u64)>),
    /// Asks a node to transfer the leadership to another one.
    Transfer(u64, u64),
    /// Lets a node with an empty store ask another one to join, and starts it if it is accepted.
    Join {
        node: u64,
        #[arg(key)]
        via: u64,
        #[arg(key)]
        id: Option<u64>,
        #[arg(key)]
        address: Option<String>,
        #[arg(key)]
        replaces: Option<u64>,
        #[arg(key, optional)]
        promote: bool,
    },
    Campaign(u64),
    Snapshot(u64),
    Shutdown(u64),

    /// Separates these nodes from the others.
    Partition(Vec<u64>),
    Heal,
    /// Stalls a part of some nodes: `stall disk 2 3`.
    Stall(Part, Vec<u64>),
    Resume(Part, Vec<u64>),
    /// Loses the packets that wait for these nodes.
    Lose(Vec<u64>),
    /// Repeats the packets that wait for a node.
    Duplicate(u64),
    /// Reverses their order.
    Reverse(u64),
    /// Reports to a node that its packets to an address were lost.
    Unreachable(u64, String),
    /// Gives a node a refusal of its forwarded request with this number, in another node's name.
    Forge {
        node: u64,
        #[arg(key)]
        request: u64,
        #[arg(key)]
        from: u64,
        #[arg(key)]
        incarnation: Option<u64>,
    },
    /// Fails the unsynced and all later writes of a node.
    FailDisk(u64),
    /// Limits the logs of nodes to so many commands, or lifts the limit: `capacity 1 2 commands=0`.
    Capacity(Vec<u64>, #[arg(key = "commands")] Option<usize>),
    /// Ends nodes and their unsynced writes.
    Crash(Vec<u64>),
    /// Starts a node, after a crash if it runs: `restart 2 address=x2`.
    Restart(u64, #[arg(key = "address")] Option<String>),
    /// Copies the durable state of a node.
    Backup(u64),
    /// Crashes a node and puts the copy in the place of its store.
    Revert(u64),
    /// Stores in the identity of a stopped node that it was removed, as a notice does.
    MarkRemoved(u64),

    /// Shows the state of these nodes, or of all running ones.
    Status(#[arg(optional)] Vec<u64>),
    /// Shows the durable state of these nodes.
    Disk(Vec<u64>),
    /// Shows the bytes that a node has reserved.
    Memory(u64),
}

pub struct Script {
    cluster: Cluster,
    backup: Option<MemoryLog>,
}

fn node_info(n: u64, id: u64, address: &str) -> NodeInfo {
    let mut info = NodeInfo::new(id, address);
    info.store_id = vec![n as u8; 16];
    info
}

impl Cluster {
    fn set_option(&mut self, name: &str, value: &str) -> Result<(), Box<dyn Error>> {
        let host = &mut self.host;
        let options = &mut self.options;
        match name {
            "command_bytes_max" => options.command_bytes_max = value.parse()?,
            "forward_requests" => options.forward_requests = value.parse()?,
            "kept_entries" => options.log.kept_entries = value.parse()?,
            "lease_ms" => options.peer.lease = Some(Duration::from_millis(value.parse()?)),
            "level" => options.level = value.parse()?,
            "location" if value == "store" => self.location = DataLocation::Store,
            "received_bytes_max" => host.received_bytes_max = value.parse()?,
            "request_bytes_max" => host.request_bytes_max = value.parse()?,
            "request_ticks" => options.peer.request_ticks = value.parse()?,
            "requests_max" => options.requests_max = value.parse()?,
            "seed" => options.seeds = vec![value.to_owned()],
            "snapshot_entries" => options.log.snapshot_entries = Some(value.parse()?),
            "stall_ticks" => options.peer.stall_ticks = value.parse()?,
            "unpersisted_bytes_max" => host.unpersisted_bytes_max = value.parse()?,
            // One digit for each node, from node 1 on.
            "zones" => {
                options.peer.commit_zones = (1..)
                    .map(NodeId)
                    .zip(value.bytes().map(u64::from))
                    .collect()
            }
            _ => return Err(format!("unknown option {name}").into()),
        }
        Ok(())
    }

    pub fn bootstrap(&mut self, voters: u64, leader: Option<u64>) {
        let members = Vec::from_iter((1..=voters).map(|n| node_info(n, n, &format!("n{n}"))));
        for member in &members {
            let node = Node::new(member.id.0, member.address.clone());
            let mut identity = Identity::default();
            identity.node_id = member.id;
            identity.cluster_id = vec![0xc1; 16];
            identity.store_id = member.store_id.clone();
            identity.members = members.clone();
            identity.is_initial_member = true;
            save_identity(&node.store, &identity).unwrap();
            self.nodes.insert(member.id.0, node);
            self.start(member.id.0);

            // A node does not vote in its first election timeout.
            for _ in 0..self.options.peer.election_ticks {
                self.tick_alone(member.id.0);
            }
        }

        if let Some(leader) = leader {
            self.turn(leader, [Input::Campaign]);
            self.settle();
        }
        self.output.clear();
    }

    /// Ticks these nodes, or all running ones, and settles.
    pub fn tick(&mut self, nodes: &[u64]) {
        self.now += self.host.tick;
        for n in self.or_running(nodes) {
            self.turn(n, [Input::Tick]);
        }
        self.settle();
    }

    fn tick_alone(&mut self, n: u64) {
        let minority = std::mem::replace(&mut self.minority, [n].into());
        self.now += self.host.tick;
        self.turn(n, [Input::Tick]);
        self.minority = minority;
    }

    fn or_running(&self, nodes: &[u64]) -> Vec<u64> {
        if nodes.is_empty() {
            return self.running();
        }
        nodes.to_vec()
    }

    /// Does what `Origin::Join` does, with one request.
    fn join(&mut self, n: u64, via: u64, node: NodeInfo) {
        self.nodes.insert(n, Node::new(n, node.address.clone()));
        let store_id = node.store_id.clone();
        let group = self.last_packet.as_ref().expect("an earlier packet").group;
        let packet = Packet::join_request(group, self.options.level, node);
        let address = self.node(via).address.clone();
        self.send(n, Envelope { address, packet });
        self.settle();

        if let Some(Ok(Response::Joined { id, membership, .. })) = self.join_results.pop() {
            let mut identity = Identity::default();
            identity.node_id = id;
            identity.cluster_id = membership.cluster_id;
            identity.store_id = store_id;
            identity.members = membership.nodes;
            save_identity(&self.node(n).store, &identity).unwrap();
            self.start(n);
        }
    }

    fn change(&mut self, n: u64, parts: &[(String, u64)]) -> Result<(), Box<dyn Error>> {
        let change = |(kind, id): &(String, u64)| match kind.as_str() {
            "promote" => Ok(MemberChange::Promote(NodeId(*id))),
            // Like the stored description of a node that has joined, this one asks for a promotion.
            "demote" => Ok(MemberChange::Learner({
                let mut info = node_info(*id, *id, &format!("n{id}"));
                info.promote = true;
                info
            })),
            "remove" => Ok(MemberChange::Remove(NodeId(*id))),
            _ => Err(format!("unknown change {kind}")),
        };
        let changes = parts.iter().map(change).collect::<Result<_, _>>()?;
        let request = Request::ChangeMembership(changes, None);
        let name = describe::list(parts.iter().map(|(kind, id)| format!("{kind}={id}")));
        self.request(n, &name, |name| Input::Request(request, name));
        Ok(())
    }
}

impl Script {
    pub fn new() -> Script {
        Script {
            cluster: Cluster::new(),
            backup: None,
        }
    }
}

impl Runner for Script {
    type Command = Step;

    fn run(&mut self, step: &Step, _: &Context) -> Result<String, Box<dyn Error>> {
        let cluster = &mut self.cluster;
        match *step {
            Step::Options(ref options) => {
                for (name, value) in options {
                    cluster.set_option(name, value)?;
                }
            }
            Step::Cluster(voters, leader) => cluster.bootstrap(voters, leader),
            Step::Show(ref kinds) => cluster.shown.clone_from(kinds),
            Step::Settle => cluster.settle(),
            Step::Tick(count, ref nodes) => (0..count).for_each(|_| cluster.tick(nodes)),
            Step::Timeout(ref nodes) => {
                for &n in nodes {
                    while cluster.process(n).leadership.leader.is_some() {
                        cluster.tick_alone(n);
                    }
                }
            }
            Step::Wait(millis) => cluster.now += Duration::from_millis(millis),
            Step::Deliver(ref nodes) => nodes.iter().for_each(|n| _ = cluster.deliver(*n)),
            Step::Sync(ref nodes) => nodes.iter().for_each(|n| _ = cluster.sync(*n)),
            Step::Apply(n) => while cluster.apply(n) {},

            Step::Propose(n, ref commands, bytes, times) => {
                for command in std::iter::repeat_n(commands, times.unwrap_or(1)).flatten() {
                    let padded = format!("{command:0$}", bytes.unwrap_or(0));
                    let request = Request::Propose(Proposal::new(None, padded.into_bytes()));
                    cluster.request(n, command, |name| Input::Request(request, name));
                }
            }
            Step::Read(n, ref kind) => {
                let consistency = match kind.as_str() {
                    "stale" => Consistency::Stale,
                    "leader" => Consistency::Leader,
                    "lease" => Consistency::Lease,
                    "linearizable" => Consistency::Linearizable,
                    _ => return Err(format!("unknown consistency {kind}").into()),
                };
                let name = format!("read {kind}");
                cluster.request(n, &name, |name| Input::Read(consistency, name));
            }
            Step::Change(n, ref parts) => cluster.change(n, parts)?,
            Step::Transfer(n, to) => {
                let name = format!("transfer to {to}");
                let request = Request::TransferLeader(NodeId(to));
                cluster.request(n, &name, |name| Input::Request(request, name));
            }
            Step::Join {
                node: n,
                via,
                id,
                ref address,
                replaces,
                promote,
            } => {
                let mut node = node_info(
                    n,
                    id.unwrap_or(0),
                    address.as_ref().unwrap_or(&format!("n{n}")),
                );
                node.replaces = replaces.map(NodeId);
                node.promote = promote;
                cluster.join(n, via, node);
            }
            Step::Campaign(n) => cluster.turn(n, [Input::Campaign]),
            Step::Snapshot(n) => cluster.turn(n, [Input::MakeSnapshot]),
            Step::Shutdown(n) => cluster.turn(n, [Input::Shutdown]),

            Step::Partition(ref nodes) => cluster.minority = nodes.iter().copied().collect(),
            Step::Heal => cluster.minority.clear(),
            Step::Stall(part, ref nodes) => {
                cluster.stalled.extend(nodes.iter().map(|n| (*n, part)))
            }
            Step::Resume(part, ref nodes) => {
                (cluster.stalled).retain(|(n, stalled)| *stalled != part || !nodes.contains(n))
            }
            Step::Lose(ref nodes) => nodes.iter().for_each(|n| cluster.lose_inbox(*n)),
            Step::Duplicate(n) => {
                let inbox = &mut cluster.node(n).inbox;
                inbox.extend(inbox.clone());
            }
            Step::Reverse(n) => cluster.node(n).inbox.make_contiguous().reverse(),
            Step::Unreachable(n, ref address) => {
                cluster.turn(n, [Input::Unreachable(address.clone(), None)])
            }
            Step::Forge {
                node,
                request,
                from,
                incarnation,
            } => {
                let mut packet = cluster.last_packet.clone().ok_or("no earlier packet")?;
                let key = RequestKey {
                    incarnation: incarnation.unwrap_or(cluster.process(node).incarnation),
                    counter: request,
                };
                packet.from = NodeId(from);
                packet.to = NodeId(node);
                *packet.body_mut() = Body::Response(key, Err(RequestError::Busy));
                cluster
                    .node(node)
                    .inbox
                    .push_back(Mail::Packet(packet.into()));
            }
            Step::FailDisk(n) => cluster.node(n).store.fail(),
            Step::Capacity(ref nodes, commands) => nodes
                .iter()
                .for_each(|n| cluster.node(*n).store.set_capacity(commands)),
            Step::Crash(ref nodes) => nodes.iter().for_each(|n| cluster.crash(*n)),
            Step::Restart(n, ref address) => {
                cluster.crash(n);
                if let Some(address) = address {
                    cluster.node(n).address.clone_from(address);
                }
                cluster.start(n);
            }
            Step::Backup(n) => self.backup = Some(cluster.node(n).store.after_crash(0)),
            Step::Revert(n) => {
                cluster.crash(n);
                cluster.node(n).store = self.backup.take().ok_or("no backup")?;
            }
            Step::MarkRemoved(n) => {
                let store = &cluster.node(n).store;
                let mut identity = load_identity(store)?.ok_or("no identity")?;
                identity.removed = true;
                save_identity(store, &identity)?;
            }

            Step::Status(ref nodes) => {
                for n in cluster.or_running(nodes) {
                    let process = cluster.process(n);
                    let commands = &process.applier.machine().0;
                    let status = describe::status(&process.replica.status(), commands);
                    cluster.print(n, format!("is {status}"));
                }
            }
            Step::Disk(ref nodes) => {
                for &n in nodes {
                    let durable = describe::durable(&cluster.node(n).store);
                    cluster.print(n, format!("has synced {durable}"));
                }
            }
            Step::Memory(n) => {
                let memory = &cluster.process(n).memory;
                let text = format!(
                    "has reserved: requests {}, held {}, unpersisted {}",
                    memory.requests.used(),
                    memory.held.used(),
                    memory.unpersisted.used()
                );
                cluster.print(n, text);
            }
        }
        Ok(std::mem::take(&mut cluster.output))
    }

    /// Stops all nodes, which checks their last results and their memory.
    fn end_script(&mut self) -> Result<(), Box<dyn Error>> {
        for n in self.cluster.running() {
            self.cluster.stop(n, &raft_rocks_driver::Error::ShutDown);
        }
        Ok(())
    }
}
