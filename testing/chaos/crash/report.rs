//! The added results of all parts.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use anyhow::Result;
use serde_json::{Map, Value, json};

use crate::parts::Part;
use crate::run::PartResult;

/// The name of a count, and its label in the table.
type Count = (&'static str, &'static str);

/// The counts of every report, in order.
const COUNTS: [&[Count]; 3] = [&CUT_COUNTS, &IMAGE_COUNTS, &OTHER_COUNTS];

const CUT_COUNTS: [Count; 12] = [
    ("kills", "killed processes"),
    ("power_cuts", "power cuts, also during recovery"),
    ("cut_refused", "  stores refused"),
    ("cut_wal_gaps", "  borrowed, with a gap in the WALs"),
    ("acknowledged", "  writes acknowledged"),
    ("lost", "  acknowledged writes lost"),
    ("hard_state_regressed", "  terms or votes lost"),
    ("holes", "  logs with gaps"),
    (
        "cuts_with_own_writes_lost",
        "  application's unsynced data lost",
    ),
    ("control_rounds", "control: power cuts without syncs"),
    ("control_rounds_with_loss", "  with the expected loss"),
    ("weak_controls", "  runs with too few losses"),
];

const IMAGE_COUNTS: [Count; 13] = [
    ("images", "images with a volatile cache"),
    ("images_in_recovery", "  cut during a recovery"),
    ("images_in_manifest_sync", "  cut during a MANIFEST's sync"),
    ("images_with_manifest_gap", "    with its first sector lost"),
    ("images_repaired", "  opened after a MANIFEST repair"),
    ("images_refused", "  stores refused"),
    ("images_with_wal_gap", "  borrowed, with a gap in the WALs"),
    ("images_with_loss", "  with acknowledged writes lost"),
    ("image_wrong_states", "  wrong states"),
    (
        "images_with_own_writes_lost",
        "  application's unsynced data lost",
    ),
    ("control_images", "control: images without syncs"),
    ("control_images_with_loss", "  with the expected loss"),
    ("images_unmountable", "further images that did not mount"),
];

const OTHER_COUNTS: [Count; 10] = [
    ("io_points", "I/O calls made to fail"),
    ("io_point_runs", "  runs"),
    ("io_point_violations", "  violations"),
    ("corruption_cases", "corrupt files"),
    ("corruption_silent", "  undetected"),
    ("torn_cases", "torn writes"),
    ("torn_refused", "  stores refused"),
    ("disk_full_runs", "full disks"),
    ("disk_full_violations", "  violations"),
    ("failed_parts", "failed parts"),
];

/// The counts that must be zero.
const VIOLATIONS: [&str; 14] = [
    "cut_refused",
    "lost",
    "hard_state_regressed",
    "holes",
    "weak_controls",
    "images_refused",
    "images_with_loss",
    "image_wrong_states",
    "io_point_violations",
    "corruption_silent",
    "torn_refused",
    "disk_full_violations",
    "power_cut_wrong",
    "failed_parts",
];

/// The sums of all counts.
#[derive(Default)]
pub struct Report {
    counts: BTreeMap<String, u64>,
    seeds: Map<String, Value>,
    /// The reason for each skipped test.
    skipped: BTreeMap<String, String>,
}

impl Report {
    /// Adds the result of a part.
    pub fn add(&mut self, part: &Part, seed: u64, result: PartResult) {
        for (name, value) in result.counts {
            *self.counts.entry(name).or_default() += value;
        }
        *self.counts.entry("failed_parts".to_owned()).or_default() += u64::from(!result.passed);
        self.seeds.insert(part.name.to_owned(), json!(seed));
        self.skipped.extend(result.skipped);
    }

    /// Returns whether there are no violations.
    pub fn is_clean(&self) -> bool {
        VIOLATIONS
            .iter()
            .all(|name| self.get(name).unwrap_or(0) == 0)
    }

    fn get(&self, name: &str) -> Option<u64> {
        self.counts.get(name).copied()
    }

    /// Formats the report as JSON; missing counts are `null`.
    pub fn to_json(&self) -> Result<String> {
        let mut fields = Map::new();
        for (name, _) in COUNTS.concat() {
            fields.insert(name.to_owned(), json!(self.get(name)));
        }
        for (name, value) in &self.counts {
            fields.entry(name.clone()).or_insert_with(|| json!(value));
        }
        fields.insert("seeds".to_owned(), Value::Object(self.seeds.clone()));
        fields.insert("skipped".to_owned(), json!(self.skipped));
        Ok(serde_json::to_string_pretty(&fields)? + "\n")
    }

    /// Formats the report as text.
    pub fn table(&self) -> String {
        let mut text = String::new();
        for (test, reason) in &self.skipped {
            let _ = writeln!(text, "SKIPPED {test} {reason}");
        }

        for (name, label) in COUNTS.concat() {
            let Some(value) = self.get(name) else {
                continue;
            };
            let is_violation = value > 0 && VIOLATIONS.contains(&name);
            let mark = if is_violation { "  VIOLATION" } else { "" };
            let _ = writeln!(text, "{label:34} {value:>10}{mark}");
        }
        let _ = writeln!(text, "{:34} {:>10}", "skipped tests", self.skipped.len());
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parts::Program;
    use crate::run::skipped_tests;

    fn result(passed: bool, counts: &[(&str, u64)]) -> PartResult {
        PartResult {
            passed,
            counts: counts.iter().map(|(k, v)| ((*k).to_owned(), *v)).collect(),
            skipped: BTreeMap::new(),
        }
    }

    fn report(parts: Vec<PartResult>) -> Report {
        let part = Part::new("a part", Program::Faults, &[]);
        let mut report = Report::default();
        parts
            .into_iter()
            .for_each(|result| report.add(&part, 7, result));
        report
    }

    #[test]
    fn report_adds_counts_and_marks_missing_ones_as_null() {
        let report = report(vec![
            result(true, &[("power_cuts", 3), ("lost", 0)]),
            result(true, &[("power_cuts", 4)]),
        ]);
        let json: Value = serde_json::from_str(&report.to_json().unwrap()).unwrap();
        assert_eq!(json["power_cuts"], 7);
        assert_eq!(json["io_points"], Value::Null);
        assert_eq!(json["seeds"]["a part"], 7);
        assert!(report.is_clean());
    }

    #[test]
    fn report_names_and_counts_each_skipped_test_once() {
        let mut part = result(true, &[]);
        part.skipped = skipped_tests("SKIPPED a::b (needs root)\nSKIPPED a::b (needs root)\n");

        let report = report(vec![part]);

        let table = report.table();
        let words: Vec<&str> = table.split_whitespace().collect();
        assert_eq!(
            words.join(" "),
            "SKIPPED a::b (needs root) failed parts 0 skipped tests 1"
        );
        assert!(report.is_clean());
    }

    #[test]
    fn report_is_clean_without_violations_failures_and_weak_control() {
        for name in VIOLATIONS {
            assert!(
                !report(vec![result(true, &[(name, 1)])]).is_clean(),
                "{name}"
            );
        }
        assert!(!report(vec![result(false, &[])]).is_clean());
        assert!(!report(vec![result(true, &[("weak_controls", 1)])]).is_clean());
    }
}
