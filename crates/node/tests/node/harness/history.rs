//! The events that all nodes have to agree with.

use std::collections::{BTreeMap, BTreeSet};

use raft::eraftpb::{ConfChange, ConfChangeV2, ConfState, Entry, EntryType, Message, MessageType};
use raft::storage::MemStorage;
use raft::{Config, RawNode, StateRole};
use raft_rocks::{RaftMachineStorage, RaftMessage};
use raft_rocks_node::{Envelope, MembershipData, Outcome, stored_node};

use super::counters::{Counters, RESET, RESET_FROM};
use super::wire::Inspect;

#[derive(Debug)]
pub enum Request {
    Proposal {
        index: u64,
        term: u64,
    },
    /// A command of a follower. Its tag is unknown until its forward leaves.
    Forwarded {
        command: Vec<u8>,
        tag: Option<Vec<u8>>,
    },
    /// A configuration change that has no entry yet. The log ended before `index` at the request.
    HeldChange {
        index: u64,
        term: u64,
    },
    /// `committed` is the last entry that any node knew to be committed at the start of the read.
    Read {
        committed: u64,
    },
    Handover {
        term: u64,
    },
}

/// Invariants, each checked with every event:
/// 1. All nodes commit the same entry at an index.
/// 2. The data and the configuration of a node are those of all entries up to its applied index.
/// 3. A term has one leader, and a node votes once in it.
/// 4. A node sends only durable terms and acknowledgements, and still has them after any stop.
/// 5. A starting node knows the commit of each configuration change but the last. Otherwise its
///    majority need not overlap that of the others: raft-rs 0.7.0 asks for no sync of a commit
///    index, and removed voters can elect a node that has lost it but kept later entries. It also
///    knows the commit of each change that it has applied, because removed nodes may be gone.
/// 6. An outcome is true, and a read sees all entries that were committed before it began.
/// 7. The membership data of a node is committed, and never gets older. It is at least as new as the
///    applied entries.
/// 8. A forwarded command is committed at most once, and never if it has ended without an effect.
///    That holds up to the final log, because each later commit is checked too.
pub struct History {
    /// The committed membership data, by index.
    membership_values: BTreeMap<u64, Vec<u8>>,
    /// The index of the last membership data of each node.
    membership_indexes: BTreeMap<u64, u64>,
    pub entries: BTreeMap<u64, Entry>,
    /// The indexes of the committed entries that have a tag, by that tag.
    forwarded: BTreeMap<Vec<u8>, u64>,
    /// The tags of the commands that have ended without an effect.
    without_effect: BTreeSet<Vec<u8>>,
    /// The configurations, by the index from which they are in force.
    configurations: BTreeMap<u64, ConfState>,
    /// A node that only computes the configurations.
    changer: RawNode<MemStorage>,
    leaders: BTreeMap<u64, u64>,
    /// The candidates, by voter and term.
    votes: BTreeMap<(u64, u64), u64>,
    /// The highest term in the messages of each node, and the index that it has acknowledged in it.
    promises: BTreeMap<u64, (u64, u64)>,
    /// The index of the last change that each node has applied.
    applied_changes: BTreeMap<u64, u64>,
}

fn sorted(mut members: ConfState) -> ConfState {
    members.voters.sort_unstable();
    members.learners.sort_unstable();
    members.voters_outgoing.sort_unstable();
    members.learners_next.sort_unstable();
    members
}

pub fn is_change(entry: &Entry) -> bool {
    entry.get_entry_type() != EntryType::EntryNormal
}

/// Returns the membership data for a change that is requested at this index and term.
pub fn membership_value(index: u64, term: u64) -> Vec<u8> {
    format!("value {index} of term {term}").into()
}

impl History {
    pub fn new(initial_members: &[u64]) -> Self {
        let first = ConfState::from((initial_members.to_vec(), vec![]));
        let storage = MemStorage::new_with_conf_state(first.clone());
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        History {
            membership_values: [(0, Vec::new())].into(),
            membership_indexes: BTreeMap::new(),
            entries: BTreeMap::new(),
            forwarded: BTreeMap::new(),
            without_effect: BTreeSet::new(),
            configurations: [(0, first)].into(),
            changer: RawNode::new(&Config::new(u64::MAX), storage, &logger).unwrap(),
            leaders: BTreeMap::new(),
            votes: BTreeMap::new(),
            promises: BTreeMap::new(),
            applied_changes: BTreeMap::new(),
        }
    }

    /// Returns the history of a cluster that node `id` has forced. `storage` is its store after the
    /// jump, and `former_entries` are all entries that the store had or had applied before.
    pub fn forced(id: u64, former_entries: Vec<Entry>, storage: &RaftMachineStorage) -> Self {
        let mut start = Entry::default();
        start.index = storage.log_range().start - 1;
        start.term = storage.term_at(start.index).unwrap();

        let mut history = History::new(&[id]);
        history.membership_values.insert(start.index, Vec::new());
        let entries = former_entries.into_iter().chain([start]);
        history
            .entries
            .extend(entries.map(|entry| (entry.index, entry)));

        // The start replaces a former value, but stores none if there was none.
        if stored_node(storage).unwrap().unwrap().membership_data.index == 0 {
            history.membership_values.pop_last();
        }
        history
    }

