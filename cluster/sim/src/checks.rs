//! The rules that hold after every event of a simulation.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};

use raft::eraftpb::{ConfState, Entry};
use raft_rocks_driver::NodeId;

/// The name of a broken rule, and the evidence.
pub(crate) type Broken = (&'static str, String);

#[derive(Default)]
pub(crate) struct Checks {
    /// The leader of each term.
    leaders: HashMap<u64, u64>,
    /// The votes sent by each node in each term.
    votes: HashMap<(u64, u64), u64>,
    /// The content of every entry ever written, and the term of its predecessor.
    entries: HashMap<(u64, u64), (Option<u64>, u64)>,
    /// The term and content of every committed entry, and the term in which its commit was first
    /// known.
    committed: BTreeMap<u64, (u64, u64, u64)>,
    /// The configurations by the index of their change.
    configurations: BTreeMap<u64, ConfState>,
    /// The hash of the machine's history after each command.
    histories: HashMap<u64, u64>,
    /// The nodes that committed changes have removed.
    retired: BTreeSet<u64>,
}

fn content(entry: &Entry) -> u64 {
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
    pub(crate) fn leads(&mut self, id: u64, term: u64) -> Result<(), Broken> {
        let first = *self.leaders.entry(term).or_insert(id);
        match first == id {
            true => Ok(()),
            false => Err((
                "election safety",
                format!("both {first} and {id} lead in term {term}"),
            )),
        }
    }

    /// Checks for one vote per term, also over crashes.
    pub(crate) fn votes(&mut self, id: u64, term: u64, candidate: u64) -> Result<(), Broken> {
        let first = *self.votes.entry((id, term)).or_insert(candidate);
        match first == candidate {
            true => Ok(()),
            false => Err((
                "one vote per term",
                format!("{id} votes for {first} and for {candidate} in term {term}"),
            )),
        }
    }

    /// Checks leader completeness: a leader has all entries that were committed in earlier terms.
    pub(crate) fn is_complete(
        &self,
        id: u64,
        own_term: u64,
        first: u64,
        term_of: impl Fn(u64) -> Option<u64>,
    ) -> Result<(), Broken> {
        for (&index, &(term, _, known_in)) in self.committed.range(first..).rev().take(200) {
            let found = term_of(index);
            if found != Some(term) && known_in < own_term {
                let seen = format!("{id} leads and has {found:?} at {index}, committed in {term}");
                return Err(("leader completeness", seen));
            }
        }
        Ok(())
    }

    /// Checks log matching: an index and a term identify one entry and its predecessor.
    pub(crate) fn written(
        &mut self,
        id: u64,
        entry: &Entry,
        before: Option<u64>,
    ) -> Result<(), Broken> {
        let content = content(entry);
        let key = (entry.index, entry.term);
        let seen = self.entries.entry(key).or_insert((before, content));
        let fits = seen.1 == content && (before.is_none() || seen.0.is_none() || seen.0 == before);
        seen.0 = seen.0.or(before);
        match fits {
            true => Ok(()),
            false => Err((
                "log matching",
                format!("{id} has another entry at index and term {key:?}, or another before it"),
            )),
        }
    }

    /// Forgets entries that no node has any more: they may be written again with other content.
    pub(crate) fn forget(&mut self, is_gone: impl Fn(u64, u64) -> bool) {
        self.entries
            .retain(|&(index, term), _| !is_gone(index, term));
    }

    /// Checks state machine safety: one entry is committed per index. Returns whether it is a new
    /// one.
    pub(crate) fn commits(&mut self, id: u64, entry: &Entry, in_term: u64) -> Result<bool, Broken> {
        let own = (entry.term, content(entry));
        match self.committed.get(&entry.index) {
            None => {
                let committed = (own.0, own.1, in_term);
                self.committed.insert(entry.index, committed);
                Ok(true)
            }
            Some(known) if (known.0, known.1) == own => Ok(false),
            Some(known) => Err((
                "state-machine safety",
                format!(
                    "{id} hands out term {} at {}, committed in {}",
                    entry.term, entry.index, known.0
                ),
            )),
        }
    }

    /// Checks that all nodes have the same configuration at an index.
    pub(crate) fn changes(
        &mut self,
        id: u64,
        index: u64,
        conf_state: &ConfState,
    ) -> Result<(), Broken> {
        let own = sorted(conf_state);
        let known = self.configurations.entry(index).or_insert(own.clone());
        match *known == own {
            true => Ok(()),
            false => Err((
                "one configuration per index",
                format!("{id} comes to {own:?} at {index}, others to {known:?}"),
            )),
        }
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
    pub(crate) fn since(&self, index: u64) -> impl Iterator<Item = &ConfState> {
        let later = self.configurations.range(index + 1..);
        let later = later.map(|(_, conf_state)| conf_state);
        self.last_two(index).take(1).chain(later)
    }

    /// Returns the configurations after the last two changes up to `index`.
    pub(crate) fn last_two(&self, index: u64) -> impl Iterator<Item = &ConfState> {
        let known = self.configurations.range(..=index).rev();
        known.map(|(_, conf_state)| conf_state).take(2)
    }

    /// Checks that the configuration stored with an applied index is that of the index.
    pub(crate) fn keeps(
        &self,
        id: u64,
        applied: u64,
        conf_state: &ConfState,
    ) -> Result<(), Broken> {
        let Some((_, expected)) = self.configurations.range(..=applied).next_back() else {
            return Ok(());
        };
        let own = sorted(conf_state);
        match *expected == own {
            true => Ok(()),
            false => Err((
                "the configuration at the applied index",
                format!("{id} has {own:?} at {applied}, not {expected:?}"),
            )),
        }
    }

    /// Checks that all machines have the same history.
    pub(crate) fn applies(&mut self, id: u64, index: u64, history: u64) -> Result<(), Broken> {
        let known = *self.histories.entry(index).or_insert(history);
        match known == history {
            true => Ok(()),
            false => Err((
                "one history",
                format!("the machine of {id} has another history at {index}"),
            )),
        }
    }

    /// Returns the index and the term of the last committed entry.
    pub(crate) fn last_committed_entry(&self) -> Option<(u64, u64)> {
        let (index, (term, ..)) = self.committed.last_key_value()?;
        Some((*index, *term))
    }

    pub(crate) fn last_committed(&self) -> u64 {
        self.committed.keys().next_back().copied().unwrap_or(0)
    }
}

/// Returns whether the nodes with `has` are a quorum, of both halves of a joint configuration.
pub(crate) fn is_quorum(conf_state: &ConfState, has: impl Fn(u64) -> bool) -> bool {
    let halves = [conf_state.get_voters(), conf_state.get_voters_outgoing()];
    halves.iter().all(|voters| {
        let having = voters.iter().filter(|id| has(**id)).count();
        voters.is_empty() || having > voters.len() / 2
    })
}
