//! Findings of a group.

use raft_rocks::keys::{self, Meta};

use super::finding::{Code, Finding};
use crate::scan::log::{Fault, Problem};
use crate::scan::{GroupScan, RecordFault};

/// Returns the findings of a group; none exactly when an open accepts it.
pub fn findings(scan: &GroupScan) -> Vec<Finding> {
    // A fault that an open accepts lies outside the log, where no read reaches.
    let Some(refusal) = &scan.refusal else {
        return Vec::new();
    };
    let mut examination = Examination {
        scan,
        group: scan.states.group,
        commit: scan.states.commit().unwrap_or(u64::MAX),
        findings: Vec::new(),
    };
    examination.records();
    examination.entries();
    examination.bounds();
    examination.uncommit_index();
    examination.snapshot_file();
    let mut findings = examination.findings;
    if findings.is_empty() {
        let meaning = "bounds, states and snapshot contradict each other; which of them is right \
                       is unknown";
        let group = Some(scan.states.group);
        findings.push(Finding::from_error(
            Code::Invariant,
            group,
            refusal,
            meaning,
        ));
    }
    findings
}

struct Examination<'a> {
    scan: &'a GroupScan,
    group: u64,
    /// `u64::MAX` if the hard state is lost: then every entry may be committed.
    commit: u64,
    findings: Vec<Finding>,
}

