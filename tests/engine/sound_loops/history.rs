//! The states and events of one cluster.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Debug;

/// The number of events that a failure prints.
const PRINTED_EVENTS: usize = 40;

#[derive(Default)]
pub struct History {
    /// The state at each index, as the first node there had it.
    states: RefCell<BTreeMap<u64, Vec<u8>>>,
    events: RefCell<Vec<(&'static str, String)>>,
}

impl History {
    /// Asserts that no node has had another state at `index`. A later command may overwrite a
    /// difference, so a comparison at the end would not do.
    #[track_caller]
    pub fn check_state(&self, id: u64, index: u64, state: &[u8]) {
        let mut states = self.states.borrow_mut();
        let expected = states.entry(index).or_insert_with(|| state.to_vec());
        assert_eq!(state, expected, "node {id} at index {index}");
    }

    pub fn note(&self, id: u64, event: &'static str, details: impl Debug) {
        let line = format!("node {id} {event}: {details:?}");
        self.events.borrow_mut().push((event, line));
    }

    pub fn last_events(&self) -> String {
        let events = self.events.borrow();
        let last = &events[events.len().saturating_sub(PRINTED_EVENTS)..];
        Vec::from_iter(last.iter().map(|(_, line)| line.as_str())).join("\n")
    }

    pub fn add_counts_to(&self, totals: &mut BTreeMap<&'static str, u64>) {
        for (event, _) in self.events.borrow().iter() {
            *totals.entry(event).or_default() += 1;
        }
    }
}
