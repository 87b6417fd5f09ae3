//! Logs that are appended to at a fixed rate and compacted.
//!
//! Each busy group compacts a tenth of its log at a time, at its own moments. A sixteenth of the groups is idle: each
//! of these appends once, at another time, and never compacts.

use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use clap::{Args, value_parser};
use raft_rocks_bench::disk;
use raft_rocks_bench::harness::idle;
use raft_rocks_bench::machine::cpu_time;
use serde::{Deserialize, Serialize};

use super::figures::Figures;
use crate::child::peak_resident;
use crate::contenders::{self, Contender, Setup, Store};
use crate::entries::{Noise, Source};

const MIB: u64 = 1 << 20;
const DISK_USE_INTERVAL: Duration = Duration::from_millis(50);
const PURGE_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Args, Serialize, Deserialize)]
pub struct Paced {
    /// Number of groups
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u64).range(1..=MIB))]
    groups: u64,
    /// Size of the entries that all logs keep
    #[arg(long, value_name = "MIB", default_value_t = 200, value_parser = value_parser!(u64).range(1..=MIB))]
    live_mib: u64,
    /// Size of all appended entries [default: three times --live-mib]
    #[arg(long, value_name = "MIB", value_parser = value_parser!(u64).range(1..=MIB))]
    written_mib: Option<u64>,
    /// Rate of the appends; 0 is unlimited
    #[arg(long, value_name = "MIB", default_value_t = 25, value_parser = value_parser!(u64).range(0..=MIB))]
    mib_per_second: u64,
    /// Size of an append, which has entries of 4 KiB
    #[arg(long, value_name = "KIB", default_value_t = 128, value_parser = value_parser!(u64).range(4..=4096))]
    append_kib: u64,
    /// Size of the first entries, whose appends count neither for the rate nor for the latencies
    #[arg(long, value_name = "MIB", default_value_t = 0, value_parser = value_parser!(u64).range(0..=MIB))]
    aged_mib: u64,
    /// Write a snapshot of this size after a sixth of the run, and report the percentiles of the appends beside it
    #[arg(long, value_name = "MIB", value_parser = value_parser!(u64).range(1..=MIB))]
    snapshot_mib: Option<u64>,
}

impl Paced {
    pub fn run(&self, store: Store, dir: &Path) -> Result<Figures> {
        let load = Sliding {
            groups: self.groups,
            live_mib: self.live_mib,
            written_mib: self.written_mib,
            mib_per_second: self.mib_per_second,
            entry_bytes: 4 << 10,
            append_bytes: self.append_kib << 10,
            uneven: false,
        };
        let aging_appends = self.aged_mib * MIB / load.bytes_of(1);
        ensure!(
            aging_appends < load.appends(),
            "no append would count; raise --written-mib"
        );

        let contender = &*contenders::open(store, dir, load.setup(true))?;
        let write_snapshot = |mib: u64| {
            idle(load.time_of(load.appends() / 6).unwrap_or_default());
            let (noise, start) = (Noise::new(2), Instant::now());
            contender.write_snapshot(
                &mut noise
                    .bytes()
                    .chunks(MIB as usize)
                    .cycle()
                    .take(mib as usize),
            )?;
            Ok(start..Instant::now())
        };
        let (mut written, snapshot) = thread::scope(|scope| -> Result<_> {
            let snapshot = self
                .snapshot_mib
                .map(|mib| scope.spawn(move || write_snapshot(mib)));
            Ok((load.write(contender, dir)?, snapshot.map(join).transpose()?))
        })?;

        written.appends.drain(..aging_appends as usize);
        if let Some((first, last)) = written.appends.first().zip(written.appends.last()) {
            let mib = load.bytes_of(written.appends.len() as u64) as f64 / MIB as f64;
            let seconds = (last.end - first.start).as_secs_f64();
            written.figures.add("MiB per second", mib / seconds);
        }

        if let Some(snapshot) = snapshot {
            // The snapshot is deleted at its end, and its space may return later.
            let later = written
                .appends
                .iter()
                .filter(|append| append.start >= snapshot.end);
            if let Some(longest) = later.map(|append| append.end - append.start).max() {
                written.figures.add(
                    "maximum after the snapshot, ms",
                    longest.as_secs_f64() * 1e3,
                );
            }
            written
                .appends
                .retain(|append| snapshot.contains(&append.start));
            written
                .figures
                .add("snapshot, s", (snapshot.end - snapshot.start).as_secs_f64());
        }
        let latencies = written
            .appends
            .iter()
            .map(|append| append.end - append.start);
        written.figures.add_latencies(latencies.collect());
        Ok(written.figures)
    }
}

