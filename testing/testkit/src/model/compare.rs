//! Comparison of all readable data.

use std::fmt::Debug;
use std::io::Read;

use raft::eraftpb::{Entry, Snapshot};
use raft::util::limit_size;
use raft::{GetEntriesContext, Storage, StorageError};
use raft_rocks::{RaftMachineStorage, RaftMessage, SnapshotReference, keys};

use super::database::APPLICATION_FAMILY;
use super::group::{Group, Refusal};
use super::harness::{Checked, Harness};
use super::resolve::{
    METADATA_NAMES, show_conf_state, show_entries, show_hard_state, show_snapshot,
};
use crate::records::Records;

/// The number of compared application keys: those that a script may write, and one more.
const KEYS: u8 = 5;

impl Harness {
    /// Compares all readable data of the store with the model.
    pub(super) fn compare(&self) -> Checked {
        let present: Vec<u64> = self
            .groups
            .iter()
            .filter(|(_, group)| group.exists)
            .map(|(id, _)| *id)
            .collect();
        let found = self.must("groups()", self.store()?.groups())?;
        self.check_equal("groups()", &present, &found)?;
        self.compare_application()?;

        let reports = self.store()?.health().corruption;
        let corrupt_group = reports.iter().find_map(|report| report.group);
        self.check_equal("the corrupt group in health()", &None, &corrupt_group)?;

        for (id, group) in &self.groups {
            let storage = self.storage(*id)?;
            self.compare_keys(*id, group)?;
            self.compare_bounds(&storage, group)?;
            self.compare_states(&storage, group)?;
            self.compare_metadata(&storage, group)?;
            self.compare_terms(&storage, group)?;
            self.compare_entries(&storage, group)?;
            self.compare_limited_entries(&storage, group)?;
            self.compare_entries_beyond(&storage, group)?;
            self.compare_snapshot(&storage, group)?;
        }
        Ok(())
    }

    fn check_equal<T: PartialEq + Debug>(&self, what: &str, expected: &T, found: &T) -> Checked {
        if expected == found {
            return Ok(());
        }
        self.differ(what, format!("{expected:?}"), format!("{found:?}"))
    }

    fn check_entries(&self, what: &str, expected: &[Entry], found: &[Entry]) -> Checked {
        let mut pairs = expected.iter().zip(found);
        let what = match pairs.find(|(expected, found)| expected != found) {
            Some((expected, _)) => format!("{what}, first at entry {}", expected.index),
            None if expected.len() == found.len() => return Ok(()),
            None => format!("{what}, in their number"),
        };
        self.differ(what, show_entries(expected), show_entries(found))
    }

    fn compare_application(&self) -> Checked {
        let database = self.store()?.database();
        for key in 0..KEYS {
            let expected = self.application.get(&key).map(|value| vec![*value]);
            let found = self.must(
                "the application's keys",
                database.get(APPLICATION_FAMILY, [key]),
            )?;
            self.check_equal("the application's keys", &expected, &found)?;
        }
        Ok(())
    }

    /// Compacted, truncated and replaced entries must be deleted, or they would fill the disk or
    /// reappear.
    fn compare_keys(&self, id: u64, group: &Group) -> Checked {
        let low = keys::entry(id, 0);
        let high = keys::entries_end(id);
        let database = self.store()?.database();
        let rows = self.must("the keys", database.scan(self.log_family(), low..high))?;
        let in_segments = self.must(
            "the segments",
            Records(self.store()?.raw_database()).entries(id),
        )?;

        let mut found = Vec::new();
        for row in rows.chain(in_segments.into_iter().map(Ok)) {
            let (key, _) = self.must("the keys of entries", row)?;
            match keys::parse(&key) {
                Some(keys::Key::Entry(_, index)) => found.push(index),
                _ => return self.differ("the keys of entries", "no other", keys::display(&key)),
            }
        }

        let expected: Vec<u64> = group.entries.iter().map(|entry| entry.index).collect();
        self.check_equal("the keys of entries", &expected, &found)
    }

