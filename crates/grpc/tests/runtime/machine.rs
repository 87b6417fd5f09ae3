//! The machine of the tests.

use raft_rocks_grpc::{Consistency, Node};
use raft_rocks_node::{Context, MachineResult, RowMachine};

pub const COUNTS: &str = "counts";

/// Counts how often each command is applied, so that a lost or repeated one shows.
#[derive(Default)]
pub struct Counter;

impl RowMachine for Counter {
    type Output = u64;

    fn families(&self) -> Vec<&str> {
        vec![COUNTS]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<u64> {
        let count = decode(context.get(COUNTS, command)?) + 1;
        context.put(COUNTS, command, count.to_be_bytes());
        Ok(count)
    }
}

/// Returns how often the cluster has applied a command, by a linearizable read.
pub async fn count(node: &Node<Counter>, command: &str) -> u64 {
    let rows = node.rows(Consistency::Linearizable).await.unwrap();
    decode(rows.get(COUNTS, command).unwrap())
}

pub fn decode(row: Option<Vec<u8>>) -> u64 {
    row.map_or(0, |bytes| u64::from_be_bytes(bytes.try_into().unwrap()))
}
