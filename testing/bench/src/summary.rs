//! The plot and the tables of the documents, which all come from the results of one run.

mod plot;
mod rows;

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use raft_rocks_bench::report::rounded;
use raft_rocks_bench::results::{Results, Spread};

use self::plot::{Bars, draw_ratios};
use self::rows::{PEERS, Row, TABLES};
use crate::contenders::System::{self, RaftRocks, RaftRocksBatch};

const RESULTS: &str = "docs/store/benchmark.tsv";
const PLOT: &str = "docs/images/benchmark.svg";
const DOCUMENT: &str = "docs/store/performance.md";

/// A generated part of a document begins with this and its name, and ends with [`END`].
const START: &str = "<!-- benchmark: ";
const END: &str = "<!-- end -->";

/// The scenario with the rates of the fsync policies.
const POLICIES: &str = "steady_policies";

/// The fewest rounds of a figure in the documents.
const ROUNDS_MIN: usize = 3;

/// Returns the lowest figure of these systems.
fn best(results: &Results, scenario: &str, figure: &str, systems: &[System]) -> Option<Spread> {
    let of_system = |system: &System| results.get(scenario, system.name(), figure);
    let figures = systems.iter().filter_map(of_system);
    figures.min_by(|a, b| a.value.total_cmp(&b.value))
}

/// Returns a figure of raft-rocks, without which the documents would be incomplete.
fn required(results: &Results, scenario: &str, figure: &str, ours: System) -> Result<Spread> {
    let found = results.get(scenario, ours.name(), figure);
    found.with_context(|| {
        format!("{scenario} has no {figure:?}; run all scenarios and systems, with VOLUME=ext4")
    })
}

/// Returns the plot as SVG.
pub fn plot(results: &Results) -> Result<String> {
    let ours = |row: &Row| results.get(row.scenario, row.ours.name(), row.figure);

    let mut bars = Vec::new();
    for (_, workload, rows) in TABLES {
        let is_measured = |row: &Row| ours(row).is_some();
        if !rows.iter().any(is_measured) {
            continue;
        }

        bars.push(Bars::Heading(workload));
        for row in rows.iter().filter(|row| row.is_plotted) {
            let cost = |systems| best(results, row.scenario, row.figure, systems);
            let ratios = PEERS.map(|(_, peer)| Some(ours(row)?.ratio_to(cost(peer)?)));
            bars.push(Bars::Ratios(row.label, ratios));
        }
    }
    draw_ratios(PEERS.map(|(name, _)| name), &bars)
}

/// Compares the two ways to write the Readies of many groups.
fn groups(results: &Results) -> Result<String> {
    let mut text = String::from(
        "| raft-rocks with 128 entries in flight | one `StoreBatch` | a `submit` per group |\n\
         |---|---:|---:|\n",
    );

    for (label, scenario, figure) in [
        (
            "128 groups, median latency in us",
            "append_sync_1x256_g128",
            "p50, us",
        ),
        (
            "128 groups, entries per second",
            "append_sync_1x256_g128",
            "per second",
        ),
        (
            "skewed load that waits for all groups, us per round",
            "append_skewed_g1024",
            "p50, us",
        ),
        (
            "the same, CPU time in us per Ready",
            "append_skewed_g1024",
            "CPU time per append, us",
        ),
    ] {
        let batch = rounded(required(results, scenario, figure, RaftRocksBatch)?.value);
        let submit = rounded(required(results, scenario, figure, RaftRocks)?.value);
        writeln!(text, "| {label} | {batch} | {submit} |")?;
    }
    Ok(text)
}

