//! The check that `DurableNode` leaves the groups of other drivers alone.

use std::io::{Read, Write};

use raft_rocks::RaftMachineStorage;
use raft_rocks_node::{
    Context, DataLocation, DurableNode, ErrorKind, MachineResult, NodeConfig, StateMachine,
};

/// A machine without a state, which claims this location. It accepts any bytes, so only its node can
/// refuse a store. It keeps the defaults of `has_data` and `history_id`.
#[derive(Clone)]
pub struct Stateless(pub DataLocation);

pub const IN_MEMORY: Stateless = Stateless(DataLocation::Memory);

impl StateMachine for Stateless {
    type Output = ();

    fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<()> {
        Ok(())
    }

    fn snapshot(&self, _: &mut dyn Write, _: &Context) -> MachineResult<()> {
        Ok(())
    }

    fn restore(&mut self, _: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        Ok(())
    }

    fn location(&self) -> DataLocation {
        self.0
    }
}

/// Tries each start of `DurableNode` on a group of the crate `owner`.
///
/// # Panics
/// A start has written to the store, or has not returned an error that names `owner`.
pub fn assert_durable_node_refuses(storage: &RaftMachineStorage, owner: &str) {
    let sequence = || storage.store().raw_database().latest_sequence_number();
    let before = sequence();

    let starts: [fn(_, _, _) -> _; 5] = [
        DurableNode::adopt,
        DurableNode::join,
        |storage, config, machine| DurableNode::force_new_cluster(storage, config, machine, 0),
        DurableNode::restart,
        |storage, config, machine| DurableNode::bootstrap(storage, config, machine, &[1]),
    ];
    for start in starts {
        let Err(error) = start(storage.clone(), NodeConfig::new("test", 1), IN_MEMORY) else {
            panic!("a node has started on a group of {owner}");
        };
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
        assert!(error.to_string().contains(owner), "{error}");
    }

    assert_eq!(sequence(), before);
}
