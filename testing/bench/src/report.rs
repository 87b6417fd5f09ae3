//! The report of `compare`: JSON, Markdown and plots.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use raft_rocks_bench::machine::Machine;
use raft_rocks_bench::plot::{self, Chart, Line};
use serde::Serialize;

use crate::contenders::System;
use crate::outcome::Outcome;
use crate::settings::Settings;
use crate::summary::Results;
use crate::targets::{self, TargetResult};

/// The results of a run.
#[derive(Serialize)]
pub struct Report {
    machine: Machine,
    options: Settings,
    /// Skipped scenarios with the reason, and other remarks.
    notes: Vec<String>,
    results: Vec<Outcome>,
    targets: Vec<TargetResult>,
}

impl Report {
    pub fn new(machine: Machine, options: &Settings, notes: Vec<String>) -> Self {
        Report {
            machine,
            options: options.clone(),
            notes,
            results: Vec::new(),
            targets: Vec::new(),
        }
    }

    pub fn add(&mut self, outcome: Outcome) {
        self.results.push(outcome);
    }

    /// Notes the time that was spent waiting for a throttled disk.
    pub fn add_wait(&mut self, waited: Duration) {
        if !waited.is_zero() {
            let seconds = waited.as_secs_f64();
            let note = format!("waited {seconds:.1} s for a throttled disk");
            self.notes.push(note);
        }
    }

    /// Writes all files into `out` and prints the targets.
    pub fn write(mut self, out: &Path) -> Result<()> {
        self.targets = targets::check(&self.results);
        let write = |name: &str, text: &str| {
            let path = out.join(name);
            fs::write(&path, text).with_context(|| path.display().to_string())
        };

        let json = serde_json::to_string_pretty(&self)?;
        write("compare.json", &json)?;
        write("summary.svg", &Results::parse(&json)?.plot()?)?;

        let mut plots = vec!["summary.svg"];
        for (name, charts) in [
            ("latency.svg", latency(&self.results)),
            ("throughput.svg", vec![throughput(&self.results)]),
        ] {
            if plot::draw(out, name, charts)? {
                plots.push(name);
            }
        }
        write("compare.md", &self.markdown(&plots))?;

        println!("{}", self.machine.line());
        for note in &self.notes {
            println!("note: {note}");
        }
        print!("{}", targets::table(&self.targets));
        println!("\nAll results: {}", out.join("compare.md").display());
        Ok(())
    }

    fn markdown(&self, plots: &[&str]) -> String {
        let mut text = String::from("# raft-rocks and its peers\n\n");
        let _ = writeln!(text, "{}\n", self.machine.line());
        let _ = writeln!(
            text,
            "Scale: {}; {} turns of {:?}; seed {}. Latencies are medians and 99th percentiles of \
             all calls, rates the median of the turns. Compare systems only within one run.\n",
            self.options.scale, self.options.rounds, self.options.burst, self.options.seed
        );
        for note in &self.notes {
            let _ = writeln!(text, "- {note}");
        }

        text.push_str("\n## Targets\n\n");
        text.push_str(&targets::table(&self.targets));

        text.push_str("\n## Results\n");
        let mut scenario = "";
        for outcome in &self.results {
            if outcome.scenario != scenario {
                scenario = outcome.scenario;
                let _ = write!(
                    text,
                    "\n### {scenario}\n\n| system | p50 us | p99 us | entries/s | value |\n\
                     |---|---:|---:|---:|---:|\n"
                );
            }
            let cells = outcome.cells().join(" | ") + &outcome.detail_text();
            let _ = writeln!(text, "| {} | {cells} |", outcome.system);
        }

        text.push_str("\n## Plots\n\n");
        for plot in plots {
            let _ = writeln!(text, "![{plot}]({plot})");
        }
        text
    }
}

/// Returns a chart of the latency distribution for each append scenario.
fn latency(results: &[Outcome]) -> Vec<Chart> {
    let mut charts: Vec<Chart> = Vec::new();
    let is_append = |outcome: &&Outcome| outcome.per_s.is_some();
    for outcome in results.iter().filter(is_append) {
        let percentiles = outcome.percentiles.iter().enumerate();
        let line = Line {
            system: outcome.system,
            points: percentiles
                .map(|(percent, micros)| (percent as f64, *micros))
                .collect(),
        };

        match charts.last_mut() {
            Some(chart) if chart.title == outcome.scenario => chart.lines.push(line),
            _ => charts.push(Chart {
                title: outcome.scenario.to_owned(),
                x: "percentile",
                y: "microseconds",
                lines: vec![line],
                log_x: true,
                log_y: true,
            }),
        }
    }
    charts
}

/// Returns a chart of the rate of appends over the number of groups.
fn throughput(results: &[Outcome]) -> Chart {
    const SCENARIOS: [(&str, f64); 4] = [
        ("append_sync_1x256_g1", 1.0),
        ("append_sync_1x256_g8", 8.0),
        ("append_sync_1x256_g32", 32.0),
        ("append_sync_1x256_g128", 128.0),
    ];
    Chart {
        title: "Synced appends of 1 x 256 B, one in flight per group".to_owned(),
        x: "groups",
        y: "entries per second",
        lines: lines(results, &SCENARIOS),
        log_x: true,
        log_y: false,
    }
}

/// Returns the rates of each system with results in at least two of the scenarios. Each scenario
/// comes with its value of x.
fn lines(results: &[Outcome], scenarios: &[(&str, f64)]) -> Vec<Line> {
    let mut lines = Vec::new();
    for system in System::all() {
        let system = system.name();
        let point = |(scenario, x): &(&str, f64)| {
            let outcome = Outcome::find(results, scenario, system)?;
            Some((*x, outcome.per_s?))
        };
        let points: Vec<_> = scenarios.iter().filter_map(point).collect();
        if points.len() >= 2 {
            lines.push(Line { system, points });
        }
    }
    lines
}
