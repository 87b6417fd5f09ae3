//! The figures of the comparison that the documents show.

use crate::contenders::System::{
    self, RaftEngine, RaftEngineBatch, RaftEngineWriter, RaftRocks, RaftRocksBatch, RaftRocksPlain,
    RaftRocksQuick, RocksdbTuned, RocksdbUntuned, RocksdbUntunedBatch,
};

/// The ways to use each peer. The best one counts.
pub const PEERS: [(&str, &[System]); 3] = [
    (
        "raft-engine 0.4.2",
        &[RaftEngine, RaftEngineWriter, RaftEngineBatch],
    ),
    ("tuned RocksDB", &[RocksdbTuned]),
    ("default RocksDB", &[RocksdbUntuned, RocksdbUntunedBatch]),
];

/// A row of a table. Only costs are plotted, so that less is always better in the plot.
pub struct Row {
    pub label: &'static str,
    pub unit: &'static str,
    pub scenario: &'static str,
    pub figure: &'static str,
    pub ours: System,
    pub is_plotted: bool,
}

/// Returns a row that appears in its table and in the plot.
const fn plotted(
    label: &'static str,
    unit: &'static str,
    scenario: &'static str,
    figure: &'static str,
) -> Row {
    Row {
        label,
        unit,
        scenario,
        figure,
        ours: RaftRocks,
        is_plotted: true,
    }
}

/// Returns a row that appears only in its table.
const fn listed(
    label: &'static str,
    unit: &'static str,
    scenario: &'static str,
    figure: &'static str,
) -> Row {
    Row {
        is_plotted: false,
        ..plotted(label, unit, scenario, figure)
    }
}

impl Row {
    /// Returns the row for another way to use raft-rocks.
    const fn of(self, ours: System) -> Row {
        Row { ours, ..self }
    }
}

