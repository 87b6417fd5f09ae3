//! The plot and the tables of the documents, which all come from the results of one run.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use raft_rocks_bench::machine::Machine;
use raft_rocks_bench::plot::{Bars, Spread, draw_ratios};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::contenders::System::{
    self, RaftEngine, RaftEngineBatch, RaftEngineWriter, RaftRocks, RaftRocksBatch, RaftRocksPlain,
    RaftRocksQuick, RocksdbTuned, RocksdbUntuned, RocksdbUntunedBatch,
};

const RESULTS: &str = "docs/store/benchmark.json";
const PLOT: &str = "docs/images/benchmark.svg";
const DOCUMENTS: [&str; 1] = ["docs/store/performance.md"];

/// A generated part of a document begins with this and its name, and ends with [`END`].
const START: &str = "<!-- benchmark: ";
const END: &str = "<!-- end -->";

/// The scenario with the rates of the fsync policies.
const POLICIES: &str = "steady_policies";

/// The fewest rounds of a plotted row in the documents.
const ROUNDS_MIN: u64 = 3;

const OURS: &[System] = &[RaftRocks];

/// The ways to use each peer. The best one counts.
const PEERS: [(&str, &[System]); 3] = [
    (
        "raft-engine 0.4.2",
        &[RaftEngine, RaftEngineWriter, RaftEngineBatch],
    ),
    ("tuned RocksDB", &[RocksdbTuned]),
    ("default RocksDB", &[RocksdbUntuned, RocksdbUntunedBatch]),
];

