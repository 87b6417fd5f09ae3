//! Synced appends while another thread reads the old entries of the log for a lagging follower.

use std::sync::Arc;
use std::thread;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use raft_rocks_bench::disk::Pace;
use raft_rocks_bench::harness::{Samples, join, take_turns};
use raft_rocks_bench::results::Spread;
use tempfile::TempDir;

use super::run::{Run, Scenario};
use crate::clients::{self, Client, Model, Shape};
use crate::contenders::{Contender, System};
use crate::logs::End;
use crate::settings::Settings;

const SHAPE: Shape = Shape::ready(1, 256, 1);
/// Entries per read, which the leader sends in one message.
const READ_ENTRIES: u64 = 1_000;

/// A system with its reopened log, and its samples.
struct Participant {
    system: System,
    contender: Arc<dyn Contender>,
    clients: [Client; 1],
    /// The number of reads in all turns, which determines the position of the next one.
    reads: u64,
    alone: Samples,
    with_reader: Samples,
    read_rates: Vec<f64>,
    _dir: TempDir,
}

/// Measures appends with and without the reader, and the reader's rate. The old entries are in no
/// entry cache; the page cache of the kernel stays warm for all contenders.
pub fn catch_up(run: &mut Run, scenario: &Scenario) -> Result<()> {
    let settings = &run.settings;
    let mut participants = Vec::new();
    for system in scenario.participants(&run.systems) {
        let dir = run.logs.copy(system, settings.log_entries, End::Closed)?;
        participants.push(Participant {
            system,
            contender: run.logs.open(system, dir.path())?,
            clients: [Client::new(0, &run.noise).after(settings.log_entries)],
            reads: 0,
            alone: Samples::default(),
            with_reader: Samples::default(),
            read_rates: Vec::new(),
            _dir: dir,
        });
    }

    let mut pace = Pace::new(&settings.dir, settings.pause, settings.recovery)?;
    let turn = |participant: &mut Participant| -> Result<()> {
        let result = participant.turn(settings, &mut pace);
        run.progress.inc(1);
        result.context(participant.system.name())
    };
    take_turns(&mut participants, settings.rounds, settings.seed, turn)?;
    run.note_wait(pace.waited());

    for participant in participants {
        let mut figures = participant.with_reader.figures();
        figures.extend([
            (
                "read entries per second",
                Spread::of(participant.read_rates),
            ),
            ("p50 alone, us", participant.alone.p50_us()),
            ("p99 alone, us", participant.alone.p99_us()),
        ]);
        run.results
            .add(scenario.name, participant.system.name(), figures);
    }
    Ok(())
}

impl Participant {
    /// Runs one burst of appends alone, and one while the reader runs.
    fn turn(&mut self, settings: &Settings, pace: &mut Pace) -> Result<()> {
        let contender = &*self.contender;
        let clients = &mut self.clients;
        let mut append = |samples: &mut Samples| -> Result<()> {
            let burst = clients::burst(contender, Model::Threads, clients, SHAPE, settings.burst)?;
            burst.add_to(samples, SHAPE);
            Ok(())
        };

        pace.wait()?;
        append(&mut self.alone)?;

        pace.wait()?;
        let reads = &mut self.reads;
        let rate = thread::scope(|scope| -> Result<f64> {
            let reader = scope.spawn(move || read(contender, reads, settings));
            append(&mut self.with_reader)?;
            join(reader)
        })?;
        self.read_rates.push(rate);
        Ok(())
    }
}

/// Reads the old entries for one turn, from the start again after the last one. Returns the entries
/// per second.
fn read(contender: &dyn Contender, reads: &mut u64, settings: &Settings) -> Result<f64> {
    let reads_before = *reads;
    let start = Instant::now();
    while *reads == reads_before || start.elapsed() < settings.burst {
        let low = 1 + (*reads % (settings.log_entries / READ_ENTRIES)) * READ_ENTRIES;
        let entries = contender.fetch(0, low, low + READ_ENTRIES, None)?;
        ensure!(entries.len() as u64 == READ_ENTRIES, "a read lacks entries");
        *reads += 1;
    }
    Ok(((*reads - reads_before) * READ_ENTRIES) as f64 / start.elapsed().as_secs_f64())
}
