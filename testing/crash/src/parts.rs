//! The fault tests and their scale.

/// A fault test, or all tests of a module.
pub struct Part {
    /// Name in output and for `--part`.
    pub name: &'static str,
    /// The path of the test in `tests/faults`, or of a module with a trailing `::`.
    pub test: &'static str,
    /// The variables that scale the test.
    pub environment: Vec<(&'static str, String)>,
}

/// Number of power cuts from which every I/O point is tested.
const ALL_POINTS_FROM: u64 = 1_000;
/// Cases of corruption per power cut: a case takes a fiftieth of the time. A quarter of the cases
/// changes nothing and does not count.
const CASES_PER_CUT: u64 = 8;
/// Power cuts per full disk: a full disk takes longer and varies less.
const CUTS_PER_FULL_DISK: u64 = 100;
/// Small enough to switch and recycle logs all the time.
const TINY_MEMTABLE: &str = "65536";

/// Returns all parts at the scale of this number of power cuts.
pub fn all(rounds: u64) -> Vec<Part> {
    let cut = |name, test, rounds: u64, memtable: Option<&str>| {
        let mut environment = vec![
            ("RAFT_ROCKS_CUT_ROUNDS", rounds.to_string()),
            ("RAFT_ROCKS_CUT_KEEP", "1".to_owned()),
        ];
        if let Some(bytes) = memtable {
            environment.push(("RAFT_ROCKS_CUT_MEMTABLE", bytes.to_owned()));
        }
        Part {
            name,
            test,
            environment,
        }
    };
    let share = rounds.div_ceil(5);
    let points = if rounds < ALL_POINTS_FROM {
        rounds.to_string()
    } else {
        "all".to_owned()
    };
    vec![
        cut(
            "power cuts",
            "power_cut::synced_writes_survive",
            share,
            None,
        ),
        cut(
            "power cuts, recycled WALs",
            "power_cut::synced_writes_survive_in_recycled_logs",
            share,
            Some(TINY_MEMTABLE),
        ),
        cut(
            "power cuts, submitted",
            "power_cut::submitted_writes_survive",
            share,
            None,
        ),
        cut(
            "power cuts, submitted, recycled WALs",
            "power_cut::submitted_writes_survive_in_recycled_logs",
            share,
            Some(TINY_MEMTABLE),
        ),
        cut(
            "power cuts, default options",
            "power_cut::submitted_writes_survive_in_recycled_logs",
            share,
            Some("0"),
        ),
        cut(
            "control without syncs",
            "power_cut::unsynced_writes_are_lost",
            rounds / 10,
            None,
        ),
        Part {
            name: "corrupt files and torn writes",
            test: "corruption::corruption_is_refused_or_harmless",
            environment: vec![(
                "RAFT_ROCKS_CORRUPTION_CASES",
                (rounds * CASES_PER_CUT).to_string(),
            )],
        },
        Part {
            name: "I/O points",
            test: "io_faults::",
            environment: vec![("RAFT_ROCKS_IO_POINTS", points)],
        },
        Part {
            name: "full disk",
            test: "disk_full::",
            environment: vec![(
                "RAFT_ROCKS_FULL_ROUNDS",
                (rounds / CUTS_PER_FULL_DISK).clamp(2, 10).to_string(),
            )],
        },
    ]
}