#[derive(Args, Serialize, Deserialize)]
pub struct Sliding {
    /// Number of groups
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = value_parser!(u64).range(1..=MIB))]
    groups: u64,
    /// Size of the entries that all logs keep
    #[arg(long, value_name = "MIB", default_value_t = 1024, value_parser = value_parser!(u64).range(1..=MIB))]
    live_mib: u64,
    /// Size of all appended entries [default: three times --live-mib]
    #[arg(long, value_name = "MIB", value_parser = value_parser!(u64).range(1..=MIB))]
    written_mib: Option<u64>,
    /// Highest rate of the appends, which are not synced
    #[arg(long, value_name = "MIB", default_value_t = 100, value_parser = value_parser!(u64).range(1..=MIB))]
    mib_per_second: u64,
    /// Size of an entry's data
    #[arg(long, value_name = "BYTES", default_value_t = 1024, value_parser = value_parser!(u64).range(1..=4 * MIB))]
    entry_bytes: u64,
    /// Size of an append, which has at least one entry
    #[arg(long, value_name = "BYTES", default_value_t = 16 << 10, value_parser = value_parser!(u64).range(1..=4 * MIB))]
    append_bytes: u64,
    /// Let a tenth of the groups compact ten times less often
    #[arg(long)]
    uneven: bool,
}

/// The results of a load.
struct Written {
    figures: Figures,
    /// The planned start and the end of each append, so that a stall also counts for the appends behind it.
    appends: Vec<Range<Instant>>,
}

/// The log of one group.
struct Log {
    source: Source,
    first: u64,
    /// The last index at which the next compaction is due.
    due: u64,
    /// The entries between two compactions.
    step: u64,
}

impl Sliding {
    pub fn run(&self, store: Store, dir: &Path) -> Result<Figures> {
        let contender = contenders::open(store, dir, self.setup(false))?;
        Ok(self.write(&*contender, dir)?.figures)
    }

    fn setup(&self, synced: bool) -> Setup {
        Setup::sliding(self.groups, synced, self.live_mib * MIB)
    }

    fn entries_per_append(&self) -> u64 {
        self.append_bytes.div_ceil(self.entry_bytes)
    }

    fn bytes_of(&self, appends: u64) -> u64 {
        appends * self.entries_per_append() * self.entry_bytes
    }

    fn appends(&self) -> u64 {
        self.written_mib.unwrap_or(3 * self.live_mib) * MIB / self.bytes_of(1)
    }

    /// Returns the planned duration of this many appends, or `None` if the rate is unlimited.
    fn time_of(&self, appends: u64) -> Option<Duration> {
        if self.mib_per_second == 0 {
            return None;
        }

        let seconds = self.bytes_of(appends) as f64 / (self.mib_per_second * MIB) as f64;
        Some(Duration::from_secs_f64(seconds))
    }

