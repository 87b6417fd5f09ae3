//! The rules that hold after every event of a simulation.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};

use raft::eraftpb::{ConfState, Entry};
use raft_rocks_driver::NodeId;

/// The number of committed entries, from the last one backwards, that a new leader is checked for.
const COMPLETENESS_ENTRIES: usize = 200;

/// The name of a broken rule, and the evidence.
pub(crate) type Broken = (&'static str, String);

/// The past of one group, against which each new observation is checked.
#[derive(Default)]
pub(crate) struct Checks {
    /// The leader of each term.
    leaders: HashMap<u64, u64>,
    /// The candidate that each node has voted for, by the node and the term.
    votes: HashMap<(u64, u64), u64>,
    /// Every entry that a node has written, by its index and term.
    entries: HashMap<(u64, u64), WrittenEntry>,
    /// Every committed entry, by its index.
    committed: BTreeMap<u64, CommittedEntry>,
    /// The configurations by the index of their change.
    configurations: BTreeMap<u64, ConfState>,
    /// The hash of the machine's history after each command.
    histories: HashMap<u64, u64>,
    /// The nodes that committed changes have removed.
    retired: BTreeSet<u64>,
}

struct WrittenEntry {
    /// The term of the preceding entry, if any writer knew it.
    previous_term: Option<u64>,
    hash: u64,
}

struct CommittedEntry {
    term: u64,
    hash: u64,
    /// The term in which the commit was first known.
    known_in_term: u64,
}

fn content_hash(entry: &Entry) -> u64 {
    let mut hasher = DefaultHasher::new();
    format!("{:?}", entry.get_entry_type()).hash(&mut hasher);
    entry.data[..].hash(&mut hasher);
    entry.context[..].hash(&mut hasher);
    hasher.finish()
}

/// Returns a configuration with sorted parts.
pub(crate) fn sorted(conf_state: &ConfState) -> ConfState {
    let parts = [
        conf_state.get_voters(),
        conf_state.get_learners(),
        conf_state.get_voters_outgoing(),
        conf_state.get_learners_next(),
    ];
    let [voters, learners, outgoing, next] = parts.map(|part| {
        let mut part = part.to_vec();
        part.sort_unstable();
        part
    });

    let mut sorted = ConfState::default();
    sorted.set_voters(voters);
    sorted.set_learners(learners);
    sorted.set_voters_outgoing(outgoing);
    sorted.set_learners_next(next);
    sorted.auto_leave = conf_state.auto_leave;
    sorted
}

impl Checks {
    /// Checks election safety: one leader per term.
    pub(crate) fn observe_leader(&mut self, id: u64, term: u64) -> Result<(), Broken> {
        let first = *self.leaders.entry(term).or_insert(id);
        if first != id {
            let found = format!("both {first} and {id} lead in term {term}");
            return Err(("election safety", found));
        }
        Ok(())
    }

    /// Checks for one vote per term, also over crashes.
    pub(crate) fn observe_vote(
        &mut self,
        id: u64,
        term: u64,
        candidate: u64,
    ) -> Result<(), Broken> {
        let first = *self.votes.entry((id, term)).or_insert(candidate);
        if first != candidate {
            let found = format!("{id} votes for {first} and for {candidate} in term {term}");
            return Err(("one vote per term", found));
        }
        Ok(())
    }

    /// Checks leader completeness: a leader has all entries that were committed in earlier terms.
    pub(crate) fn check_completeness(
        &self,
        id: u64,
        own_term: u64,
        first: u64,
        term_of: impl Fn(u64) -> Option<u64>,
    ) -> Result<(), Broken> {
        let newest_first = self.committed.range(first..).rev();
        for (&index, committed) in newest_first.take(COMPLETENESS_ENTRIES) {
            let term = committed.term;
            let found = term_of(index);
            if found != Some(term) && committed.known_in_term < own_term {
                let seen = format!("{id} leads and has {found:?} at {index}, committed in {term}");
                return Err(("leader completeness", seen));
            }
        }
        Ok(())
    }

    /// Checks log matching: an index and a term identify one entry and its predecessor.
    pub(crate) fn observe_write(
        &mut self,
        id: u64,
        entry: &Entry,
        previous_term: Option<u64>,
    ) -> Result<(), Broken> {
        let hash = content_hash(entry);
        let key = (entry.index, entry.term);
        let known = self.entries.entry(key).or_insert(WrittenEntry {
            previous_term,
            hash,
        });
        known.previous_term = known.previous_term.or(previous_term);

        let has_other_predecessor = previous_term.is_some() && known.previous_term != previous_term;
        if known.hash != hash || has_other_predecessor {
            let found =
                format!("{id} has another entry at index and term {key:?}, or another before it");
            return Err(("log matching", found));
        }
        Ok(())
    }

    /// Forgets entries that no node has any more: they may be written again with other content.
    pub(crate) fn forget(&mut self, is_gone: impl Fn(u64, u64) -> bool) {
        self.entries
            .retain(|&(index, term), _| !is_gone(index, term));
    }

    /// Checks state machine safety: one entry is committed per index. Returns whether it is a new
    /// one.
    pub(crate) fn observe_commit(
        &mut self,
        id: u64,
        entry: &Entry,
        in_term: u64,
    ) -> Result<bool, Broken> {
        let hash = content_hash(entry);
        match self.committed.get(&entry.index) {
            None => {
                let committed = CommittedEntry {
                    term: entry.term,
                    hash,
                    known_in_term: in_term,
                };
                self.committed.insert(entry.index, committed);
                Ok(true)
            }
            Some(known) if known.term == entry.term && known.hash == hash => Ok(false),
            Some(known) => Err((
                "state-machine safety",
                format!(
                    "{id} hands out term {} at {}, committed in {}",
                    entry.term, entry.index, known.term
                ),
            )),
        }
    }

    /// Checks that all nodes have the same configuration at an index.
    pub(crate) fn observe_change(
        &mut self,
        id: u64,
        index: u64,
        conf_state: &ConfState,
    ) -> Result<(), Broken> {
        let own = sorted(conf_state);
        let known = self.configurations.entry(index).or_insert(own.clone());
        if *known != own {
            let found = format!("{id} comes to {own:?} at {index}, others to {known:?}");
            return Err(("one configuration per index", found));
        }
        Ok(())
    }

    /// Returns the last configuration with the index of its change.
    pub(crate) fn latest_configuration(&self) -> Option<(u64, &ConfState)> {
        let (index, conf_state) = self.configurations.last_key_value()?;
        Some((*index, conf_state))
    }

    /// Returns the configuration that precedes the entry at `index`.
    pub(crate) fn configuration_before(&self, index: u64) -> ConfState {
        let last = self.configurations.range(..index).next_back();
        last.map(|(_, before)| before.clone()).unwrap_or_default()
    }

    pub(crate) fn retire(&mut self, ids: Vec<NodeId>) {
        self.retired.extend(ids.into_iter().map(u64::from));
    }

    pub(crate) fn is_retired(&self, id: u64) -> bool {
        self.retired.contains(&id)
    }

    /// Returns the configuration at `index` and all later ones.
    pub(crate) fn configurations_since(&self, index: u64) -> impl Iterator<Item = &ConfState> {
        let later = self.configurations.range(index + 1..);
        let later = later.map(|(_, conf_state)| conf_state);
        self.last_two_configurations(index).take(1).chain(later)
    }

    /// Returns the configurations after the last two changes up to `index`.
    pub(crate) fn last_two_configurations(&self, index: u64) -> impl Iterator<Item = &ConfState> {
        let known = self.configurations.range(..=index).rev();
        known.map(|(_, conf_state)| conf_state).take(2)
    }

    /// Checks that the configuration stored with an applied index is that of the index.
    pub(crate) fn check_applied_configuration(
        &self,
        id: u64,
        applied: u64,
        conf_state: &ConfState,
    ) -> Result<(), Broken> {
        let Some((_, expected)) = self.configurations.range(..=applied).next_back() else {
            return Ok(());
        };
        let own = sorted(conf_state);
        if *expected != own {
            let found = format!("{id} has {own:?} at {applied}, not {expected:?}");
            return Err(("the configuration at the applied index", found));
        }
        Ok(())
    }

    /// Checks that all machines have the same history.
    pub(crate) fn observe_history(
        &mut self,
        id: u64,
        index: u64,
        history: u64,
    ) -> Result<(), Broken> {
        let known = *self.histories.entry(index).or_insert(history);
        if known != history {
            let found = format!("the machine of {id} has another history at {index}");
            return Err(("one history", found));
        }
        Ok(())
    }

    /// Returns the index and the term of the last committed entry.
    pub(crate) fn last_committed_entry(&self) -> Option<(u64, u64)> {
        let (index, committed) = self.committed.last_key_value()?;
        Some((*index, committed.term))
    }

    pub(crate) fn last_committed(&self) -> u64 {
        self.committed.keys().next_back().copied().unwrap_or(0)
    }
}

/// Returns whether the nodes for which `has` is true are a quorum. A joint configuration needs a
/// majority of each half.
pub(crate) fn is_quorum(conf_state: &ConfState, has: impl Fn(u64) -> bool) -> bool {
    let halves = [conf_state.get_voters(), conf_state.get_voters_outgoing()];
    halves.iter().all(|voters| {
        let having = voters.iter().filter(|id| has(**id)).count();
        voters.is_empty() || having > voters.len() / 2
    })
}
