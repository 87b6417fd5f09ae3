//! The load, and the calls with which each contender runs it.

use anyhow::Result;
use raft_rocks::{RaftStore, StoreOptions};

pub const FAMILY: &str = "rows";
pub const VOTERS: [u64; 3] = [1, 2, 3];
pub const COMMANDS: u64 = 10_240;
pub const KEY_LEN: usize = 16;
const VALUE_LEN: usize = 100;

/// A way to run the groups of three stores. Each call returns when no message is left.
pub trait Contender: Sized {
    /// Creates the groups, and lets the first replica of each become its leader.
    fn create(stores: &[RaftStore], groups: u64) -> Result<Self>;

    /// Starts the groups of one store again, and drops their nodes.
    fn restart(store: &RaftStore, groups: u64) -> Result<()>;

    /// Proposes a command in each group, and returns the number that the leaders have applied.
    fn propose(&mut self) -> Result<u64>;

    fn tick(&mut self) -> Result<()>;
}

/// The default options, without the reserve files, which only slow the set-up down.
pub fn options() -> StoreOptions {
    let options = StoreOptions::default().with_column_families([FAMILY]);
    options.with_reserve_bytes(0)
}

/// Returns a command, which is a row. Its key begins with the group, because the contenders without
/// a host have to keep the keys of their groups apart themselves.
pub fn command(group: u64) -> Vec<u8> {
    let mut command = vec![0; KEY_LEN + VALUE_LEN];
    fastrand::fill(&mut command);
    command.splice(..size_of::<u64>(), group.to_be_bytes());
    command
}
