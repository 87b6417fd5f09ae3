//! Reads of entries that are not cached.

use std::iter::Cycle;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::vec;

use anyhow::{Context as _, Result, ensure};
use raft_rocks_bench::harness::{Samples, take_turns, timed};
use tempfile::TempDir;

use super::run::{Run, Scenario};
use crate::contenders::{Contender, System};
use crate::logs::End;

const COLD_ENTRIES: u64 = 1_000;
/// The number of random positions through which the cold reads cycle.
const COLD_POSITIONS: usize = 4_096;

/// A system with its reopened log, and its samples.
struct Reader {
    system: System,
    contender: Arc<dyn Contender>,
    /// The first index of each read.
    lows: Cycle<vec::IntoIter<u64>>,
    samples: Samples,
    _dir: TempDir,
}

/// Measures reads of [`COLD_ENTRIES`] entries at random indexes of a reopened log, whose entry
/// cache is empty. The page cache of the kernel stays warm for all contenders.
pub fn cold(run: &mut Run, scenario: &Scenario) -> Result<()> {
    let settings = &run.settings;
    let length = settings.log_entries;
    let lows = random_indexes(settings.seed, length - COLD_ENTRIES, COLD_POSITIONS);

    let mut readers = Vec::new();
    for system in scenario.participants(&run.systems) {
        let dir = run.logs.copy(system, length, End::Closed)?;
        readers.push(Reader {
            system,
            contender: run.logs.open(system, dir.path())?,
            lows: lows.clone().into_iter().cycle(),
            samples: Samples::default(),
            _dir: dir,
        });
    }

    take_turns(&mut readers, settings.rounds, settings.seed, |reader| {
        reader.turn(settings.burst).context(reader.system.name())?;
        run.progress.inc(1);
        Ok(())
    })?;

    for reader in readers {
        let figures = reader.samples.figures();
        run.results
            .add(scenario.name, reader.system.name(), figures);
    }
    Ok(())
}

fn random_indexes(seed: u64, last: u64, count: usize) -> Vec<u64> {
    let mut random = fastrand::Rng::with_seed(seed);
    (0..count).map(|_| random.u64(1..=last)).collect()
}

impl Reader {
    fn turn(&mut self, duration: Duration) -> Result<()> {
        let start = Instant::now();
        let mut nanos = Vec::new();
        while nanos.is_empty() || start.elapsed() < duration {
            nanos.push(self.read()?.as_nanos() as f64);
        }
        self.samples.add(nanos, None);
        Ok(())
    }

    /// Reads once, and returns the latency.
    fn read(&mut self) -> Result<Duration> {
        let low = self.lows.next().context("no index to read")?;
        let (entries, latency) = timed(|| self.contender.fetch(0, low, low + COLD_ENTRIES, None))?;

        let ends = (
            entries.first().map(|entry| entry.index),
            entries.last().map(|entry| entry.index),
        );
        let expected = (Some(low), Some(low + COLD_ENTRIES - 1));
        ensure!(
            ends == expected,
            "read the entries {ends:?}, expected {expected:?}"
        );
        Ok(latency)
    }
}