/// A row of a table. Only costs are plotted, so that less is always better in the plot.
struct Row {
    label: &'static str,
    unit: &'static str,
    scenario: &'static str,
    figure: &'static str,
    ours: &'static [System],
    is_plotted: bool,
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
        ours: OURS,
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

/// The name, the workload and the rows of each table. No row has the time of a call to compact,
/// because the stores do that work later.
#[rustfmt::skip]
const TABLES: [(&str, &str, &[Row]); 7] = [
    ("appends", "Readies with entries of 256 B, median latency", &[
        plotted("1 group, 1 entry", "us", "append_sync_1x256_g1", "p50_us"),
        Row { ours: &[RaftRocksPlain], ..listed("the same if raft-rocks recycles no WALs", "us", "append_sync_1x256_g1", "p50_us") },
        listed("the same without a commit index", "us", "entries_sync_1x256_g1", "p50_us"),
        listed("the same in a new store", "ms", "steady_first_writes", "p50, ms"),
        listed("the same while a follower catches up", "us", "catch_up", "p50_us"),
        listed("the same on a RAM disk", "us", "append_cpu_1x256", "p50_us"),
        plotted("1 group, 64 entries", "us", "append_sync_64x256_g1", "p50_us"),
        listed("the same on a RAM disk", "us", "append_cpu_64x256", "p50_us"),
        Row { ours: &[RaftRocksBatch], ..listed("8 groups, 1 entry each", "us", "append_sync_1x256_g8", "p50_us") },
        Row { ours: &[RaftRocksBatch], ..plotted("32 groups, 1 entry each", "us", "append_sync_1x256_g32", "p50_us") },
        Row { ours: &[RaftRocksBatch], ..plotted("128 groups, 1 entry each", "us", "append_sync_1x256_g128", "p50_us") },
        Row { ours: &[RaftRocksBatch], ..listed("the same without a commit index", "us", "entries_sync_1x256_g128", "p50_us") },
        Row { ours: &[RaftRocksBatch], ..listed("128 entries for 1,024 groups with skewed load", "us", "append_skewed_g1024", "p50_us") },
    ]),
    ("paced", "Readies of 128 KiB at 25 MiB/s", &[
        listed("median latency, 1 group", "ms", "steady_paced_g1", "p50, ms"),
        plotted("p99 latency, 1 group", "ms", "steady_paced_g1", "p99, ms"),
        listed("p99.9 latency, 1 group", "ms", "steady_paced_g1", "p99.9, ms"),
        plotted("p99 latency, 64 groups", "ms", "steady_paced_g64", "p99, ms"),
        listed("peak memory, 64 groups", "MiB", "steady_paced_g64", "peak memory, MiB"),
    ]),
    ("short", "One sliding log of 4 MiB, entries of 256 B", &[
        plotted("restart after a kill", "ms", "steady_short_killed", "first durable append, ms"),
        plotted("peak memory", "MiB", "steady_short_log", "peak memory, MiB"),
        plotted("peak disk use", "MiB", "steady_short_log", "peak disk use, MiB"),
        plotted("bytes written per byte", "", "steady_short_log", "written per byte"),
        listed("bytes read per byte, 1 entry per message", "", "steady_short_killed", "read per byte of single entries"),
    ]),
    ("long", "1 GiB in 64 sliding logs, entries of 1 KiB", &[
        plotted("peak memory", "MiB", "steady_long_log", "peak memory, MiB"),
        plotted("peak disk use", "MiB", "steady_long_log", "peak disk use, MiB"),
        plotted("bytes written per byte", "", "steady_long_log", "written per byte"),
        plotted("CPU time, with background work", "s", "steady_long_log", "CPU time, s"),
    ]),
    ("interleaved", "1 GiB in 64 interleaved logs, entries of 256 B", &[
        plotted("restart after a kill", "ms", "steady_long_killed", "first durable append, ms"),
        Row { ours: &[RaftRocksQuick], ..listed("the same if raft-rocks verifies the entries later", "ms", "steady_long_killed", "first durable append, ms") },
        plotted("peak memory of the restart", "MiB", "steady_long_killed", "peak memory, MiB"),
        plotted("catch-up of one group from the disk", "us per entry", "steady_long_killed", "catch-up from the disk, us per entry"),
        plotted("the same from the page cache", "us per entry", "steady_long_killed", "catch-up from the page cache, us per entry"),
        listed("bytes read per byte, 1 entry per message", "", "steady_long_killed", "read per byte of single entries"),
    ]),
    ("million", "One log of a million entries of 256 B", &[
        plotted("restart after a close", "ms", "open_1m_256", "value"),
        Row { ours: &[RaftRocksQuick], ..listed("the same if raft-rocks verifies the entries later", "ms", "open_1m_256", "value") },
        plotted("restart after a kill", "ms", "open_killed_1m_256", "value"),
        plotted("read of 1,000 entries from the page cache", "us", "read_cold_1000x256", "p50_us"),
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
];

/// The part of compare.json that the repository keeps.
#[derive(Serialize, Deserialize)]
pub struct Results {
    machine: Machine,
    options: Options,
    notes: Vec<String>,
    results: Vec<Map<String, Value>>,
}

#[derive(Serialize, Deserialize)]
struct Options {
    scale: String,
    seed: u64,
}

impl Results {
    /// Parses compare.json, and drops null fields.
    pub fn parse(json: &str) -> Result<Self> {
        let mut parsed: Results = serde_json::from_str(json).context("parsing the results")?;

        for result in &mut parsed.results {
            result.retain(|_, value| !value.is_null());
        }
        Ok(parsed)
    }

    /// Returns the lowest figure of these systems.
    fn best(&self, scenario: &str, figure: &str, systems: &[System]) -> Option<Spread> {
        let figures = self.results.iter().filter_map(|result| {
            let has = |field, name: &str| result.get(field).is_some_and(|found| found == name);
            let is_wanted = has("scenario", scenario)
                && systems.iter().any(|system| has("system", system.name()));
            if !is_wanted {
                return None;
            }

            let median = result.get(figure)?.as_f64()?;
            let range = result.get("ranges").and_then(|ranges| ranges.get(figure));
            let range = range.and_then(|range| Deserialize::deserialize(range).ok());
            Some(Spread {
                median,
                range: range.unwrap_or([median; 2]),
            })
        });
        figures.min_by(|a, b| a.median.total_cmp(&b.median))
    }

    /// Returns a figure of raft-rocks, without which the documents would be incomplete.
    fn required(&self, scenario: &str, figure: &str, ours: &[System]) -> Result<Spread> {
        let found = self.best(scenario, figure, ours);
        found.with_context(|| {
            format!("{scenario} has no {figure:?}; run all scenarios and systems, with VOLUME=ext4")
        })
    }

    /// Returns the plot as SVG.
    pub fn plot(&self) -> Result<String> {
        let mut bars = Vec::new();
        for (_, workload, rows) in TABLES {
            let is_measured = |row: &Row| self.best(row.scenario, row.figure, row.ours).is_some();
            if !rows.iter().any(is_measured) {
                continue;
            }

            bars.push(Bars::Heading(workload));
            for row in rows.iter().filter(|row| row.is_plotted) {
                let cost = |systems| self.best(row.scenario, row.figure, systems);
                let ratios = PEERS.map(|(_, peer)| Some(cost(row.ours)?.ratio_to(cost(peer)?)));
                bars.push(Bars::Ratios(row.label, ratios));
            }
        }
        draw_ratios(PEERS.map(|(name, _)| name), &bars)
    }

    /// Compares the two ways to write the Readies of many groups.
    fn groups(&self) -> Result<String> {
        let mut text = String::from(
            "| raft-rocks with 128 entries in flight | one `StoreBatch` | a `submit` per group |\n\
             |---|---:|---:|\n",
        );

        for (label, scenario, figure) in [
            (
                "128 groups, median latency in us",
                "append_sync_1x256_g128",
                "p50_us",
            ),
            (
                "128 groups, entries per second",
                "append_sync_1x256_g128",
                "per_s",
            ),
            (
                "skewed load that waits for all groups, us per round",
                "append_skewed_g1024",
                "p50_us",
            ),
            (
                "the same, CPU time in us per Ready",
                "append_skewed_g1024",
                "cpu_us_per_append",
            ),
        ] {
            let batch = rounded(self.required(scenario, figure, &[RaftRocksBatch])?.median);
            let submit = rounded(self.required(scenario, figure, OURS)?.median);
            writeln!(text, "| {label} | {batch} | {submit} |")?;
        }
        Ok(text)
    }

    /// Returns a Markdown table with a column for each peer that has a result in one of the rows.
    fn table(&self, workload: &str, rows: &[Row]) -> Result<String> {
        let cost = |row: &Row, systems| self.best(row.scenario, row.figure, systems);
        let mut peers = PEERS.to_vec();
        peers.retain(|(_, peer)| rows.iter().any(|row| cost(row, *peer).is_some()));

        let names = Vec::from_iter(peers.iter().map(|(name, _)| *name)).join(" | ");
        let mut text = format!(
            "| {workload} | unit | raft-rocks | {names} |\n|---|---|---:|{}\n",
            "---:|".repeat(peers.len())
        );

        for row in rows {
            let cell = |Spread { median, range }| match range.map(rounded) {
                [low, high] if row.is_plotted && low != high => {
                    format!("{} ({low} to {high})", rounded(median))
                }
                _ => rounded(median),
            };
            let ours = cell(self.required(row.scenario, row.figure, row.ours)?);
            let theirs = peers
                .iter()
                .map(|(_, peer)| cost(row, *peer).map(cell).unwrap_or_default());
            let theirs = Vec::from_iter(theirs).join(" | ");
            writeln!(text, "| {} | {} | {ours} | {theirs} |", row.label, row.unit)?;
        }
        Ok(text)
    }

    /// Compares the rates of the fsync policies.
    fn policies(&self) -> Result<String> {
        let mut text = String::from(
            "| appends per second, one thread | `Always` | `Interval`, 100 ms | `Never` |\n\
             |---|---:|---:|---:|\n",
        );

        for (label, batch) in [("1 entry", 1), ("64 entries", 64)] {
            write!(text, "| {label} of 256 B |")?;
            for policy in ["Always", "Interval", "Never"] {
                let figure = format!("{policy}, {batch} x 256 B, appends per second");
                let rate = self.required(POLICIES, &figure, OURS)?;
                write!(text, " {} |", rounded(rate.median))?;
            }
            text.push('\n');
        }
        Ok(text)
    }

    /// Returns the generated part with this name.
    fn generate(&self, name: &str) -> Result<String> {
        if let Some((_, workload, rows)) = TABLES.iter().find(|(table, ..)| *table == name) {
            return self.table(workload, rows);
        }

        match name {
            "groups" => self.groups(),
            "policies" => self.policies(),
            "machine" => Ok(format!(
                "Scale: {}. Machine: {}.\n",
                self.options.scale,
                self.machine.line()
            )),
            _ => bail!("no table has the name {name:?}"),
        }
    }

    /// Returns a document with its generated parts replaced.
    fn fill(&self, document: &str) -> Result<String> {
        let mut parts = document.split(START);
        let mut text = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let lacks_end = || format!("a generated part lacks {END}");
            let (name, _) = part.split_once(" -->").with_context(lacks_end)?;
            let (_, rest) = part.split_once(END).with_context(lacks_end)?;

            let generated = self.generate(name)?;
            write!(text, "{START}{name} -->\n\n{generated}\n{END}{rest}")?;
        }
        Ok(text)
    }

    /// Returns the files of a repository that follow from the results, with their contents.
    fn files(&self, root: &Path) -> Result<Vec<(PathBuf, String)>> {
        let mut rounds = self
            .results
            .iter()
            .map(|result| result.get("rounds")?.as_u64());
        ensure!(
            rounds.all(|rounds| rounds >= Some(ROUNDS_MIN)),
            "a result has fewer than {ROUNDS_MIN} rounds; run without --smoke and --rounds"
        );

        let mut files = vec![(root.join(PLOT), self.plot()?)];
        for path in DOCUMENTS.map(|name| root.join(name)) {
            let filled = self.fill(&read(&path)?)?;
            files.push((path, filled));
        }
        Ok(files)
    }
}

/// Replaces the results, the plot and the tables of the repository in the current directory.
/// Incomplete results change nothing.
pub fn publish(results: &Path) -> Result<()> {
    let parsed = Results::parse(&read(results)?)?;
    let json = serde_json::to_string_pretty(&parsed)? + "\n";
    // The documents must follow from exactly the JSON that the repository keeps.
    let files = Results::parse(&json)?.files(Path::new(""))?;

    for (path, contents) in files.into_iter().chain([(RESULTS.into(), json)]) {
        fs::write(&path, contents).with_context(|| format!("writing {}", path.display()))?;
    }
    Ok(())
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))
}

/// Formats a figure with at most three significant digits, and with commas between thousands.
fn rounded(value: f64) -> String {
    let value: f64 = format!("{value:.2e}").parse().unwrap_or(value);
    match value as u64 {
        whole @ 1000.. => format!("{},{:03}", rounded((whole / 1000) as f64), whole % 1000),
        _ => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_show_the_committed_results() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let results = Results::parse(&read(&root.join(RESULTS)).unwrap()).unwrap();
        for (path, expected) in results.files(&root).unwrap() {
            let remedy = format!("run raft-rocks-bench publish {RESULTS}");
            assert!(
                read(&path).unwrap() == expected,
                "{path:?} is outdated; {remedy}"
            );
        }
    }

    #[test]
    fn figures_have_three_significant_digits() {
        let figures = [0.12345, 12.349, 999.6, 1_045_678.0].map(rounded);
        assert_eq!(figures, ["0.123", "12.3", "1,000", "1,050,000"]);
    }
}