    /// Runs the load, while other threads measure the disk use and let the contender purge.
    fn write(&self, contender: &dyn Contender, dir: &Path) -> Result<Written> {
        ensure!(
            self.appends() >= self.groups,
            "some groups would never append; raise --live-mib"
        );
        let (written, read) = (disk::bytes_passed_to_write()?, disk::bytes_read()?);
        let requests = disk::requests(dir);
        let (cpu, start, mut peak) = (cpu_time()?, Instant::now(), 0);
        let measure = || {
            peak = peak.max(disk::bytes_held(dir) + disk::bytes_used(dir));
            Ok(())
        };
        let (appends, live) = thread::scope(|scope| {
            let ((measuring, measured), (purging, purged)) = (mpsc::channel(), mpsc::channel());
            let threads = [
                scope.spawn(|| repeat(DISK_USE_INTERVAL, measured, measure)),
                scope.spawn(|| repeat(PURGE_INTERVAL, purged, || contender.purge())),
            ];
            let appended = self.append_all(contender);
            drop((measuring, purging));
            threads.into_iter().try_for_each(join).and(appended)
        })?;
        let (mut figures, bytes) = (Figures::default(), self.bytes_of(self.appends()) as f64);
        let reserve = dir.join("reserve").metadata().map_or(0, |file| file.len());
        figures.add_mib("peak disk use", peak);
        figures.add(
            "peak disk use without the reserve / live",
            peak.saturating_sub(reserve) as f64 / live as f64,
        );
        figures.add_mib("peak memory", peak_resident()? << 10);
        figures.add(
            "written per byte",
            (disk::bytes_passed_to_write()? - written) as f64 / bytes,
        );
        figures.add("read per byte", (disk::bytes_read()? - read) as f64 / bytes);
        figures.add_requests("requests per MiB", dir, requests, bytes / MIB as f64);
        figures.add("CPU time, s", (cpu_time()? - cpu).as_secs_f64());
        figures.add("time, s", start.elapsed().as_secs_f64());
        Ok(Written { figures, appends })
    }

    /// Returns the times of the appends, and the most bytes that were live at once.
    fn append_all(&self, contender: &dyn Contender) -> Result<(Vec<Range<Instant>>, u64)> {
        let (busy, count) = (self.groups - self.groups / 16, self.entries_per_append());
        let kept = (self.live_mib * MIB / self.entry_bytes / busy).max(1);
        let (noise, mut random) = (Noise::new(1), fastrand::Rng::with_seed(1));
        let new_log = |group| {
            let step = kept.div_ceil(10)
                * if self.uneven && group % 10 == 0 {
                    10
                } else {
                    1
                };
            Log {
                source: Source::new(noise.clone(), group),
                first: 1,
                due: if group < busy {
                    kept + random.u64(1..=step)
                } else {
                    u64::MAX
                },
                step,
            }
        };
        let mut logs: Vec<_> = (0..self.groups).map(new_log).collect();
        let (mut idle_groups, mut busy_groups) = (busy..self.groups, (0..busy).cycle());
        let idle_interval = self.appends() / (self.groups - busy).max(1);
        let (mut entries, mut times, mut live, mut live_max) = (Vec::new(), Vec::new(), 0, 0);
        let start = Instant::now();
        for number in 0..self.appends() {
            let idle_group = number
                .is_multiple_of(idle_interval)
                .then(|| idle_groups.next());
            let group = idle_group
                .flatten()
                .or_else(|| busy_groups.next())
                .unwrap_or(0);
            let log = logs
                .get_mut(group as usize)
                .ok_or_else(|| anyhow!("unknown group"))?;
            let hard_state = log.source.hard_state();
            log.source
                .fill(&mut entries, count as usize, self.entry_bytes as usize);
            let planned = match self.time_of(number) {
                Some(time) => start + time,
                None => Instant::now(),
            };
            idle(planned.saturating_duration_since(Instant::now()));
            contender.append(group, &mut entries, Some(&hard_state))?;
            times.push(planned..Instant::now());
            live += count;
            live_max = live_max.max(live);
            let last = log.source.last_index();
            if last >= log.due {
                let first = last + 1 - kept;
                contender.set_applied(group, last)?;
                contender.compact(group, first)?;
                live -= first - log.first;
                (log.first, log.due) = (first, log.due + log.step);
            }
        }
        Ok((times, live_max * self.entry_bytes))
    }
}

/// Calls `work` after each interval, and once more when the sender of `end` is dropped.
fn repeat(
    interval: Duration,
    end: Receiver<()>,
    mut work: impl FnMut() -> Result<()>,
) -> Result<()> {
    while end.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
        work()?;
    }
    work()
}

fn join<T>(thread: ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread
        .join()
        .unwrap_or_else(|_| Err(anyhow!("a thread panicked")))
}
