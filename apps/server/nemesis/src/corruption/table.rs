//! The results of many cases.

use std::collections::BTreeMap;
use std::fmt;

use super::case::{Case, End};

/// Columns of the table.
const ENDS: [&str; 4] = ["harmless", "healed", "refused", "silent"];

/// Numbers of cases by result.
#[derive(Clone, Debug, Default)]
pub struct Table {
    by_file: BTreeMap<String, [u64; 4]>,
    by_corruption: BTreeMap<String, [u64; 4]>,
    by_moment: BTreeMap<String, [u64; 4]>,
    total: [u64; 4],
}

impl Table {
    /// Counts a case.
    pub fn add(&mut self, case: &Case) {
        let end = match case.end {
            End::Harmless => 0,
            End::Healed => 1,
            End::Refused(_) => 2,
            End::Silent(_) => 3,
        };
        let (file, corruption) = match &case.strike {
            Some(strike) => (strike.file.clone(), strike.corruption.clone()),
            None => ("none".to_owned(), "none".to_owned()),
        };

        let moment = format!("{:?}", case.moment);
        let counts = [
            self.by_file.entry(file).or_default(),
            self.by_corruption.entry(corruption).or_default(),
            self.by_moment.entry(moment).or_default(),
            &mut self.total,
        ];
        for counts in counts {
            if let Some(count) = counts.get_mut(end) {
                *count += 1;
            }
        }
    }

    /// Returns the number of all cases.
    pub fn cases(&self) -> u64 {
        self.total.iter().sum()
    }

    /// Returns the number of cases in which the node has replaced its store.
    pub fn healed(&self) -> u64 {
        let [_, healed, ..] = self.total;
        healed
    }

    /// Returns whether every node returned with all data.
    pub fn is_clean(&self) -> bool {
        let [_, _, refused, silent] = self.total;
        refused + silent == 0
    }
}

impl fmt::Display for Table {
    fn fmt(&self, to: &mut fmt::Formatter) -> fmt::Result {
        for (title, rows) in [
            ("file", &self.by_file),
            ("corruption", &self.by_corruption),
            ("node", &self.by_moment),
        ] {
            write!(to, "{title:16} {:>8}", "cases")?;
            ENDS.iter().try_for_each(|end| write!(to, " {end:>8}"))?;
            writeln!(to, "   returned")?;
            for (name, counts) in rows {
                write_row(to, name, counts)?;
            }
            writeln!(to)?;
        }
        write_row(to, "total", &self.total)
    }
}

/// The last column is the share of nodes that returned as voters with all data.
fn write_row(to: &mut fmt::Formatter, name: &str, counts: &[u64; 4]) -> fmt::Result {
    let cases = counts.iter().sum::<u64>();
    let [harmless, healed, ..] = *counts;
    write!(to, "{name:16} {cases:>8}")?;
    counts
        .iter()
        .try_for_each(|count| write!(to, " {count:>8}"))?;
    let returned = 100.0 * (harmless + healed) as f64 / cases.max(1) as f64;
    writeln!(to, " {returned:>8.2} %")
}