    pub fn members_at(&self, index: u64) -> &ConfState {
        self.configurations.range(..=index).next_back().unwrap().1
    }

    /// Returns the highest committed index, which at first is that of the bootstrap snapshot.
    pub fn committed(&self) -> u64 {
        self.entries.last_key_value().map_or(1, |(index, _)| *index)
    }

    /// Records an entry that a node has committed, and checks invariants 1 and 8.
    pub fn on_committed(&mut self, entry: &Entry) {
        assert!(entry.index <= self.committed() + 1, "the history has a gap");
        if let Some(known) = self.entries.insert(entry.index, entry.clone()) {
            assert!(known == *entry, "two entries at index {}", entry.index);
            return;
        }

        if !entry.context.is_empty() {
            let tag = entry.context.to_vec();
            let index = entry.index;
            assert!(
                !self.without_effect.contains(&tag),
                "entry {index} was said to have no effect"
            );
            let earlier = self.forwarded.insert(tag, index);
            assert_eq!(earlier, None, "entry {index} repeats a forwarded command");
        }

        let changer = &mut self.changer;
        let data = &entry.data;
        let changed = match entry.get_entry_type() {
            EntryType::EntryNormal => return,
            EntryType::EntryConfChange => {
                changer.apply_conf_change(&ConfChange::from_bytes(data).unwrap())
            }
            EntryType::EntryConfChangeV2 => {
                changer.apply_conf_change(&ConfChangeV2::from_bytes(data).unwrap())
            }
        };

        // The context is the last field of an encoded change.
        let value_start = data.windows(6).rposition(|bytes| bytes == b"value ");
        if let Some(start) = value_start.filter(|_| changed.is_ok()) {
            self.membership_values
                .insert(entry.index, data[start..].into());
        }
        self.configurations
            .extend(changed.map(|members| (entry.index, sorted(members))));
    }

    /// Records the term, vote and acknowledgement in a message, and checks invariants 3 and 4.
    pub fn on_sent(&mut self, id: u64, envelope: &Envelope, storage: &RaftMachineStorage) {
        let term = envelope.term();
        let no_message = Message::default();
        let message = envelope.message().unwrap_or(&no_message);
        let mut index = 0;
        let mut vote = |candidate| {
            let first = *self.votes.entry((id, term)).or_insert(candidate);
            assert_eq!(first, candidate, "node {id} votes twice in term {term}");
        };
        match message.get_msg_type() {
            MessageType::MsgRequestPreVote | MessageType::MsgRequestPreVoteResponse => return,
            MessageType::MsgRequestVote => vote(id),
            MessageType::MsgRequestVoteResponse if !message.reject => vote(message.to),
            MessageType::MsgAppendResponse if !message.reject => index = message.index,
            _ => {}
        }

        // A later snapshot or the entries of a later term may have replaced the acknowledged ones.
        let is_replaced = term < storage.hard_state().term || index < storage.log_range().start;
        assert!(
            index <= storage.persisted_index() || is_replaced,
            "node {id} acknowledges entry {index}, which is not durable"
        );

        let promise = self.promises.entry(id).or_default();
        *promise = (term, index).max(*promise);
    }

    /// Checks invariants 4 and 5 on the store of a node that has just started.
    pub fn check_start(&self, id: u64, storage: &RaftMachineStorage) {
        let state = storage.hard_state();
        let end = storage.log_range().end;
        let stored = (state.term, end - 1);
        let promise = self.promises.get(&id);
        assert!(
            Some(&stored) >= promise,
            "node {id} has term and index {stored:?}, but has sent {promise:?}"
        );

        let change = self.applied_changes.get(&id);
        assert!(
            Some(&state.commit) >= change,
            "node {id} has forgotten the commit of {change:?}"
        );

        let uncommitted = storage.read_entries(state.commit + 1..end, None).unwrap();
        let changes = uncommitted.iter().filter(|entry| is_change(entry)).count();
        assert!(changes <= 1, "node {id} has {changes} uncommitted changes");
    }

    /// Checks that no other node has led in the term of this one (invariant 3). A leader counts
    /// once an entry of its term is durable.
    pub fn check_role(&mut self, node: &RawNode<RaftMachineStorage>) {
        let raft = &node.raft;
        if raft.state == StateRole::Leader
            && raft.raft_log.term(raft.raft_log.persisted) == Ok(raft.term)
        {
            let first = *self.leaders.entry(raft.term).or_insert(raft.id);
            assert_eq!(first, raft.id, "two leaders in term {}", raft.term);
        }
    }

    /// Checks that a leader counts only its durable entries towards a commit (invariant 4).
    pub fn check_own_copy(node: &RawNode<RaftMachineStorage>) {
        let raft = &node.raft;
        if raft.state == StateRole::Leader
            && let Some(own) = raft.prs().get(raft.id)
        {
            assert!(
                own.matched <= node.store().persisted_index(),
                "node {} counts its entry {}, which is not durable",
                raft.id,
                own.matched
            );
        }
    }

