//! The fault tests and their scale.

/// Number of power cuts from which every I/O point is tested.
const ALL_POINTS_FROM: u64 = 1_000;
/// Cases of corruption per power cut: a case takes a fiftieth of the time. A quarter of the cases
/// changes nothing and does not count.
const CASES_PER_CUT: u64 = 8;
/// Power cuts per full disk: a full disk takes longer and varies less.
const CUTS_PER_FULL_DISK: u64 = 100;
/// Power cuts per run of the nodes on small disks, which takes minutes.
const CUTS_PER_FULL_CLUSTER: u64 = 500;
/// The most seeds of random work on small disks, which the default scale reaches.
const SPACE_SEEDS_MAX: u64 = 200;
/// The variable with the memtable size for power cuts.
const MEMTABLE: &str = "RAFT_ROCKS_CUT_MEMTABLE";
/// Small enough to switch and recycle WALs all the time.
const TINY_MEMTABLE_BYTES: u64 = 64 << 10;
/// The size with which the tests of power cuts keep the default options.
const DEFAULT_MEMTABLE: u64 = 0;

/// A program of tests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Program {
    Faults,
    NodeFaults,
    Engine,
}

impl Program {
    /// Returns the arguments of `cargo test` that select the program. The features are those of
    /// `make test`, so that cargo reuses its build.
    pub fn selection(self) -> [&'static str; 2] {
        match self {
            Program::Faults => ["--features=tools,metrics", "--test=faults"],
            Program::NodeFaults => ["--features=tools,metrics", "--test=node_faults"],
            Program::Engine => ["--features=tools,metrics", "--test=engine"],
        }
    }
}

/// One run of a program of tests.
pub struct Part {
    /// Name in output and for `--part`.
    pub name: &'static str,
    pub program: Program,
    /// The arguments of the test harness that select the tests.
    pub arguments: Vec<&'static str>,
    /// The variables that scale the tests.
    pub environment: Vec<(&'static str, String)>,
}

impl Part {
    pub fn new(name: &'static str, program: Program, arguments: &[&'static str]) -> Part {
        Part {
            name,
            program,
            arguments: arguments.to_vec(),
            environment: Vec::new(),
        }
    }

    fn with(mut self, variable: &'static str, value: impl ToString) -> Part {
        self.environment.push((variable, value.to_string()));
        self
    }
}

/// Returns all parts at the scale of this number of power cuts.
pub fn all(rounds: u64) -> Vec<Part> {
    let mut parts = power_cuts(rounds);
    parts.extend(volatile_cache(rounds));
    parts.extend(other_faults(rounds));
    parts
}

fn power_cuts(rounds: u64) -> Vec<Part> {
    let cuts = |name, test, count: u64| {
        Part::new(name, Program::Faults, &["--exact", test])
            .with("RAFT_ROCKS_CUT_ROUNDS", count)
            .with("RAFT_ROCKS_CUT_KEEP", 1)
    };

    // `make powercuts` selects the five parts that share the rounds by the start of their names.
    let share = rounds.div_ceil(5);
    let mut parts = vec![
        cuts("power cuts", "power_cut::synced_writes_survive", share),
        cuts(
            "power cuts, recycled WALs",
            "power_cut::synced_writes_survive_in_recycled_logs",
            share,
        )
        .with(MEMTABLE, TINY_MEMTABLE_BYTES),
        cuts(
            "power cuts, submitted",
            "power_cut::submitted_writes_survive",
            share,
        ),
        cuts(
            "power cuts, submitted, recycled WALs",
            "power_cut::submitted_writes_survive_in_recycled_logs",
            share,
        )
        .with(MEMTABLE, TINY_MEMTABLE_BYTES),
        cuts(
            "power cuts, default options",
            "power_cut::submitted_writes_survive_in_recycled_logs",
            share,
        )
        .with(MEMTABLE, DEFAULT_MEMTABLE),
    ];

    let variant_rounds = rounds.div_ceil(4);
    let control_rounds = rounds / 10;
    parts.extend([
        cuts(
            "WALs on a second disk",
            "power_cut::submitted_writes_survive_with_logs_on_another_disk",
            variant_rounds,
        ),
        cuts(
            "control without syncs",
            "power_cut::unsynced_writes_are_lost",
            control_rounds,
        ),
        cuts(
            "borrowed database",
            "power_cut::submitted_writes_survive_in_a_borrowed_database",
            variant_rounds,
        ),
        cuts(
            "control in a borrowed database",
            "power_cut::unsynced_writes_are_lost_in_a_borrowed_database",
            control_rounds,
        ),
    ]);
    parts
}

