//! Synced appends to many groups, of which a few get most entries.

use std::collections::BTreeMap;
use std::iter::repeat_n;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use raft_rocks_bench::disk::Pace;
use raft_rocks_bench::harness::{Samples, idle, take_turns, timed};
use raft_rocks_bench::machine::cpu_time;
use raft_rocks_bench::results::Spread;

use super::append::{self, Instance};
use super::run::{Run, Scenario};
use crate::child::ENTRY_BYTES;
use crate::clients::{Shape, submit_round};
use crate::contenders::System;

/// Entries per round. Those of one group form one append, as in a Ready.
const ROUND_ENTRIES: usize = 128;
/// Entries that remain after a compaction.
const KEPT: u64 = 32;

/// A system with its own store, and its samples.
struct Participant {
    system: System,
    instance: Instance,
    random: fastrand::Rng,
    samples: Samples,
    appends: usize,
    cpu: Duration,
}

/// Measures the same rounds of appends in each system; an append has the latency of its round.
/// The CPU time is that of the whole process, with compactions and the last flush.
pub fn skewed(run: &mut Run, scenario: &Scenario) -> Result<()> {
    let settings = &run.settings;
    let mut participants = Vec::new();
    for system in scenario.participants(&run.systems) {
        let store = system.store();
        participants.push(Participant {
            system,
            instance: append::open(run, store, &settings.dir, settings.skewed_groups)?,
            random: fastrand::Rng::with_seed(settings.seed),
            samples: Samples::default(),
            appends: 0,
            cpu: Duration::ZERO,
        });
    }

    let pause = settings.pause;
    // The background work of the warm-up must not count for the first turn.
    settled_cpu_time(pause)?;
    // The pause is part of each turn, so that background work counts for the system that caused it.
    let mut pace = Pace::new(&settings.dir, Duration::ZERO, settings.recovery)?;
    let turn = |participant: &mut Participant| -> Result<()> {
        pace.wait()?;
        let start = cpu_time()?;
        let result = participant.turn(settings.skewed_rounds);
        result.context(participant.system.name())?;
        participant.cpu += settled_cpu_time(pause)? - start;
        run.progress.inc(1);
        Ok(())
    };
    take_turns(&mut participants, settings.rounds, settings.seed, turn)?;
    run.note_wait(pace.waited());

    for participant in participants {
        let start = cpu_time()?;
        participant.instance.contender.close()?;
        let cpu = participant.cpu + (cpu_time()? - start);

        let micros = cpu.as_secs_f64() * 1e6 / participant.appends as f64;
        let per_append = Spread::pooled(micros, run.settings.rounds as usize);
        let mut figures = participant.samples.figures();
        figures.push(("CPU time per append, us", per_append));
        run.results
            .add(scenario.name, participant.system.name(), figures);
    }
    Ok(())
}

impl Participant {
    fn turn(&mut self, rounds: usize) -> Result<()> {
        let contender = &*self.instance.contender;
        let clients = &mut self.instance.clients;
        let mut nanos = Vec::new();
        let start = Instant::now();

        for _ in 0..rounds {
            let counts = draw_entry_counts(&mut self.random, clients.len());
            let mut appends = Vec::with_capacity(counts.len());
            for (&group, &count) in &counts {
                let client = clients.get_mut(group).context("unknown client")?;
                appends.push(client.next(Shape::ready(count, ENTRY_BYTES, 1)));
            }

            let ((), latency) = timed(|| submit_round(contender, self.system, appends))?;
            nanos.extend(repeat_n(latency.as_nanos() as f64, counts.len()));

            for &group in counts.keys() {
                let client = clients.get_mut(group).context("unknown client")?;
                client.compact_to(contender, KEPT)?;
            }
        }

        let per_s = (rounds * ROUND_ENTRIES) as f64 / start.elapsed().as_secs_f64();
        self.appends += nanos.len();
        self.samples.add(nanos, Some(per_s));
        contender.purge()
    }
}

/// Returns the entries of a round by group. The share of the `n`th group falls with about `1 / n`.
fn draw_entry_counts(random: &mut fastrand::Rng, groups: usize) -> BTreeMap<usize, usize> {
    let mut counts: BTreeMap<usize, usize> = BTreeMap::new();
    for _ in 0..ROUND_ENTRIES {
        let rank = (groups as f64 + 1.0).powf(random.f64()) as usize;
        *counts.entry(rank.clamp(1, groups) - 1).or_default() += 1;
    }
    counts
}

/// Waits until the process has been almost idle for `quiet`, and returns its CPU time.
fn settled_cpu_time(quiet: Duration) -> Result<Duration> {
    const NOISE: Duration = Duration::from_millis(5);
    loop {
        let before = cpu_time()?;
        idle(quiet);
        let after = cpu_time()?;
        if after - before < NOISE {
            return Ok(after);
        }
    }
}
