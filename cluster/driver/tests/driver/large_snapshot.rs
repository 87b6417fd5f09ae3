//! A snapshot and a log that are much larger than the memory limits.

use std::io::{self, Read, Write};

use raft_rocks::RaftMachineStorage;
use raft_rocks::node::{Context, MachineResult, StateMachine};
use raft_rocks_cluster_testkit::LocalNetwork;
use raft_rocks_driver::{
    BatchMachine, Command, Consistency, JoinOptions, NodeId, Origin, SnapshotSource, Writes,
    store_options,
};

use crate::cluster::{Options, prepare, retried, status_when, unsynced, until};

const STATE_BYTES: u64 = 1 << 30;
const MEMORY_MAX: u64 = 64 << 20;
const BLOCK: usize = 64 << 10;

/// A state that is a function of a number, written and compared in parts.
#[derive(Default)]
struct Generated {
    seed: u64,
}

fn block(seed: u64, at: u64, out: &mut [u8]) {
    let mut state = seed ^ at.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    for word in out.chunks_exact_mut(8) {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        word.copy_from_slice(&state.to_be_bytes());
    }
}

impl BatchMachine for Generated {
    fn apply_batch(
        &mut self,
        commands: &[Command<'_>],
        _: &mut Writes,
    ) -> io::Result<Vec<Vec<u8>>> {
        for command in commands {
            self.seed = u64::from_be_bytes(command.data.try_into().unwrap());
        }
        Ok(vec![Vec::new(); commands.len()])
    }

    fn snapshot_source(&self, _index: u64) -> io::Result<SnapshotSource> {
        let seed = self.seed;
        Ok(Box::new(move |out: &mut dyn Write| {
            out.write_all(&seed.to_be_bytes())?;
            let mut data = vec![0; BLOCK];
            let blocks = if seed == 0 {
                0
            } else {
                STATE_BYTES / BLOCK as u64
            };
            for at in 0..blocks {
                block(seed, at, &mut data);
                out.write_all(&data)?;
            }
            Ok(())
        }))
    }

    fn restore_from(&mut self, _index: u64, source: &mut dyn Read) -> io::Result<()> {
        let mut seed = [0; 8];
        source.read_exact(&mut seed)?;
        self.seed = u64::from_be_bytes(seed);
        let mut data = vec![0; BLOCK];
        let mut expected = vec![0; BLOCK];
        let blocks = if self.seed == 0 {
            0
        } else {
            STATE_BYTES / BLOCK as u64
        };
        for at in 0..blocks {
            source.read_exact(&mut data)?;
            block(self.seed, at, &mut expected);
            if data != expected {
                return Err(io::Error::other("another state"));
            }
        }
        Ok(())
    }
}

/// Resets the peak of this process's resident memory, which is the field `VmHWM`.
fn reset_peak_memory() {
    std::fs::write("/proc/self/clear_refs", "5").unwrap();
}

/// Returns a field of this process's status, in bytes.
fn memory(field: &str) -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with(field)).unwrap();
    let kib = line.split_whitespace().nth(1).unwrap();
    kib.parse::<u64>().unwrap() << 10
}

/// Both nodes run in this process, so that their common memory is measured.
#[tokio::test]
#[ignore = "writes 2 GiB and reads them several times; `make clusterlarge` runs it"]
async fn a_state_of_1_gib_is_streamed_with_less_than_64_mib_of_memory() {
    let dirs = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let network = LocalNetwork::new(0);
    let builder = |name: &str| {
        let store =
            RaftMachineStorage::open_or_create(dirs.path().join(name), store_options(unsynced()));
        let options = Options::new(name);
        let transport = network.endpoint(name);
        let builder = prepare(store.unwrap(), Generated::default(), transport, options);
        let builder = builder.unwrap();
        network.listen(name, builder.host().transport_handle());
        builder
    };

    let leader = builder("a")
        .start(Origin::Bootstrap(NodeId(1)))
        .await
        .unwrap();
    status_when(&leader, "it leads", |status| {
        status.raft.leader == Some(NodeId(1))
    })
    .await;
    leader.propose(77_u64.to_be_bytes()).await.unwrap();

    let newcomer = builder("b");
    reset_peak_memory();
    let before = memory("VmRSS:");
    let newcomer = newcomer
        .start(Origin::Join(vec!["a".to_owned()], JoinOptions::default()))
        .await
        .unwrap();
    loop {
        // The stream fails without progress.
        let seed = newcomer
            .query(Consistency::Stale, |machine| machine.seed)
            .await
            .unwrap();
        if seed == 77 {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }

    let taken = memory("VmHWM:").saturating_sub(before);
    eprintln!(
        "{} MiB more resident memory at the most, of both nodes",
        taken >> 20
    );
    assert!(taken < MEMORY_MAX, "{taken} bytes");
    leader.shutdown().await;
    newcomer.shutdown().await;
}

/// Counts commands, and keeps none.
#[derive(Default)]
struct Count(u64);

impl StateMachine for Count {
    type Output = Vec<u8>;

    fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<Vec<u8>> {
        self.0 += 1;
        Ok(Vec::new())
    }

    fn snapshot(&self, _: &mut dyn io::Write, _: &Context) -> MachineResult<()> {
        Ok(())
    }

    fn restore(&mut self, _: &mut dyn io::Read, _: &mut Context) -> MachineResult<()> {
        Ok(())
    }
}

/// Regression: the memory grew by the size of the log.
#[tokio::test]
#[ignore = "measures the memory of the process; `make clusterlarge` runs it"]
async fn restart_with_250_mib_of_unapplied_entries_needs_little_memory() {
    const COMMANDS: u64 = 1000;
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut options = Options::new("a");
    options.log.snapshot_bytes = Some(u64::MAX);
    let builder = || {
        let store = RaftMachineStorage::open_or_create(&dir, store_options(unsynced())).unwrap();
        let transport = LocalNetwork::new(0).endpoint("a");
        prepare(store, Count::default(), transport, options.clone()).unwrap()
    };

    let node = builder().start(Origin::Bootstrap(NodeId(1))).await.unwrap();
    for _ in 0..COMMANDS {
        retried("a proposal", || node.propose(vec![7; 256 << 10])).await;
    }
    node.shutdown().await;
    drop(node);

    let builder = builder();
    reset_peak_memory();
    let before = memory("VmRSS:");
    let node = builder.start(Origin::Existing).await.unwrap();
    until("all commands are applied", || async {
        let count = node.query(Consistency::Stale, |count| count.0).await;
        (count == Ok(COMMANDS)).then_some(())
    })
    .await;

    let taken = memory("VmHWM:").saturating_sub(before);
    eprintln!("{} MiB more resident memory at the most", taken >> 20);
    assert!(taken < MEMORY_MAX, "{taken} bytes");
    node.shutdown().await;
}