/// Returns the parts that divide `images` between ext4 and xfs, those that add a quarter as many
/// for a borrowed database, and their controls. `make cachecuts` selects them by the start of their
/// names.
fn volatile_cache(images: u64) -> Vec<Part> {
    const SYNCED: &str = "power_cut::volatile_cache::synced_writes_survive_loss_of_cache";
    const CONTROL: &str = "power_cut::volatile_cache::unsynced_writes_are_lost_with_cache";
    const BORROWED: &str =
        "power_cut::volatile_cache::synced_writes_survive_loss_of_cache_in_a_borrowed_database";
    const BORROWED_CONTROL: &str =
        "power_cut::volatile_cache::unsynced_writes_are_lost_with_cache_in_a_borrowed_database";
    let cuts = |name, test, system: &str, count: u64| {
        Part::new(name, Program::Faults, &["--exact", test])
            .with("RAFT_ROCKS_CUT_FS", system)
            .with("RAFT_ROCKS_CUT_IMAGES", count)
            .with("RAFT_ROCKS_CUT_KEEP", 1)
    };

    // The default options get few images, because their large WALs are slow to record and recover.
    let few = images.div_ceil(20);
    let many = images.div_ceil(2) - few;
    let borrowed = images.div_ceil(8);
    vec![
        cuts("volatile cache, ext4", SYNCED, "ext4", many),
        cuts("volatile cache, xfs", SYNCED, "xfs", many),
        cuts("volatile cache, ext4, default options", SYNCED, "ext4", few)
            .with(MEMTABLE, DEFAULT_MEMTABLE),
        cuts("volatile cache, xfs, default options", SYNCED, "xfs", few)
            .with(MEMTABLE, DEFAULT_MEMTABLE),
        cuts("volatile cache, ext4, control", CONTROL, "ext4", few),
        cuts("volatile cache, xfs, control", CONTROL, "xfs", few),
        cuts("volatile cache, ext4, borrowed", BORROWED, "ext4", borrowed),
        cuts("volatile cache, xfs, borrowed", BORROWED, "xfs", borrowed),
        cuts(
            "volatile cache, borrowed, control",
            BORROWED_CONTROL,
            "ext4",
            few,
        ),
    ]
}

fn other_faults(rounds: u64) -> Vec<Part> {
    // Tests that report their progress take turns, because a part has one progress bar.
    const IN_TURN: &str = "--test-threads=1";
    // The thorough variant of a test includes the cases of the brief one.
    const SKIP_BRIEF: &str = "--skip=::brief";
    let faults = |name, arguments: &[_]| Part::new(name, Program::Faults, arguments);
    let engine = |name, arguments: &[_]| Part::new(name, Program::Engine, arguments);

    let kills = 2 * rounds;
    let full_disks = (rounds / CUTS_PER_FULL_DISK).clamp(2, 10);
    let space_seeds = (rounds * 5 / 4).min(SPACE_SEEDS_MAX);
    let io_points = if rounds < ALL_POINTS_FROM {
        rounds.to_string()
    } else {
        "all".to_owned()
    };
    let crash_states = [
        SKIP_BRIEF,
        "scenarios::",
        "sync_marker::",
        "wal_recycling::",
    ];

    vec![
        faults("kills", &["crash::", "crash_groups::"]).with("RAFT_ROCKS_CRASH_ROUNDS", kills),
        engine("kills of shards", &["shard_kills::"]).with("RAFT_ROCKS_CRASH_ROUNDS", rounds),
        faults(
            "corrupt files and torn writes",
            &["--exact", "corruption::corruption_is_refused_or_harmless"],
        )
        .with("RAFT_ROCKS_CORRUPTION_CASES", rounds * CASES_PER_CUT),
        faults("I/O points", &[IN_TURN, "io_faults::"]).with("RAFT_ROCKS_IO_POINTS", io_points),
        faults("full disk", &[IN_TURN, SKIP_BRIEF, "disk_full::"])
            .with("RAFT_ROCKS_FULL_ROUNDS", full_disks),
        faults("small disks", &[SKIP_BRIEF, "disk_space::"])
            .with("RAFT_ROCKS_SPACE_SEEDS", space_seeds),
        Part::new("nodes on small disks", Program::NodeFaults, &[SKIP_BRIEF]).with(
            "RAFT_ROCKS_FULL_ROUNDS",
            rounds.div_ceil(CUTS_PER_FULL_CLUSTER),
        ),
        engine("crashes within a write", &crash_states)
            .with("RAFT_ROCKS_CRASH_STATES", 2 * rounds)
            .with("RAFT_ROCKS_ALL_CASES", true),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_scale_every_part() {
        for (short, long) in all(20).iter().zip(all(1_000)) {
            assert_ne!(short.environment, long.environment, "{}", short.name);
        }
    }
}