    /// Checks invariant 2. `counters` is the node's data, which is at `index`.
    pub fn check_state(
        &mut self,
        node: &RawNode<RaftMachineStorage>,
        (index, counters): (u64, Counters),
    ) {
        let raft = &node.raft;
        let storage = node.store();
        let id = raft.id;
        let applied = raft.raft_log.applied;
        let (change, _) = self.configurations.range(..=applied).next_back().unwrap();
        self.applied_changes.insert(id, *change);

        let in_force = (applied, raft.prs().conf().to_conf_state());
        let stored = (storage.applied_index(), storage.conf_state());
        for (index, members) in [in_force, stored].into_iter().filter(|at| at.0 > 0) {
            let expected = self.members_at(index);
            assert_eq!(
                &sorted(members),
                expected,
                "members of node {id} at {index}"
            );
        }
        assert!(
            counters == self.counters_at(index),
            "data of node {id} at {index}, with {applied} applied"
        );
    }

    /// Checks invariant 7 on a node that has applied the entries up to `applied`.
    pub fn check_membership_data(&mut self, id: u64, applied: u64, data: &MembershipData) {
        let index = data.index;
        let committed = self.membership_values.get(&index);
        assert_eq!(
            Some(&data.bytes),
            committed,
            "membership data of node {id} at {index}"
        );

        let previous = self.membership_indexes.insert(id, index).unwrap_or(0);
        assert!(
            index >= previous,
            "membership data of node {id} goes from {previous} to {index}"
        );

        let (due, _) = self
            .membership_values
            .range(..=applied)
            .next_back()
            .unwrap();
        assert!(
            index >= *due,
            "node {id} lacks the membership data at {due}"
        );
    }

    /// Returns the expected data after all committed commands up to `index`.
    fn counters_at(&self, index: u64) -> Counters {
        let mut counters = Counters::new();
        for (_, entry) in self.entries.range(..=index) {
            if entry.data == RESET.as_bytes() {
                counters.split_off(RESET_FROM);
            }
            if !is_change(entry) && !entry.data.is_empty() {
                *counters
                    .entry(str::from_utf8(&entry.data).unwrap().into())
                    .or_default() += 1;
            }
        }
        counters
    }

    /// Checks an outcome on a node whose data is at `applied`, and returns the name of its kind.
    pub fn check_outcome(
        &mut self,
        request: &Request,
        outcome: &Outcome<(u64, u64)>,
        applied: u64,
    ) -> &'static str {
        use Request::{Forwarded, Handover, HeldChange, Proposal, Read};

        let (is_true, kind) = match (request, outcome) {
            (Read { committed }, Outcome::Readable) => (applied >= *committed, "reads"),
            (Read { .. }, Outcome::Dropped) => (true, "dropped reads"),

            (Proposal { index, term }, Outcome::Applied(output)) => {
                let entry = &self.entries[index];
                let count = self.counters_at(*index)[str::from_utf8(&entry.data).unwrap()];
                (entry.term == *term && *output == (*index, count), "results")
            }
            (Proposal { index, term }, Outcome::MembersChanged) => {
                let mut since = self.configurations.range(*index..=applied);
                let is_complete = since.any(|(_, members)| members.voters_outgoing.is_empty());
                let is_applied =
                    self.entries[index].term == *term && self.configurations.contains_key(index);
                (is_applied && is_complete, "results")
            }
            (Proposal { index, term }, Outcome::Dropped) => {
                let is_replaced = match self.entries.get(index) {
                    Some(entry) => entry.term != *term,
                    None => self.entries[&applied].term > *term,
                };
                (is_replaced, "dropped proposals")
            }

            (Forwarded { command, tag }, _) => {
                self.judge_forwarded(command, tag.as_ref().unwrap(), outcome, applied)
            }
            (HeldChange { .. }, Outcome::Dropped) => (true, "dropped changes"),
            (Handover { term }, Outcome::HandedOver) => {
                (self.entries[&applied].term > *term, "handovers")
            }
            (Proposal { .. } | Handover { .. }, Outcome::Unknown) => (true, "unknown outcomes"),
            _ => (false, ""),
        };

        assert!(is_true, "{request:?} ends as {outcome:?} at {applied}");
        kind
    }

    /// Returns whether the outcome of a forwarded command is true so far, and the name of its kind.
    fn judge_forwarded(
        &mut self,
        command: &[u8],
        tag: &[u8],
        outcome: &Outcome<(u64, u64)>,
        applied: u64,
    ) -> (bool, &'static str) {
        let kind = match (outcome, self.forwarded.get(tag)) {
            (Outcome::Applied(output), Some(&index)) => {
                let count = self.counters_at(index)[str::from_utf8(command).unwrap()];
                let is_own = self.entries[&index].data == command && index <= applied;
                return (is_own && *output == (index, count), "forwarded results");
            }
            (Outcome::Unknown, _) => return (true, "unknown forwards"),
            (Outcome::Dropped, None) => "dropped forwards",
            (Outcome::Refused(_), None) => "refused forwards",
            _ => return (false, ""),
        };

        self.without_effect.insert(tag.into());
        (true, kind)
    }
}
