//! The requests of a node that have no result yet.
//!
//! Invariants:
//! 1. Every request has exactly one result: whoever removes its responder calls it.
//! 2. Responders are called outside of the lock: they wake tasks, or send a packet.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::consensus::peer::AppliedEntry;
use crate::host::routes::Responder;
use crate::model::request::{Applied, RequestError, RequestId, RequestResult, Response};

/// The raft task adds requests. It also ends them, except for the ones that the apply thread ends
/// as soon as their entry is applied.
#[derive(Default)]
pub(crate) struct PendingRequests(Mutex<HashMap<RequestId, Responder>>);

impl PendingRequests {
    pub(crate) fn insert(&self, id: RequestId, respond: Responder) {
        self.0.lock().insert(id, respond);
    }

    /// Returns `None` if the request has a result already.
    pub(crate) fn remove(&self, id: RequestId) -> Option<Responder> {
        self.0.lock().remove(&id)
    }

    /// Removes the requests for these entries, and takes their results out of `applied`, which is
    /// sorted by index.
    pub(crate) fn remove_applied(
        &self,
        requests: &[(u64, RequestId)],
        applied: &mut [AppliedEntry],
    ) -> Vec<(Responder, RequestResult)> {
        if requests.is_empty() {
            return Vec::new();
        }
        let mut pending = self.0.lock();
        let ended = requests.iter().filter_map(|&(index, id)| {
            let at = applied.binary_search_by_key(&index, |entry| entry.index);
            let entry = applied.get_mut(at.ok()?)?;
            let respond = pending.remove(&id)?;
            let output = std::mem::replace(&mut entry.result, Ok(None));
            let response = output.map(|output| Response::Applied(Applied { index, output }));
            Some((respond, response))
        });
        ended.collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Ends all requests, because the node stops.
    pub(crate) fn abandon(&self) {
        let pending = std::mem::take(&mut *self.0.lock());
        for respond in pending.into_values() {
            respond(Err(RequestError::OutcomeUnknown));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn applied_request_takes_its_result_once() {
        let (pending, results) = (PendingRequests::default(), Arc::<Mutex<Vec<_>>>::default());
        for id in 1..=3 {
            let results = Arc::clone(&results);
            pending.insert(
                id,
                Box::new(move |result| results.lock().push((id, result))),
            );
        }
        let entry = |index| AppliedEntry {
            index,
            key: None,
            result: Ok(Some(vec![7])),
        };
        // Entry 12 belongs to no request, and the one of request 3 was skipped.
        let mut applied = [entry(11), entry(12), entry(13)];
        for (respond, result) in pending.remove_applied(&[(11, 1), (13, 2), (14, 3)], &mut applied)
        {
            respond(result);
        }
        assert!(pending.remove(1).is_none());
        pending.abandon();
        let response = |index| {
            let output = Some(vec![7]);
            Ok(Response::Applied(Applied { index, output }))
        };
        let expected = [
            (1, response(11)),
            (2, response(13)),
            (3, Err(RequestError::OutcomeUnknown)),
        ];
        assert_eq!(*results.lock(), expected);
        let left: Vec<_> = applied.iter().map(|entry| entry.result.clone()).collect();
        assert_eq!(left, [Ok(None), Ok(Some(vec![7])), Ok(None)]);
    }
}
