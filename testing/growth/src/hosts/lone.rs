//! A `DurableNode` with a waker for each replica. Their machines share a family, as those of a host do.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::task::Waker;

use anyhow::{Context as _, Result};
use raft_rocks::RaftStore;
use raft_rocks_node::{
    Context, DataLocation, DurableNode, MachineResult, NodeConfig, RowMachine, StateMachine,
};

use super::load::{Contender, VOTERS, command};
use super::shared::Rows;

const CLUSTER: &str = "lone";

/// The load makes only the snapshot of the empty state.
struct KeyRange;

impl StateMachine for KeyRange {
    type Output = ();

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<()> {
        RowMachine::apply(&mut Rows, command, context)
    }

    fn snapshot(&self, _: &mut dyn Write, _: &Context) -> MachineResult<()> {
        Ok(())
    }

    fn restore(&mut self, _: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        Ok(())
    }

    fn location(&self) -> DataLocation {
        DataLocation::Store
    }

    fn has_data(&self, _: &Context) -> MachineResult<bool> {
        Ok(false)
    }
}

/// The id of a node, and its group.
type Replica = (u64, u64);

pub struct LoneNodes {
    nodes: BTreeMap<Replica, DurableNode<KeyRange>>,
    busy: BTreeSet<Replica>,
    stores: Vec<RaftStore>,
    groups: u64,
}

impl LoneNodes {
    fn make_busy(&mut self, replica: Replica) -> Result<&mut DurableNode<KeyRange>> {
        self.busy.insert(replica);
        self.nodes.get_mut(&replica).context("unknown replica")
    }

    /// Returns the number of requests that have ended.
    fn settle(&mut self) -> Result<u64> {
        let mut ended = 0;
        while !self.busy.is_empty() {
            let writes = Vec::from_iter(self.stores.iter().map(|store| store.stats().writes));
            let visited = std::mem::take(&mut self.busy);
            let mut sent = Vec::new();
            for replica in &visited {
                let node = self.nodes.get_mut(replica).context("unknown replica")?;
                ended += node.handle_readies(|envelope| sent.push(envelope))?.len();
            }

            // Wait for the stores that have been written, and visit their nodes again.
            for ((store, writes), id) in self.stores.iter().zip(writes).zip(VOTERS) {
                if store.stats().writes > writes {
                    store.batch().write()?;
                    self.busy.extend(visited.range((id, 0)..(id + 1, 0)));
                }
            }
            for envelope in sent {
                self.make_busy((envelope.to(), envelope.group()))?
                    .step(envelope)?;
            }
        }
        Ok(ended as u64)
    }
}

impl Contender for LoneNodes {
    fn create(stores: &[RaftStore], groups: u64) -> Result<Self> {
        let mut nodes = BTreeMap::new();
        for (store, id) in stores.iter().zip(VOTERS) {
            for group in 0..groups {
                let config = NodeConfig::new(CLUSTER, id);
                let mut node =
                    DurableNode::bootstrap(store.group(group)?, config, KeyRange, &VOTERS)?;
                node.set_waker(Waker::noop().clone());
                nodes.insert((id, group), node);
            }
        }

        let mut lone = LoneNodes {
            nodes,
            busy: BTreeSet::new(),
            stores: stores.to_vec(),
            groups,
        };
        for group in 0..groups {
            lone.make_busy((1, group))?.campaign();
        }
        lone.settle()?;
        Ok(lone)
    }

    fn restart(store: &RaftStore, groups: u64) -> Result<()> {
        for group in 0..groups {
            DurableNode::restart(store.group(group)?, NodeConfig::new(CLUSTER, 1), KeyRange)?;
        }
        Ok(())
    }

    fn propose(&mut self) -> Result<u64> {
        for group in 0..self.groups {
            self.make_busy((1, group))?.propose(command(group))?;
        }
        self.settle()
    }

    fn tick(&mut self) -> Result<()> {
        self.nodes.values_mut().for_each(DurableNode::tick);
        self.busy.extend(self.nodes.keys());
        self.settle().map(drop)
    }
}
