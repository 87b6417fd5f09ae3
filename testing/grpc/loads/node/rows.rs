//! The machine of a node, and the work on its rows for a join or a return.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::thread::sleep;
use std::time::Duration;

use raft_rocks_grpc::node::{Context, RowMachine};
use raft_rocks_grpc::{Consistency, Node};
use tokio::task::JoinSet;

use crate::Result;
use crate::load::{Settings, Sizes, WORK_TIME};

pub const FAMILY: &str = "values";
/// The size of the commands that fill the state.
const FILL_BYTES: u64 = 256 << 10;
/// The most commands in progress while rows are overwritten.
const OVERWRITES_MAX: usize = 256;

/// Stores each row of a command under its first 8 bytes, and returns the last of these keys.
pub struct Values {
    row_bytes: usize,
    apply_time: Duration,
}

impl Values {
    pub fn new(settings: &Settings) -> Self {
        Values {
            row_bytes: settings.row_bytes(),
            apply_time: settings.apply_time(),
        }
    }
}

impl RowMachine for Values {
    type Output = u64;

    fn families(&self) -> Vec<&str> {
        vec![FAMILY]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> Result<u64> {
        if !self.apply_time.is_zero() {
            sleep(self.apply_time);
        }

        let mut last_key = 0;
        for row in command.chunks(self.row_bytes) {
            let (key, value) = row.split_first_chunk().ok_or("a row has no key")?;
            context.put(FAMILY, key, value);
            last_key = u64::from_be_bytes(*key);
        }
        Ok(last_key)
    }
}

fn row_count(sizes: Sizes) -> u64 {
    (sizes.state_mib << 20) / sizes.row_bytes
}

/// Returns a row with a new value, which compresses to about a half.
fn new_row(key: u64, sizes: Sizes) -> Vec<u8> {
    let mut noise = vec![0; sizes.row_bytes as usize / 2];
    fastrand::fill(&mut noise);

    let mut row = [&key.to_be_bytes()[..], &noise].concat();
    row.resize(sizes.row_bytes as usize, 0);
    row
}

/// Writes all rows of the state, with many in each command.
pub async fn fill(node: &Node<Values>, sizes: Sizes) -> Result<()> {
    let node = node.with_timeout(WORK_TIME);
    let rows_per_command = FILL_BYTES / sizes.row_bytes;

    for first in (0..row_count(sizes)).step_by(rows_per_command as usize) {
        let end = row_count(sizes).min(first + rows_per_command);
        let rows = Vec::from_iter((first..end).map(|key| new_row(key, sizes)));
        node.propose(rows.concat()).await?;
    }
    Ok(())
}

/// Overwrites random rows, with one in each command.
pub async fn overwrite(node: &Node<Values>, sizes: Sizes) -> Result<()> {
    let mut writes = JoinSet::new();
    for _ in 0..sizes.missed_writes {
        let node = node.with_timeout(WORK_TIME);
        let row = new_row(fastrand::u64(..row_count(sizes)), sizes);
        writes.spawn(async move { node.propose(row).await });

        if writes.len() >= OVERWRITES_MAX
            && let Some(write) = writes.join_next().await
        {
            write??;
        }
    }

    for write in writes.join_all().await {
        write?;
    }
    Ok(())
}

/// Waits until the node has applied all committed commands.
pub async fn read(node: &Node<Values>) -> Result<()> {
    let node = node.with_timeout(WORK_TIME);
    Ok(node.query(Consistency::Linearizable, |_, _| ()).await?)
}

/// Returns a hash of all keys and values.
pub async fn hash(node: &Node<Values>) -> Result<u64> {
    let node = node.with_timeout(WORK_TIME);
    let rows = node.rows(Consistency::Linearizable).await?;

    let mut hasher = DefaultHasher::new();
    for row in rows.scan(FAMILY, ..)? {
        row?.hash(&mut hasher);
    }
    Ok(hasher.finish())
}
