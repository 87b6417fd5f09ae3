//! The longest append while another thread compacts the log.

use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use raft_rocks_bench::disk;
use raft_rocks_bench::harness::Samples;

use super::run::{Run, Scenario};
use crate::clients::Shape;
use crate::contenders::{self, Contender, Setup};
use crate::entries::{Noise, Source};
use crate::image::Image;
use crate::logs::new_dir;
use crate::outcome::Outcome;

const IMAGE_BYTES: u64 = 4 << 30;
const SHAPE: Shape = Shape::new(16, 256, 1);
const KEPT: u64 = 100_000;
/// Entries between two compactions.
const STEP: u64 = 10_000;

/// Measures each contender alone on a new file system in RAM, because a stall would affect others.
pub fn stall(run: &mut Run, scenario: &Scenario) -> Result<()> {
    run.start(scenario);
    for system in scenario.participants(&run.systems) {
        let store = system.store().context("the system has no appends")?;
        disk::touch_memory(&run.settings.ram_dir, 16 * run.settings.touched_bytes)?;
        let image = Image::mount(&run.settings.ram_dir, IMAGE_BYTES)?;
        let dir = new_dir(image.path())?;

        let setup = Setup {
            groups: 1,
            synced: true,
            prefill: true,
            file_bytes: run.settings.file_bytes,
            live_bytes: 0,
        };
        let contender = contenders::open(store, dir.path(), setup)?;
        let nanos = append_and_compact(&*contender, &run.noise, run.settings.stall)?;

        let longest_ms = nanos.iter().copied().fold(0.0, f64::max) / 1e6;
        let per_s = (nanos.len() * SHAPE.batch) as f64 / run.settings.stall.as_secs_f64();
        let mut samples = Samples::default();
        samples.add(nanos, Some(per_s));
        let outcome = Outcome::timed(scenario.name, system.name(), samples.summary());
        run.add(outcome.with_value(longest_ms, "ms"));
        run.progress.inc(1);
        drop(contender);
    }
    Ok(())
}

/// Appends continuously while another thread compacts the log, and returns the latencies in
/// nanoseconds.
fn append_and_compact(
    contender: &dyn Contender,
    noise: &Noise,
    duration: Duration,
) -> Result<Vec<f64>> {
    let (compactions, last_indexes) = mpsc::channel::<u64>();
    let compact = move || -> Result<()> {
        for last in last_indexes {
            contender.set_applied(0, last)?;
            contender.compact(0, last + 1 - KEPT)?;
            contender.purge()?;
        }
        Ok(())
    };

    thread::scope(|scope| {
        let compactor = scope.spawn(compact);
        let appended = append_for(contender, noise, duration, &compactions);
        drop(compactions);
        let compacted = compactor.join();
        let compacted = compacted.unwrap_or_else(|_| Err(anyhow!("the thread panicked")));
        compacted.context("compacting the log")?;
        appended
    })
}

/// Appends for `duration`, and sends the last index to `compactions` whenever a compaction is due.
fn append_for(
    contender: &dyn Contender,
    noise: &Noise,
    duration: Duration,
    compactions: &mpsc::Sender<u64>,
) -> Result<Vec<f64>> {
    let mut source = Source::new(noise.clone(), 0);
    let mut entries = Vec::new();
    let mut nanos = Vec::new();
    let mut compacted_at = KEPT;

    let start = Instant::now();
    while start.elapsed() < duration {
        source.fill(&mut entries, SHAPE.batch, SHAPE.bytes);
        let called = Instant::now();
        contender.append(0, &mut entries, None)?;
        nanos.push(called.elapsed().as_nanos() as f64);

        if source.last_index() >= compacted_at + STEP {
            compacted_at = source.last_index();
            compactions
                .send(compacted_at)
                .context("the compaction has failed")?;
        }
    }
    Ok(nanos)
}