    fn compare_bounds(&self, storage: &RaftMachineStorage, group: &Group) -> Checked {
        let first = group.first_index();
        let last = group.last_index();
        self.check_equal("log_range", &(first..last + 1), &storage.log_range())?;
        self.check_equal(
            "raft's first_index",
            &Some(first),
            &storage.first_index().ok(),
        )?;
        self.check_equal("raft's last_index", &Some(last), &storage.last_index().ok())?;
        self.check_equal("applied_index", &group.applied, &storage.applied_index())?;

        let persisted = storage.persisted_index();
        if persisted > last || (self.is_durable && persisted != last) {
            return self.differ("persisted_index", last, persisted);
        }
        Ok(())
    }

    fn compare_states(&self, storage: &RaftMachineStorage, group: &Group) -> Checked {
        let expected = (
            show_hard_state(&group.hard_state),
            show_conf_state(&group.conf_state),
        );
        let found = (
            show_hard_state(&storage.hard_state()),
            show_conf_state(&storage.conf_state()),
        );
        self.check_equal("hard_state, conf_state", &expected, &found)?;

        if !self.is_durable {
            // The call would sync, and so hide the unsynced writes from the next steps.
            return Ok(());
        }

        // A starting node has at least the term of its last entry, and no vote in a raised term.
        let mut starting = group.hard_state.clone();
        let last_entry = group.entries.last();
        let last_term = last_entry.map_or(group.truncated_term, |entry| entry.term);
        if starting.term < last_term {
            starting.term = last_term;
            starting.vote = raft::INVALID_ID;
        }
        let expected = (show_hard_state(&starting), expected.1);

        match storage.initial_state() {
            Ok(state) => {
                let found = (
                    show_hard_state(&state.hard_state),
                    show_conf_state(&state.conf_state),
                );
                self.check_equal("initial_state", &expected, &found)
            }
            Err(error) => self.differ("initial_state", "success", error),
        }
    }

    fn compare_metadata(&self, storage: &RaftMachineStorage, group: &Group) -> Checked {
        self.check_equal("creation_id", &group.creation_id, &storage.creation_id())?;

        // The first name is empty, so it is a prefix of all records. The other differs between
        // steps.
        let names = [
            METADATA_NAMES.first(),
            METADATA_NAMES.get(self.step_number() % METADATA_NAMES.len()),
        ];
        for name in names.into_iter().flatten() {
            let found = self.must("metadata", storage.metadata(name))?;
            self.check_equal("metadata", &group.metadata.get(*name), &found.as_ref())?;

            let mut expected = Vec::from_iter(group.metadata.clone());
            expected.retain(|(other, _)| other.starts_with(name));
            let found = self.must("metadata_with_prefix", storage.metadata_with_prefix(name))?;
            self.check_equal("metadata_with_prefix", &expected, &found)?;
        }
        Ok(())
    }

    /// Compares the term of each entry, and the refusals beyond both ends of the log.
    fn compare_terms(&self, storage: &RaftMachineStorage, group: &Group) -> Checked {
        let from = group.truncated_index.saturating_sub(2);
        for index in (from..=group.last_index() + 2).chain([u64::MAX]) {
            let expected = group.term(index);
            let found = storage.term_at(index).map_err(|error| Refusal::of(&error));
            self.check_equal(&format!("term({index})"), &expected.map_err(Some), &found)?;

            let found = Storage::term(storage, index).map_err(|error| refusal_of(&error));
            self.check_equal(
                &format!("raft's term({index})"),
                &expected.map_err(Some),
                &found,
            )?;
        }
        Ok(())
    }

    fn compare_entries(&self, storage: &RaftMachineStorage, group: &Group) -> Checked {
        let first = group.first_index();
        let end = group.last_index() + 1;
        let found = self.must("entries", storage.read_entries(first..end, None))?;
        self.check_entries("entries", &group.entries, &found)?;

        let found = self.must("an empty range", storage.read_entries(end..end, 0))?;
        self.check_entries("an empty range", &[], &found)
    }