/// Returns a Markdown table with a column for each peer that has a result in one of the rows.
fn table(results: &Results, workload: &str, rows: &[Row]) -> Result<String> {
    let cost = |row: &Row, systems| best(results, row.scenario, row.figure, systems);
    let mut peers = PEERS.to_vec();
    peers.retain(|(_, peer)| rows.iter().any(|row| cost(row, *peer).is_some()));

    let names = Vec::from_iter(peers.iter().map(|(name, _)| *name)).join(" | ");
    let mut text = format!(
        "| {workload} | unit | raft-rocks | {names} |\n|---|---|---:|{}\n",
        "---:|".repeat(peers.len())
    );

    for row in rows {
        let cell = |Spread { value, range, .. }| match range.map(rounded) {
            [low, high] if row.is_plotted && low != high => {
                format!("{} ({low} to {high})", rounded(value))
            }
            _ => rounded(value),
        };
        let ours = cell(required(results, row.scenario, row.figure, row.ours)?);
        let theirs = peers
            .iter()
            .map(|(_, peer)| cost(row, *peer).map(cell).unwrap_or_default());
        let theirs = Vec::from_iter(theirs).join(" | ");
        writeln!(text, "| {} | {} | {ours} | {theirs} |", row.label, row.unit)?;
    }
    Ok(text)
}

/// Compares the rates of the fsync policies.
fn policies(results: &Results) -> Result<String> {
    let mut text = String::from(
        "| appends per second, one thread | `Always` | `Interval`, 100 ms | `Never` |\n\
         |---|---:|---:|---:|\n",
    );

    for (label, batch) in [("1 entry", 1), ("64 entries", 64)] {
        write!(text, "| {label} of 256 B |")?;
        for policy in ["Always", "Interval", "Never"] {
            let figure = format!("{policy}, {batch} x 256 B, appends per second");
            let rate = required(results, POLICIES, &figure, RaftRocks)?;
            write!(text, " {} |", rounded(rate.value))?;
        }
        text.push('\n');
    }
    Ok(text)
}

/// Returns the generated part with this name.
fn generate(results: &Results, name: &str) -> Result<String> {
    if let Some((_, workload, rows)) = TABLES.iter().find(|(table, ..)| *table == name) {
        return table(results, workload, rows);
    }

    match name {
        "groups" => groups(results),
        "policies" => policies(results),
        "machine" => Ok(format!("{}\n", results.setting)),
        _ => bail!("no table has the name {name:?}"),
    }
}

/// Returns a document with its generated parts replaced.
fn fill(results: &Results, document: &str) -> Result<String> {
    let mut parts = document.split(START);
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let lacks_end = || format!("a generated part lacks {END}");
        let (name, _) = part.split_once(" -->").with_context(lacks_end)?;
        let (_, rest) = part.split_once(END).with_context(lacks_end)?;

        let generated = generate(results, name)?;
        write!(text, "{START}{name} -->\n\n{generated}\n{END}{rest}")?;
    }
    Ok(text)
}

/// Returns the files of a repository that follow from the results, with their contents.
fn files(results: &Results, root: &Path) -> Result<Vec<(PathBuf, String)>> {
    let mut rounds = results.rows.iter().map(|row| row.spread.rounds);
    ensure!(
        rounds.all(|rounds| rounds >= ROUNDS_MIN),
        "a result has fewer than {ROUNDS_MIN} rounds; run without --smoke and --rounds"
    );

    let document = root.join(DOCUMENT);
    let filled = fill(results, &read(&document)?)?;
    Ok(vec![
        (root.join(RESULTS), results.to_string()),
        (root.join(PLOT), plot(results)?),
        (document, filled),
    ])
}

/// Replaces the results, the plot and the tables of the repository in the current directory.
/// Incomplete results change nothing.
pub fn publish(results: &Path) -> Result<()> {
    for (path, contents) in files(&read_results(results)?, Path::new(""))? {
        fs::write(&path, contents).with_context(|| format!("writing {}", path.display()))?;
    }
    Ok(())
}

fn read_results(path: &Path) -> Result<Results> {
    let parsed = read(path)?.parse();
    parsed.map_err(|error| anyhow!("parsing {}: {error}", path.display()))
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_show_the_committed_results() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let results = read_results(&root.join(RESULTS)).unwrap();
        for (path, expected) in files(&results, &root).unwrap() {
            let remedy = format!("run raft-rocks-bench publish {RESULTS}");
            assert!(
                read(&path).unwrap() == expected,
                "{path:?} is outdated; {remedy}"
            );
        }
    }
}
