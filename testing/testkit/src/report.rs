//! The report of all benchmarks: their [`Results`] as Markdown, with a table for each scenario.

use std::fs;
use std::io;
use std::path::Path;

use crate::results::{Results, Row};

const HEADINGS: [&str; 6] = [
    "figure",
    "system",
    "value",
    "lowest",
    "highest",
    "first / this",
];

/// Writes the results to `NAME.tsv` in `dir`, and their report to `NAME.md`.
pub fn write(results: &Results, dir: &Path, name: &str) -> io::Result<()> {
    let mut text = format!("# Results\n\n{}", introduction(results));
    for scenario in distinct(results.rows.iter().map(|row| &row.scenario)) {
        text += &table(results, scenario);
    }

    fs::write(dir.join(format!("{name}.tsv")), results.to_string())?;
    fs::write(dir.join(format!("{name}.md")), text)
}

/// Returns the setting and the notes.
pub fn introduction(results: &Results) -> String {
    let mut text = format!("{}\n", results.setting);
    for note in &results.notes {
        text += &format!("- {note}\n");
    }
    text
}

/// Returns the table of a scenario, or nothing if it has no results. The last column divides a
/// figure of the first system by that of each further one.
pub fn table(results: &Results, scenario: &str) -> String {
    let rows = Vec::from_iter(results.rows.iter().filter(|row| row.scenario == scenario));
    let Some(first) = rows.first() else {
        return String::new();
    };

    let mut lines = vec![HEADINGS.map(str::to_owned)];
    for figure in distinct(rows.iter().map(|row| &row.figure)) {
        let reference = results.get(scenario, &first.system, figure);
        for row in rows.iter().filter(|row| row.figure == *figure) {
            let ratio = match reference {
                Some(reference) if row.system != first.system => {
                    rounded(reference.ratio_to(row.spread).value)
                }
                _ => String::new(),
            };
            lines.push(cells(row, ratio));
        }
    }
    format!("\n## {scenario}\n\n{}", align(&lines))
}

fn cells(row: &Row, ratio: String) -> [String; 6] {
    let [low, high] = match row.spread.range {
        [low, high] if low == high => [String::new(), String::new()],
        range => range.map(rounded),
    };
    let value = rounded(row.spread.value);
    let figure = row.figure.clone();
    let system = row.system.clone();
    [figure, system, value, low, high, ratio]
}

/// Returns each name once, in the order of first appearance.
fn distinct<'a>(names: impl Iterator<Item = &'a String>) -> Vec<&'a String> {
    let mut distinct = Vec::new();
    for name in names {
        if !distinct.contains(&name) {
            distinct.push(name);
        }
    }
    distinct
}

/// Formats a header and further lines as a Markdown table whose columns line up.
fn align(lines: &[[String; 6]]) -> String {
    let mut widths = [0; 6];
    for line in lines {
        for (width, cell) in widths.iter_mut().zip(line) {
            *width = cell.len().max(*width);
        }
    }

    let mut text = String::new();
    for (number, line) in lines.iter().enumerate() {
        for (cell, width) in line.iter().zip(widths) {
            text += &format!("| {cell:width$} ");
        }
        text += "|\n";

        if number == 0 {
            let rules = widths.map(|width| "-".repeat(width + 2));
            text += &format!("|{}|\n", rules.join("|"));
        }
    }
    text
}

/// Formats a figure with at most three significant digits, and with commas between thousands.
pub fn rounded(value: f64) -> String {
    if !value.is_finite() {
        return "-".to_owned();
    }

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
    fn table_has_the_range_of_each_figure_and_its_ratio() {
        let run = |latency, failures| vec![("p99, ms", latency), ("failures", failures)];
        let mut results = Results::default();
        results.add_runs("load", "a", &[run(9.0, 0.0), run(1.0, 1.0), run(2.0, 0.0)]);
        results.add_runs("other load", "a", &[run(5.0, 0.0)]);
        results.add_runs("load", "b", &[run(8.0, 0.0)]);

        let expected = "
## load

| figure   | system | value | lowest | highest | first / this |
|----------|--------|-------|--------|---------|--------------|
| p99, ms  | a      | 2     | 1      | 9       |              |
| p99, ms  | b      | 8     |        |         | 0.25         |
| failures | a      | 0     | 0      | 1       |              |
| failures | b      | 0     |        |         | -            |
";
        assert_eq!(table(&results, "load"), expected);
    }

    #[test]
    fn figures_have_three_significant_digits() {
        let figures = [0.12345, 12.349, 999.6, 1_045_678.0].map(rounded);
        assert_eq!(figures, ["0.123", "12.3", "1,000", "1,050,000"]);
    }
}
