//! Forwarded requests: how the sender learns their outcome, and how the leader recognises repetitions.
//! No clock or network.
//!
//! The response to a request is lost if its leader fails. But the sender finds a command in its own log.
//! Such a command is *traced*: the leader accepts it only in the term that the sender knew, and marks its
//! entry with its [`RequestKey`].
//!
//! Invariants:
//! 1. Each request has one result: the caller that removes it returns it.
//! 2. The terms of the log never decrease. So once the sender has applied an entry of a later term, a traced
//!    command that it has not met will never be applied, and may be repeated.
//! 3. The log has at most one entry with a key: a traced command is sent again only in the same term, and
//!    only while the leader still remembers its key. A leader that has restarted does not, but no longer leads
//!    in that term. It refuses the repetition, which says nothing about the first one.
//! 4. A snapshot may contain commands that the sender has not met. Those before it are no longer traced.

use std::collections::{BTreeMap, HashMap, HashSet};

use crate::consensus::peer::{AppliedEntry, Committed};
use crate::model::request::{Applied, RequestError, RequestKey};

/// Requests of a node whose keys a leader remembers at least. More than are in progress by default.
const REMEMBERED: u64 = 8 << 10;

/// The forwarded requests of a node that have no result yet. `R` receives the result.
pub struct ForwardedRequests<R> {
    by_counter: BTreeMap<u64, Forwarded<R>>,
    /// Nodes that could not be reached and have not sent a packet since.
    unreachable: HashSet<u64>,
    counter: u64,
    tick: u64,
    /// The highest term of an applied entry.
    applied_term: u64,
    is_closed: bool,
}

struct Forwarded<R> {
    /// The node that must respond; 0 for any.
    to: u64,
    /// The term in which it is accepted, 0 if the command is not traced.
    term: u64,
    since_tick: u64,
    was_repeated: bool,
    receiver: R,
}

impl<R> Default for ForwardedRequests<R> {
    fn default() -> Self {
        ForwardedRequests {
            by_counter: BTreeMap::new(),
            unreachable: HashSet::new(),
            counter: 0,
            tick: 0,
            applied_term: 0,
            is_closed: false,
        }
    }
}

impl<R> ForwardedRequests<R> {
    /// Adds a request and returns its number. With a `term` other than 0 it is traced.
    ///
    /// # Errors
    /// The receiver, if the request must not be sent: without effect it may be retried.
    pub fn add(&mut self, to: u64, term: u64, receiver: R) -> Result<u64, R> {
        let is_late = term != 0 && term < self.applied_term;
        if self.is_closed || is_late || self.unreachable.contains(&to) {
            return Err(receiver);
        }
        self.counter += 1;
        let forwarded = Forwarded {
            to,
            term,
            since_tick: self.tick,
            was_repeated: false,
            receiver,
        };
        self.by_counter.insert(self.counter, forwarded);
        Ok(self.counter)
    }

    /// Removes a request to which `from` has responded, unless only the log can tell its outcome.
    pub fn respond<T>(
        &mut self,
        from: u64,
        counter: u64,
        result: &Result<T, RequestError>,
    ) -> Option<R> {
        let forwarded = self.by_counter.get(&counter)?;
        let is_expected = forwarded.to == 0 || forwarded.to == from;
        let is_final = match result {
            Ok(_) => true,
            Err(RequestError::OutcomeUnknown) => forwarded.term == 0,
            Err(_) => !forwarded.was_repeated,
        };
        (is_expected && is_final).then(|| self.remove(counter))?
    }

    fn remove(&mut self, counter: u64) -> Option<R> {
        let forwarded = self.by_counter.remove(&counter);
        forwarded.map(|forwarded| forwarded.receiver)
    }

    /// Returns the results of the commands of node start `incarnation` that are among these applied entries, and
    /// of those that will never be applied.
    pub fn find(
        &mut self,
        incarnation: u64,
        committed: &Committed,
        applied: &[AppliedEntry],
    ) -> Vec<(R, Result<Applied, RequestError>)> {
        let mut found = Vec::new();
        for &AppliedEntry {
            index,
            key,
            ref result,
        } in applied
        {
            if let Some(key) = key.filter(|key| key.incarnation == incarnation)
                && let Some(receiver) = self.remove(key.counter)
            {
                let result = result.clone().map(|output| Applied { index, output });
                found.push((receiver, result));
            }
        }
        if let (Some(last), Some(entry)) = (applied.last(), committed.entries.last())
            && last.index == entry.index
        {
            let dropped = self.pass_term(entry.term).into_iter();
            found.extend(dropped.map(|receiver| (receiver, Err(RequestError::Dropped))));
        }
        found
    }

    /// Notes that entries up to this term are applied, and removes the commands that never will be.
    fn pass_term(&mut self, term: u64) -> Vec<R> {
        if term <= self.applied_term {
            return Vec::new();
        }
        self.applied_term = term;
        extract(&mut self.by_counter, |forwarded| {
            forwarded.term != 0 && forwarded.term < term
        })
    }

    /// Notes that a snapshot has replaced entries, and removes the requests whose outcome is now unknown.
    pub fn restore(&mut self) -> Vec<R> {
        for forwarded in self.by_counter.values_mut() {
            forwarded.term = 0;
        }
        extract(&mut self.by_counter, |forwarded| {
            self.unreachable.contains(&forwarded.to)
        })
    }

    /// Notes that packets to this node were lost, and removes the requests whose outcome is now unknown.
    pub fn lose(&mut self, id: u64) -> Vec<R> {
        self.unreachable.insert(id);
        extract(&mut self.by_counter, |forwarded| {
            forwarded.to == id && forwarded.term == 0
        })
    }

