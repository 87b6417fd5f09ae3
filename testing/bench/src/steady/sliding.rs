//! Logs that are appended to at a fixed rate and compacted.
//!
//! Each busy group compacts a tenth of its log at a time, at its own moments. A sixteenth of the
//! groups is idle: each of these appends once, at another time, and never compacts.

use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use clap::{Args, value_parser};
use raft_rocks_bench::disk;
use raft_rocks_bench::harness::{idle, join};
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
    /// Size of an entry's data
    #[arg(long, value_name = "BYTES", default_value_t = 4 << 10, value_parser = value_parser!(u64).range(1..=4 * MIB))]
    entry_bytes: u64,
    /// Fill the entries with JSON instead of random bytes, and let the peers compress them
    #[arg(long)]
    text: bool,
    /// Size of an append, which has at least one entry
    #[arg(long, value_name = "KIB", default_value_t = 128, value_parser = value_parser!(u64).range(4..=4096))]
    append_kib: u64,
    /// Size of the first entries, whose appends count neither for the rate nor for the latencies
    #[arg(long, value_name = "MIB", default_value_t = 0, value_parser = value_parser!(u64).range(0..=MIB))]
    aged_mib: u64,
}

impl Paced {
    /// Runs a sliding load with synced appends, and adds their rate and latencies to its figures.
    pub fn run(&self, store: Store, dir: &Path) -> Result<Figures> {
        let load = Sliding {
            groups: self.groups,
            live_mib: self.live_mib,
            written_mib: self.written_mib,
            mib_per_second: self.mib_per_second,
            entry_bytes: self.entry_bytes,
            text: self.text,
            append_bytes: self.append_kib << 10,
        };
        let aging_appends = self.aged_mib * MIB / load.bytes_of(1);
        ensure!(
            aging_appends < load.appends(),
            "no append would count; raise --written-mib"
        );

        let contender = &*contenders::open(store, dir, load.setup())?;
        let Written {
            mut figures,
            mut appends,
        } = load.write(contender, dir)?;
        appends.drain(..aging_appends as usize);
        if let Some((first, last)) = appends.first().zip(appends.last()) {
            let mib = load.bytes_of(appends.len() as u64) as f64 / MIB as f64;
            let seconds = (last.end - first.start).as_secs_f64();
            figures.add("MiB per second", mib / seconds);
        }

        let latency = |append: &Range<Instant>| append.end - append.start;
        figures.add_latencies(appends.iter().map(latency).collect());
        Ok(figures)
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
    /// Fill the entries with JSON instead of random bytes, and let the peers compress them
    #[arg(long)]
    text: bool,
}

/// The results of a load.
struct Written {
    figures: Figures,
    /// The planned start and the end of each append, so that a stall also counts for the appends
    /// behind it.
    appends: Vec<Range<Instant>>,
}

/// The log of one group.
struct Log {
    source: Source,
    first_index: u64,
    /// The next compaction is due when the log reaches this index.
    compact_at: u64,
    /// The number of entries between two compactions.
    compaction_interval: u64,
}

impl Sliding {
    pub fn run(&self, store: Store, dir: &Path) -> Result<Figures> {
        let contender = contenders::open(store, dir, self.setup().unsynced())?;
        Ok(self.write(&*contender, dir)?.figures)
    }

    fn setup(&self) -> Setup {
        Setup {
            has_text: self.text,
            ..Setup::sliding(self.groups, self.live_mib * MIB)
        }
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

        let noise = if self.text {
            Noise::text(1)
        } else {
            Noise::new(1)
        };

        let written_before = disk::bytes_passed_to_write()?;
        let read_before = disk::bytes_read()?;
        let requests_before = disk::requests(dir);
        let cpu_before = cpu_time()?;
        let start = Instant::now();

        let mut peak = 0;
        let measure = || {
            peak = peak.max(disk::bytes_held(dir) + disk::bytes_used(dir));
            Ok(())
        };
        let (appends, live) = thread::scope(|scope| {
            let (keep_measuring, measuring_end) = mpsc::channel();
            let (keep_purging, purging_end) = mpsc::channel();
            let threads = [
                scope.spawn(|| repeat(DISK_USE_INTERVAL, measuring_end, measure)),
                scope.spawn(|| repeat(PURGE_INTERVAL, purging_end, || contender.purge())),
            ];

            let appended = self.append_all(contender, &noise);
            drop(keep_measuring);
            drop(keep_purging);
            threads.into_iter().try_for_each(join).and(appended)
        })?;

        let mut figures = Figures::default();
        let reserve = dir.join("reserve").metadata().map_or(0, |file| file.len());
        figures.add_mib("peak disk use", peak);
        figures.add(
            "peak disk use without the reserve / live",
            peak.saturating_sub(reserve) as f64 / live as f64,
        );
        figures.add_mib("peak memory", peak_resident()? << 10);

        let bytes = self.bytes_of(self.appends()) as f64;
        let written = disk::bytes_passed_to_write()? - written_before;
        figures.add("written per byte", written as f64 / bytes);
        let read = disk::bytes_read()? - read_before;
        figures.add("read per byte", read as f64 / bytes);
        figures.add_requests("requests per MiB", dir, requests_before, bytes / MIB as f64);
        figures.add("CPU time, s", (cpu_time()? - cpu_before).as_secs_f64());
        figures.add("time, s", start.elapsed().as_secs_f64());
        Ok(Written { figures, appends })
    }

    /// Returns an empty log for each group. The first `busy` groups keep `kept` entries each, and
    /// the others never compact.
    fn new_logs(&self, noise: &Noise, busy: u64, kept: u64) -> Vec<Log> {
        let mut random = fastrand::Rng::with_seed(1);

        let compaction_interval = kept.div_ceil(10);

        let new_log = |group| {
            let compact_at = if group < busy {
                kept + random.u64(1..=compaction_interval)
            } else {
                u64::MAX
            };

            Log {
                source: Source::new(noise.clone(), group),
                first_index: 1,
                compact_at,
                compaction_interval,
            }
        };
        (0..self.groups).map(new_log).collect()
    }

    /// Returns the times of the appends, and the most bytes that were live at once.
    fn append_all(
        &self,
        contender: &dyn Contender,
        noise: &Noise,
    ) -> Result<(Vec<Range<Instant>>, u64)> {
        let busy = self.groups - self.groups / 16;
        let count = self.entries_per_append();
        let kept = (self.live_mib * MIB / self.entry_bytes / busy).max(1);
        let mut logs = self.new_logs(noise, busy, kept);

        let mut idle_groups = busy..self.groups;
        let mut busy_groups = (0..busy).cycle();
        let idle_interval = self.appends() / (self.groups - busy).max(1);

        let mut entries = Vec::new();
        let mut times = Vec::new();
        let mut live = 0;
        let mut live_max = 0;
        let start = Instant::now();
        for number in 0..self.appends() {
            let group = if number.is_multiple_of(idle_interval)
                && let Some(group) = idle_groups.next()
            {
                group
            } else {
                busy_groups.next().unwrap_or(0)
            };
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
            if last >= log.compact_at {
                let first = last + 1 - kept;
                contender.set_applied(group, last)?;
                contender.compact(group, first)?;
                live -= first - log.first_index;
                log.first_index = first;
                log.compact_at += log.compaction_interval;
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
