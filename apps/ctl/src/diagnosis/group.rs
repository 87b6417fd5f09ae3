//! Findings of a group.

use raft_rocks::internal::record::{FirstIndex, LastIndex};
use raft_rocks::keys::{self, Meta};

use super::finding::{Code, Finding};
use crate::scan::log::{Fault, Problem};
use crate::scan::{GroupScan, MachineData, RecordFault};

/// Returns the findings of a group. They are empty if and only if an open accepts the group, and
/// its state machine has the snapshot that it is known to need.
pub fn findings(scan: &GroupScan) -> Vec<Finding> {
    let mut examination = Examination {
        scan,
        group: scan.states.group,
        commit: scan.states.commit().unwrap_or(u64::MAX),
        findings: Vec::new(),
    };
    examination.check_needed_snapshot();

    // Any other fault that an open accepts lies outside the log, where no read reaches.
    let Some(refusal) = &scan.refusal else {
        return examination.findings;
    };

    examination.check_records();
    examination.check_entries();
    examination.check_scan();
    examination.check_bounds();
    examination.check_uncommit_index();
    examination.check_snapshot_file();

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

/// Collects the findings of a group.
struct Examination<'a> {
    scan: &'a GroupScan,
    group: u64,
    /// The commit index, or `u64::MAX` if the hard state is lost: then every entry may be
    /// committed.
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

    fn check_needed_snapshot(&mut self) {
        if self.scan.lacks_needed_snapshot() {
            let key = keys::meta(self.group, Meta::Snapshot);
            let expected = "the snapshot of a state machine in memory";
            let meaning = meaning_of_record(Meta::Snapshot);
            self.add(Code::RecordMissing, &key, expected, "none", meaning);
        }
    }

    fn check_records(&mut self) {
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

    fn check_entries(&mut self) {
        let first = self
            .scan
            .states
            .first
            .as_ref()
            .map_or(0, |first| first.first_index);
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

    /// Reports a failed scan of the log, unless an unreadable entry explains it.
    fn check_scan(&mut self) {
        let log = &self.scan.log;
        let is_explained = log
            .problems
            .iter()
            .any(|problem| problem.fault == Fault::Unreadable);

        if let Some(cause) = &log.scan_failure
            && !is_explained
        {
            let key = keys::entry(self.group, log.lowest_stored.unwrap_or(0));
            let meaning =
                "a corrupt SST file stops the scan of this log, so the group does not open";
            self.add(Code::SstCorrupt, &key, "a readable log", cause, meaning);
        }
    }

    /// Explains the loss of the entries `low..=high`.
    fn meaning_of_loss(&self, low: u64, high: u64) -> &'static str {
        let snapshot = self.scan.states.snapshot.as_ref();
        let snapshot_index = snapshot.map_or(0, |snapshot| snapshot.index);
        let conf_state = self.scan.states.conf_state.as_ref();
        let applied = conf_state.map_or(0, |state| state.applied);

        if self.scan.data == MachineData::Applied && high <= applied {
            "the state machine has applied these entries, and its data in the store is intact"
        } else if high <= snapshot_index {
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
    fn check_bounds(&mut self) {
        let states = &self.scan.states;
        let (Ok(first), Ok(last)) = (&states.first, &states.last) else {
            return;
        };

        self.check_ends_of_log(first, last);
        self.check_last_index(last);
        self.check_commit_index(first, last);
    }

    /// Reports entries that are missing at the end or at the start of the recorded range.
    fn check_ends_of_log(&mut self, first: &FirstIndex, last: &LastIndex) {
        let log = &self.scan.log;
        let end = log.highest.max(first.truncated_index);
        if last.last_index > end {
            let meaning = self.meaning_of_loss(end + 1, last.last_index);
            let expected = format!("entries up to the last index, {}", last.last_index);
            let key = keys::entry(self.group, end + 1);
            self.add(Code::Hole, &key, expected, "the end of the log", meaning);
        }

        if let Some(lowest) = log.lowest_stored
            && lowest > first.first_index
        {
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
    }

    fn check_last_index(&mut self, last: &LastIndex) {
        let log = &self.scan.log;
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
    }

    fn check_commit_index(&mut self, first: &FirstIndex, last: &LastIndex) {
        let log = first.truncated_index..=last.last_index;
        if self.commit != u64::MAX && !log.contains(&self.commit) {
            let meaning = "entries that this node knew to be committed are missing; raft cannot \
                           start";
            let key = keys::meta(self.group, Meta::HardState);
            let expected = format!("a commit index in {log:?}");
            self.add(Code::CommitOutside, &key, expected, self.commit, meaning);
        }
    }

    /// Checks the record of the first uncommitted index, which must follow the commit index.
    fn check_uncommit_index(&mut self) {
        let states = &self.scan.states;
        let (Ok(uncommit), Ok(hard_state), Ok(last)) =
            (&states.uncommit, &states.hard_state, &states.last)
        else {
            return;
        };

        let expected = hard_state.commit.max(last.commit).checked_add(1);
        if let Some(expected) = expected
            && expected != uncommit.uncommit_index
        {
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

    fn check_snapshot_file(&mut self) {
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

/// Explains the loss of a record.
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