    /// Compares three reads with a size limit. `limit_size` of raft-rs gives the expected result.
    fn compare_limited_entries(&self, storage: &RaftMachineStorage, group: &Group) -> Checked {
        let first = group.first_index();
        let end = group.last_index() + 1;
        let length = end - first;
        if length == 0 {
            return Ok(());
        }

        for round in 0..3 {
            // The factors are arbitrary. They only vary the range between steps and rounds.
            let seed = self.step_number() as u64 * 7 + round * 5;
            let low = first + seed % length;
            let high = low + 1 + (seed / 3) % (end - low);
            let mut expected = group.entries(low, high);

            // The limit is the size of up to three entries, or one byte less or more.
            let fitting_entries = expected.iter().take((seed % 4) as usize);
            let exact_bytes: u64 = fitting_entries.map(|entry| entry.size()).sum();
            let limit = (exact_bytes + seed % 3).saturating_sub(1);
            limit_size(&mut expected, Some(limit));

            let what = format!("entries({low}, {high}, {limit})");
            let found = self.must(&what, storage.read_entries(low..high, limit))?;
            self.check_entries(&what, &expected, &found)?;

            let can_async = round == 0;
            let context = GetEntriesContext::empty(can_async);
            match Storage::entries(storage, low, high, limit, context) {
                Ok(found) => self.check_entries(&format!("raft's {what}"), &expected, &found)?,
                Err(error) => return self.differ(format!("raft's {what}"), "success", error),
            }
        }
        Ok(())
    }

    /// Checks that the store refuses ranges that reach beyond either end of the log.
    fn compare_entries_beyond(&self, storage: &RaftMachineStorage, group: &Group) -> Checked {
        let first = group.first_index();
        let end = group.last_index() + 1;
        for (low, high, expected) in [
            (first - 1, end, Refusal::Compacted),
            (first, end + 1, Refusal::Unavailable),
            (end, u64::MAX, Refusal::Unavailable),
        ] {
            let found = storage.read_entries(low..high, None);
            let found = found.map_err(|error| Refusal::of(&error));
            let what = format!("entries({low}, {high})");
            self.check_equal(&what, &Some(Some(expected)), &found.err())?;
        }
        Ok(())
    }

    fn compare_snapshot(&self, storage: &RaftMachineStorage, group: &Group) -> Checked {
        let expected = group.snapshot.as_ref();
        let metadata = expected.map(|snapshot| snapshot.get_metadata().clone());
        self.check_equal("snapshot_metadata", &metadata, &storage.snapshot_metadata())?;

        let mut data = None;
        if let Some(mut reader) = self.must("open_snapshot", storage.open_snapshot())? {
            let mut read = Vec::new();
            self.must("the snapshot's data", reader.read_to_end(&mut read))?;
            data = Some(read);
        }
        let expected_data = expected.map(|snapshot| snapshot.data.to_vec());
        self.check_equal("the snapshot's data", &expected_data, &data)?;

        let index = group.snapshot_index();
        for request_index in [0, index, index + 1] {
            let is_served = index > 0 && index >= request_index && index >= group.truncated_index;
            let expected = if is_served { expected } else { None };
            self.compare_served(storage, request_index, expected)?;
        }
        Ok(())
    }

    /// Compares the snapshot that raft-rs gets. Without `expected`, it must be temporarily
    /// unavailable.
    fn compare_served(
        &self,
        storage: &RaftMachineStorage,
        request_index: u64,
        expected: Option<&Snapshot>,
    ) -> Checked {
        let what = format!("raft's snapshot({request_index})");
        match (storage.snapshot(request_index, 0), expected) {
            (Ok(found), Some(expected)) => {
                let is_equal = found.get_metadata() == expected.get_metadata()
                    && self.has_data_of(&found, expected);
                if !is_equal {
                    return self.differ(what, show_snapshot(expected), show_snapshot(&found));
                }
                Ok(())
            }
            (Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable)), None) => Ok(()),
            (Ok(found), None) => {
                self.differ(what, "temporarily unavailable", show_snapshot(&found))
            }
            (Err(error), Some(expected)) => self.differ(what, show_snapshot(expected), error),
            (Err(error), None) => self.differ(what, "temporarily unavailable", error),
        }
    }

    /// Returns whether `found` has the data of `expected`, or a reference to it if the options say
    /// so.
    fn has_data_of(&self, found: &Snapshot, expected: &Snapshot) -> bool {
        if !self.has_references() {
            return found.data == expected.data;
        }

        let metadata = expected.get_metadata();
        SnapshotReference::from_bytes(&found.data).is_ok_and(|reference| {
            reference.index == metadata.index
                && reference.term == metadata.term
                && reference.data_bytes == expected.data.len() as u64
        })
    }
}

fn refusal_of(error: &raft::Error) -> Option<Refusal> {
    match error {
        raft::Error::Store(StorageError::Compacted) => Some(Refusal::Compacted),
        raft::Error::Store(StorageError::Unavailable) => Some(Refusal::Unavailable),
        _ => None,
    }
}
