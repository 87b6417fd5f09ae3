//! The extent of the measurements.

use std::path::PathBuf;
use std::time::Duration;

use crate::args::CompareArgs;

/// The settings of a run, derived from the arguments.
#[derive(Clone, Debug)]
pub struct Settings {
    /// A directory on the measured disk.
    pub dir: PathBuf,
    /// A directory in RAM.
    pub ram_dir: PathBuf,
    /// A directory on a network volume.
    pub volume_dir: Option<PathBuf>,
    /// Seed of all random choices.
    pub seed: u64,
    /// `full`, `quick` or `smoke`.
    pub scale: &'static str,
    /// Turns per contender in append and read scenarios.
    pub rounds: u32,
    /// Turns per contender in scenarios with long logs, where a turn takes seconds.
    pub long_rounds: u32,
    /// Duration of a turn.
    pub burst: Duration,
    /// Idle time of the disk between two turns.
    pub pause: Duration,
    /// Total time that a run may wait for a throttled disk.
    pub recovery: Duration,
    /// Memory to touch before each turn in RAM; more than a turn needs.
    pub touched_bytes: u64,
    /// Length of the logs to read and to open, and of the lag of a follower.
    pub log_entries: u64,
    /// The pause before each run of a steady load.
    pub steady_pause: Duration,
    /// Groups of the appends with a skewed load.
    pub skewed_groups: u64,
    /// Rounds per turn of the skewed load.
    pub skewed_rounds: usize,
    /// The work of a client before each append.
    pub work: Duration,
    /// Runs per contender under each steady load.
    pub steady_rounds: u32,
    /// Size of reused and preallocated files.
    pub file_bytes: u64,
}

impl Settings {
    /// Derives the settings from the arguments.
    pub fn new(args: &CompareArgs) -> Self {
        let mut settings = if args.smoke {
            Settings::smoke(args)
        } else if args.quick {
            Settings::quick(args)
        } else {
            Settings::full(args)
        };

        if let Some(rounds) = args.rounds {
            settings.rounds = rounds;
            settings.long_rounds = settings.long_rounds.min(rounds);
            settings.steady_rounds = settings.steady_rounds.min(rounds);
        }
        settings
    }

    fn full(args: &CompareArgs) -> Self {
        Settings {
            dir: args.dir.clone(),
            ram_dir: args.ram_dir.clone(),
            volume_dir: args.volume_dir.clone(),
            seed: args.seed,
            scale: "full",
            rounds: 20,
            long_rounds: 5,
            burst: Duration::from_millis(100),
            pause: Duration::from_millis(200),
            recovery: Duration::from_secs(120),
            touched_bytes: 256 << 20,
            log_entries: 1_000_000,
            steady_pause: Duration::from_secs(2),
            skewed_groups: 1_024,
            skewed_rounds: 200,
            work: Duration::from_micros(args.work_us),
            steady_rounds: 5,
            file_bytes: 64 << 20,
        }
    }

    fn quick(args: &CompareArgs) -> Self {
        Settings {
            scale: "quick",
            rounds: 5,
            long_rounds: 3,
            burst: Duration::from_millis(60),
            pause: Duration::from_millis(60),
            recovery: Duration::from_secs(15),
            touched_bytes: 128 << 20,
            skewed_rounds: 100,
            steady_rounds: 3,
            ..Settings::full(args)
        }
    }

    fn smoke(args: &CompareArgs) -> Self {
        Settings {
            scale: "smoke",
            rounds: 2,
            long_rounds: 1,
            burst: Duration::from_millis(5),
            pause: Duration::from_millis(1),
            recovery: Duration::ZERO,
            touched_bytes: 1 << 20,
            log_entries: 4_000,
            steady_pause: Duration::ZERO,
            skewed_groups: 16,
            skewed_rounds: 3,
            steady_rounds: 1,
            file_bytes: 1 << 20,
            ..Settings::full(args)
        }
    }
}