impl Examination<'_> {
    fn add(
        &mut self,
        code: Code,
        key: &[u8],
        expected: impl Into<String>,
        found: impl ToString,
        meaning: &'static str,
    ) {
        self.findings.push(Finding {
            code,
            group: Some(self.group),
            at: keys::display(key),
            expected: expected.into(),
            found: found.to_string(),
            meaning,
        });
    }

    fn records(&mut self) {
        for (meta, fault) in self.scan.states.faults() {
            let code = match fault {
                RecordFault::Missing => Code::RecordMissing,
                RecordFault::Corrupt(_) => Code::RecordCorrupt,
            };
            let key = keys::meta(self.group, meta);
            self.add(
                code,
                &key,
                "the record that was written",
                fault,
                meaning_of_record(meta),
            );
        }
        if let Some(error) = &self.scan.metadata_corruption {
            let meaning = "state of the layer above is lost, such as the node's identity or vote";
            let finding =
                Finding::from_error(Code::RecordCorrupt, Some(self.group), error, meaning);
            self.findings.push(finding);
        }
    }

    fn entries(&mut self) {
        let first = self.scan.states.first.as_ref().map_or(0, |f| f.first_index);
        for problem in self.scan.log.problems_from(first) {
            let Problem {
                low,
                high,
                fault,
                detail,
            } = problem;
            let code = match fault {
                Fault::Missing => Code::Hole,
                Fault::Corrupt => Code::EntryCorrupt,
                Fault::FallingTerm => Code::TermsFall,
                Fault::Unreadable => Code::SstCorrupt,
            };
            let expected = match high - low {
                0 => "an entry".to_owned(),
                more => format!("{} entries up to {high}", more + 1),
            };
            let meaning = self.meaning_of_loss(*low, *high);
            self.add(
                code,
                &keys::entry(self.group, *low),
                expected,
                detail,
                meaning,
            );
        }
    }

    fn meaning_of_loss(&self, low: u64, high: u64) -> &'static str {
        let snapshot = self.scan.states.snapshot.as_ref().map_or(0, |s| s.index);
        if high <= snapshot {
            "the snapshot covers it; nothing is lost if the snapshot is intact"
        } else if low > self.commit {
            "the lost entries may be committed: a leader may have counted this node's \
             acknowledgement, so they may have one copy fewer than the cluster assumes"
        } else {
            "a committed entry is lost on this node; its log could differ from that of the \
             cluster"
        }
    }

    /// Compares the recorded bounds with the entries.
    fn bounds(&mut self) {
        let (states, log) = (&self.scan.states, &self.scan.log);
        let (Ok(first), Ok(last)) = (&states.first, &states.last) else {
            return;
        };
        let end = log.highest.max(first.truncated_index);
        if last.last_index > end {
            let meaning = self.meaning_of_loss(end + 1, last.last_index);
            let expected = format!("entries up to the last index, {}", last.last_index);
            let key = keys::entry(self.group, end + 1);
            self.add(Code::Hole, &key, expected, "the end of the log", meaning);
        }
        if let Some(lowest) = log.lowest().filter(|lowest| *lowest > first.first_index) {
            let meaning = self.meaning_of_loss(first.first_index, lowest - 1);
            let expected = format!("the first entry, {}", first.first_index);
            let key = keys::entry(self.group, first.first_index);
            self.add(
                Code::Hole,
                &key,
                expected,
                format!("entry {lowest}"),
                meaning,
            );
        }
        let key = keys::meta(self.group, Meta::LastIndex);
        if last.last_index < log.highest {
            let meaning = "entries after the last index would be ignored; the record can be \
                           rebuilt from them";
            let expected = format!("last index {}", log.highest);
            self.add(
                Code::LastIndexWrong,
                &key,
                expected,
                last.last_index,
                meaning,
            );
        } else if let Some(term) = log.term(last.last_index)
            && term != last.last_term
        {
            let found = format!("term {}", last.last_term);
            let meaning = "the record can be rebuilt from the last entry";
            self.add(
                Code::LastIndexWrong,
                &key,
                format!("term {term}"),
                found,
                meaning,
            );
        }
        let log = first.truncated_index..=last.last_index;
        if self.commit != u64::MAX && !log.contains(&self.commit) {
            let meaning = "entries that this node knew to be committed are missing; raft cannot \
                           start";
            let key = keys::meta(self.group, Meta::HardState);
            let expected = format!("a commit index in {log:?}");
            self.add(Code::CommitOutside, &key, expected, self.commit, meaning);
        }
    }

    fn uncommit_index(&mut self) {
        let states = &self.scan.states;
        let (Ok(uncommit), Ok(hard_state), Ok(last)) =
            (&states.uncommit, &states.hard_state, &states.last)
        else {
            return;
        };
        let expected = hard_state.commit.max(last.commit).checked_add(1);
        if let Some(expected) = expected.filter(|index| *index != uncommit.uncommit_index) {
            let key = keys::meta(self.group, Meta::UncommitIndex);
            self.add(
                Code::UncommitIndexWrong,
                &key,
                expected.to_string(),
                uncommit.uncommit_index,
                meaning_of_record(Meta::UncommitIndex),
            );
        }
    }

    fn snapshot_file(&mut self) {
        if let Some(corruption) = &self.scan.snapshot_corruption {
            let meaning = "log and vote are intact, but a state machine that starts from the \
                           snapshot cannot start, and lagging followers cannot be served; copying \
                           the file back from a backup of this store repairs it";
            let group = Some(self.group);
            self.findings.push(Finding::from_error(
                Code::SnapshotFile,
                group,
                corruption,
                meaning,
            ));
        }
    }
}

fn meaning_of_record(meta: Meta) -> &'static str {
    match meta {
        Meta::FirstIndex => "the record can be rebuilt from the entries if they are complete",
        Meta::LastIndex => "the record can be rebuilt from the entries and the uncommit index",
        Meta::HardState => {
            "term and vote are lost: the node could vote twice in a term, two leaders could be \
             elected, and committed entries lost"
        }
        Meta::ConfState => {
            "members and applied index are lost: the node could count votes of the wrong members \
             and apply entries twice"
        }
        Meta::UncommitIndex => "the record of the last index has a copy of the commit index",
        Meta::Snapshot => {
            "a state machine that starts from the snapshot cannot start, and lagging followers \
             cannot be served"
        }
    }
}