    /// Notes that a packet of this node has arrived, and returns the traced commands to be sent to it again,
    /// with their numbers and terms.
    pub fn reach(&mut self, id: u64) -> impl Iterator<Item = (u64, u64, &R)> {
        let oldest = match self.unreachable.remove(&id) {
            // Later requests may overtake these.
            true => self.counter.saturating_sub(REMEMBERED / 2) + 1,
            false => u64::MAX,
        };
        let recent = self.by_counter.range_mut(oldest..);
        let lost = recent.filter(move |(_, forwarded)| forwarded.to == id && forwarded.term != 0);
        lost.map(|(counter, forwarded)| {
            forwarded.was_repeated = true;
            (*counter, forwarded.term, &forwarded.receiver)
        })
    }

    /// Advances the time, and removes the requests that are older than `timeout` ticks.
    pub fn tick(&mut self, timeout: u64) -> Vec<R> {
        self.tick += 1;
        let oldest = self.tick.saturating_sub(timeout);
        extract(&mut self.by_counter, |forwarded| {
            forwarded.since_tick < oldest
        })
    }

    /// Removes all requests and refuses later ones.
    pub fn close(&mut self) -> Vec<R> {
        self.is_closed = true;
        extract(&mut self.by_counter, |_| true)
    }
}

/// Removes the requests that are over, in their order.
fn extract<R>(
    by_counter: &mut BTreeMap<u64, Forwarded<R>>,
    is_over: impl Fn(&Forwarded<R>) -> bool,
) -> Vec<R> {
    let over = by_counter.iter().filter(|(_, of)| is_over(of));
    let over: Vec<u64> = over.map(|(counter, _)| *counter).collect();
    let over = over.iter().filter_map(|counter| by_counter.remove(counter));
    over.map(|forwarded| forwarded.receiver).collect()
}

/// The keys of the requests that a node has received last, by sender.
#[derive(Default)]
pub struct ReceivedRequests(HashMap<u64, RecentKeys>);

#[derive(Default)]
struct RecentKeys {
    current: HashSet<RequestKey>,
    previous: HashSet<RequestKey>,
}

impl ReceivedRequests {
    /// Returns whether the request is new.
    pub fn insert(&mut self, from: u64, key: RequestKey) -> bool {
        let keys = self.0.entry(from).or_default();
        if keys.current.len() as u64 >= REMEMBERED {
            keys.previous = std::mem::take(&mut keys.current);
        }
        !keys.previous.contains(&key) && keys.current.insert(key)
    }

    /// Forgets other senders.
    pub fn retain(&mut self, is_member: impl Fn(u64) -> bool) {
        self.0.retain(|from, _| is_member(*from));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns requests to node 2: one that is not traced, and one of term 5.
    fn requests() -> ForwardedRequests<&'static str> {
        let mut requests = ForwardedRequests::default();
        assert_eq!(requests.add(2, 0, "plain"), Ok(1));
        assert_eq!(requests.add(2, 5, "traced"), Ok(2));
        requests
    }

    const UNKNOWN: Result<(), RequestError> = Err(RequestError::OutcomeUnknown);
    const REFUSED: Result<(), RequestError> = Err(RequestError::Dropped);

    #[test]
    fn traced_command_waits_for_the_log() {
        let mut requests = requests();
        assert_eq!(requests.respond(3, 2, &Ok(())), None, "another node");
        assert_eq!(requests.respond(2, 2, &UNKNOWN), None);
        assert_eq!(requests.respond(2, 1, &UNKNOWN), Some("plain"));
        assert_eq!(requests.pass_term(5), [""; 0]);
        assert_eq!(requests.pass_term(6), ["traced"]);
        assert_eq!(requests.add(2, 5, "late"), Err("late"));
        assert_eq!(requests.add(2, 6, "next"), Ok(3));
        assert_eq!(requests.respond(2, 3, &REFUSED), Some("next"));
    }

    #[test]
    fn lost_command_is_sent_again_to_a_leader_that_remembers_its_key() {
        let mut requests = requests();
        assert_eq!(requests.reach(2).count(), 0);
        assert_eq!(requests.lose(2), ["plain"]);
        assert_eq!(requests.add(2, 5, "refused"), Err("refused"));
        assert_eq!(requests.reach(3).count(), 0);
        assert!(requests.reach(2).eq([(2, 5, &"traced")]));
        assert_eq!(requests.respond(2, 2, &REFUSED), None, "of the repetition");
        for _ in 0..REMEMBERED {
            requests.add(3, 5, "other").unwrap();
        }
        requests.lose(2);
        assert_eq!(requests.reach(2).count(), 0);

        let mut received = ReceivedRequests::default();
        let key = |counter| RequestKey {
            incarnation: 1,
            counter,
        };
        for counter in 0..2 * REMEMBERED {
            assert!(received.insert(1, key(counter)));
            assert!(received.insert(2, key(counter)));
            let oldest = (counter + 1).saturating_sub(REMEMBERED);
            assert!(!received.insert(1, key(oldest)));
        }
    }

    #[test]
    fn snapshot_ends_the_tracing() {
        let mut requests = requests();
        requests.lose(2);
        requests.reach(2).count();
        assert_eq!(requests.restore(), [""; 0]);
        assert_eq!(requests.respond(2, 2, &REFUSED), None, "of the repetition");
        assert_eq!(requests.pass_term(6), [""; 0]);
        assert_eq!(requests.lose(2), ["traced"]);
    }
}