/// The name, the workload and the rows of each table. No row has the time of a call to compact,
/// because the stores do that work later.
#[rustfmt::skip]
pub const TABLES: &[(&str, &str, &[Row])] = &[
    ("appends", "Local disk: Readies with entries of 256 B, median latency", &[
        plotted("1 group, 1 entry", "us", "append_sync_1x256_g1", "p50, us"),
        listed("the same if raft-rocks recycles no WALs", "us", "append_sync_1x256_g1", "p50, us").of(RaftRocksPlain),
        listed("the same without a commit index", "us", "entries_sync_1x256_g1", "p50, us"),
        listed("the same in a new store", "ms", "steady_first_writes", "p50, ms"),
        listed("the same while a follower catches up", "us", "catch_up", "p50, us"),
        listed("the same on a RAM disk", "us", "append_cpu_1x256", "p50, us"),
        plotted("1 group, 64 entries", "us", "append_sync_64x256_g1", "p50, us"),
        listed("the same on a RAM disk", "us", "append_cpu_64x256", "p50, us"),
        listed("8 groups, 1 entry each", "us", "append_sync_1x256_g8", "p50, us").of(RaftRocksBatch),
        plotted("32 groups, 1 entry each", "us", "append_sync_1x256_g32", "p50, us").of(RaftRocksBatch),
        plotted("128 groups, 1 entry each", "us", "append_sync_1x256_g128", "p50, us").of(RaftRocksBatch),
        listed("the same without a commit index", "us", "entries_sync_1x256_g128", "p50, us").of(RaftRocksBatch),
        listed("128 entries for 1,024 groups with skewed load", "us", "append_skewed_g1024", "p50, us").of(RaftRocksBatch),
    ]),
    ("paced", "Local disk: Readies of 128 KiB at 25 MiB/s", &[
        listed("median latency, 1 group", "ms", "steady_paced_g1", "p50, ms"),
        plotted("p99 latency, 1 group", "ms", "steady_paced_g1", "p99, ms"),
        listed("p99.9 latency, 1 group", "ms", "steady_paced_g1", "p99.9, ms"),
        plotted("p99 latency, 64 groups", "ms", "steady_paced_g64", "p99, ms"),
        listed("peak memory, 64 groups", "MiB", "steady_paced_g64", "peak memory, MiB"),
    ]),
    ("short", "Local disk: one sliding log of 4 MiB, entries of 256 B", &[
        plotted("restart after a kill", "ms", "steady_short_killed", "first durable append, ms"),
        plotted("peak memory", "MiB", "steady_short_log", "peak memory, MiB"),
        plotted("peak disk use", "MiB", "steady_short_log", "peak disk use, MiB"),
        plotted("bytes written per byte", "", "steady_short_log", "written per byte"),
        listed("bytes read per byte, 1 entry per message", "", "steady_short_killed", "read per byte of single entries"),
    ]),
    ("long", "Local disk: 1 GiB in 64 sliding logs, entries of 1 KiB", &[
        plotted("peak memory", "MiB", "steady_long_log", "peak memory, MiB"),
        plotted("peak disk use", "MiB", "steady_long_log", "peak disk use, MiB"),
        plotted("bytes written per byte", "", "steady_long_log", "written per byte"),
        plotted("CPU time, with background work", "s", "steady_long_log", "CPU time, s"),
    ]),
    ("interleaved", "Local disk: 1 GiB in 64 interleaved logs, entries of 256 B", &[
        plotted("restart after a kill", "ms", "steady_long_killed", "first durable append, ms"),
        listed("the same if raft-rocks verifies the entries later", "ms", "steady_long_killed", "first durable append, ms").of(RaftRocksQuick),
        plotted("peak memory of the restart", "MiB", "steady_long_killed", "peak memory, MiB"),
        plotted("catch-up of one group from the disk", "us per entry", "steady_long_killed", "catch-up from the disk, us per entry"),
        plotted("the same from the page cache", "us per entry", "steady_long_killed", "catch-up from the page cache, us per entry"),
        listed("bytes read per byte, 1 entry per message", "", "steady_long_killed", "read per byte of single entries"),
        plotted("restart of 500 MiB without an applied entry", "ms", "steady_unapplied_killed", "first durable append, ms"),
    ]),
    ("million", "Local disk: one log of a million entries of 256 B", &[
        plotted("restart after a close", "ms", "open_1m_256", "first durable append, ms"),
        listed("the same if raft-rocks verifies the entries later", "ms", "open_1m_256", "first durable append, ms").of(RaftRocksQuick),
        plotted("restart after a kill", "ms", "open_killed_1m_256", "first durable append, ms"),
        plotted("read of 1,000 entries from the page cache", "us", "read_cold_1000x256", "p50, us"),
    ]),
    ("local services", "Local disk: clients and text", &[
        plotted("500 random arrivals per second, median", "ms", "steady_arrivals_500", "p50, ms"),
        plotted("4,000 of them, median", "ms", "steady_arrivals_4000", "p50, ms"),
        listed("their p99", "ms", "steady_arrivals_4000", "p99, ms"),
        plotted("32 clients that return, median", "ms", "steady_clients_32", "p50, ms"),
        listed("their rate", "per second", "steady_clients_32", "appends per second"),
        listed("JSON in entries of 512 B", "MiB/s", "steady_text_512", "MiB per second"),
        listed("JSON in entries of 16 KiB", "MiB/s", "steady_text_16k", "MiB per second"),
    ]),
    ("volume", "Emulated network volume", &[
        plotted("append of 4 KiB to a new store, median", "ms", "volume_young", "p50, ms"),
        listed("its disk requests", "", "volume_young", "requests per append"),
        plotted("append of 4 KiB to an aged store, median", "ms", "volume_aged", "p50, ms"),
        listed("its disk requests", "", "volume_aged", "requests per append"),
        listed("throughput with appends of 512 KiB", "MiB/s", "volume_unlimited", "MiB per second"),
        plotted("appends of 256 KiB at 30 MiB/s, p99", "ms", "volume_paced", "p99, ms"),
        listed("their disk requests", "per MiB", "volume_paced", "requests per MiB"),
        plotted("restart of a short log after a kill", "ms", "volume_killed", "first durable append, ms"),
    ]),
    ("volume services", "Emulated network volume: clients and text", &[
        plotted("500 random arrivals per second, median", "ms", "volume_arrivals_500", "p50, ms"),
        plotted("4,000 of them, median", "ms", "volume_arrivals_4000", "p50, ms"),
        listed("their p99", "ms", "volume_arrivals_4000", "p99, ms"),
        plotted("32 clients that return, median", "ms", "volume_clients_32", "p50, ms"),
        listed("their rate", "per second", "volume_clients_32", "appends per second"),
        listed("JSON in entries of 512 B", "MiB/s", "volume_text_512", "MiB per second"),
        listed("JSON in entries of 16 KiB", "MiB/s", "volume_text_16k", "MiB per second"),
        plotted("bytes written per byte of JSON, 512 B", "", "volume_text_512", "written per byte"),
        plotted("the same with entries of 16 KiB", "", "volume_text_16k", "written per byte"),
    ]),
];
