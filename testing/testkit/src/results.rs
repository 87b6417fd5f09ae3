//! The table of results that all benchmarks fill. [`crate::report`] shows it.

use std::fmt;
use std::str::FromStr;

use crate::statistics::{median, range};

/// The start of the lines of text above the table.
const COMMENT: &str = "# ";
const HEADER: &str = "scenario\tsystem\tfigure\tvalue\tlowest\thighest\trounds";

/// The value of a figure, with the range of its rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    /// The median of the rounds, or a value that follows from the samples of all rounds.
    pub value: f64,
    /// The lowest and the highest value of a round.
    pub range: [f64; 2],
    /// The number of rounds.
    pub rounds: usize,
}

impl Spread {
    /// Returns the median and the range of the values of the rounds.
    pub fn of(values: Vec<f64>) -> Self {
        Spread {
            rounds: values.len(),
            range: range(values.clone()),
            value: median(values),
        }
    }

    /// Returns a value that follows from the samples of all rounds, and so has no range.
    pub fn pooled(value: f64, rounds: usize) -> Self {
        Spread {
            value,
            range: [value; 2],
            rounds,
        }
    }

    /// Returns the ratio of the values, with a range that covers the ratio of any two rounds.
    pub fn ratio_to(self, other: Spread) -> Spread {
        Spread {
            value: self.value / other.value,
            range: [
                self.range[0] / other.range[1],
                self.range[1] / other.range[0],
            ],
            rounds: self.rounds.min(other.rounds),
        }
    }
}

/// One figure of one system in one scenario. No name contains a tab or a line break.
#[derive(Clone, Debug, PartialEq)]
pub struct Row {
    /// The name of the load.
    pub scenario: String,
    /// The name of the contender or of the build.
    pub system: String,
    /// The name of the figure, with its unit.
    pub figure: String,
    /// The measured value.
    pub spread: Spread,
}

/// The results of a benchmark. Their text form has a line of tab-separated values for each row.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Results {
    /// One line on the machine and the scale, without which the figures cannot be interpreted.
    pub setting: String,
    /// Remarks of one line each, such as the reason for a skipped scenario.
    pub notes: Vec<String>,
    /// The rows in the order of their measurement.
    pub rows: Vec<Row>,
}

impl Results {
    /// Adds a row for each of the named figures.
    pub fn add<'a>(
        &mut self,
        scenario: &str,
        system: &str,
        figures: impl IntoIterator<Item = (&'a str, Spread)>,
    ) {
        for (figure, spread) in figures {
            self.rows.push(Row {
                scenario: scenario.to_owned(),
                system: system.to_owned(),
                figure: figure.to_owned(),
                spread,
            });
        }
    }

    /// Adds the median and the range of each figure that the runs have measured.
    pub fn add_runs<Name: AsRef<str>>(
        &mut self,
        scenario: &str,
        system: &str,
        runs: &[Vec<(Name, f64)>],
    ) {
        for (figure, values) in values_by_figure(runs) {
            self.add(scenario, system, [(figure, Spread::of(values))]);
        }
    }

    /// Returns a figure of a system in a scenario, if it was measured.
    pub fn get(&self, scenario: &str, system: &str, figure: &str) -> Option<Spread> {
        let is_wanted =
            |row: &&Row| row.scenario == scenario && row.system == system && row.figure == figure;
        Some(self.rows.iter().find(is_wanted)?.spread)
    }
}

/// Returns the values of each figure in all runs. The figures keep their order.
pub fn values_by_figure<Name: AsRef<str>>(runs: &[Vec<(Name, f64)>]) -> Vec<(&str, Vec<f64>)> {
    let mut figures: Vec<(&str, Vec<f64>)> = Vec::new();
    for (name, value) in runs.iter().flatten() {
        let name = name.as_ref();
        match figures.iter_mut().find(|(known, _)| *known == name) {
            Some((_, values)) => values.push(*value),
            None => figures.push((name, vec![*value])),
        }
    }
    figures
}

impl fmt::Display for Results {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "{COMMENT}{}", self.setting)?;
        for note in &self.notes {
            writeln!(out, "{COMMENT}{note}")?;
        }

        writeln!(out, "{HEADER}")?;
        for row in &self.rows {
            let Spread { value, rounds, .. } = row.spread;
            let [low, high] = row.spread.range;
            write!(out, "{}\t{}\t{}\t", row.scenario, row.system, row.figure)?;
            writeln!(out, "{value}\t{low}\t{high}\t{rounds}")?;
        }
        Ok(())
    }
}

impl FromStr for Results {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (above, table) = text.split_once(HEADER).ok_or("the table has no header")?;
        let mut comments = above.lines().filter_map(|line| line.strip_prefix(COMMENT));

        let row = |line| parse_row(line).ok_or_else(|| format!("invalid row {line:?}"));
        Ok(Results {
            setting: comments.next().unwrap_or_default().to_owned(),
            notes: comments.map(str::to_owned).collect(),
            rows: table.trim().lines().map(row).collect::<Result<_, _>>()?,
        })
    }
}

fn parse_row(line: &str) -> Option<Row> {
    let cells = Vec::from_iter(line.split('\t'));
    let [scenario, system, figure, value, low, high, rounds] = cells.try_into().ok()?;
    Some(Row {
        scenario: scenario.to_owned(),
        system: system.to_owned(),
        figure: figure.to_owned(),
        spread: Spread {
            value: value.parse().ok()?,
            range: [low.parse().ok()?, high.parse().ok()?],
            rounds: rounds.parse().ok()?,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second run has the highest latency, but not the median rate.
    #[test]
    fn medians_are_separate_for_each_figure() {
        let run = |rate, latency| vec![("rate", rate), ("latency", latency)];
        let mut results = Results::default();

        results.add_runs(
            "s",
            "a",
            &[run(10.0, 5.0), run(30.0, 900.0), run(20.0, 1.0)],
        );
        results.add_runs("s", "b", &[run(7.0, 2.0)]);

        let found = |system, figure| {
            let spread = results.get("s", system, figure).unwrap();
            (spread.value, spread.range, spread.rounds)
        };
        assert_eq!(found("a", "rate"), (20.0, [10.0, 30.0], 3));
        assert_eq!(found("a", "latency"), (5.0, [1.0, 900.0], 3));
        assert_eq!(found("b", "rate"), (7.0, [7.0, 7.0], 1));
    }

    #[test]
    fn text_keeps_all_results_and_a_cut_row_is_refused() {
        let mut results = Results {
            setting: "two cores".to_owned(),
            notes: vec!["skipped a load".to_owned()],
            rows: Vec::new(),
        };
        let latency = Spread::of(vec![0.1, 1.0 / 3.0, 2e9]);
        results.add("a load", "a system", [("p50, us", latency)]);

        let text = results.to_string();

        assert_eq!(text.parse(), Ok(results));
        let (cut, _) = text.rsplit_once('\t').unwrap();
        assert!(cut.parse::<Results>().is_err());
    }
}
