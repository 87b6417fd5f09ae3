//! The requests without a response.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::node::common::emit;
use crate::protocol::{Event, GROUPS, Request, Response};

/// The time after which a request ends, because raft-rs drops proposals and reads without notice.
const TIMEOUT: Duration = Duration::from_secs(2);

struct Waiting {
    number: u64,
    request: Request,
    deadline: Instant,
    /// The number of groups that have yet to confirm the request, if it is a read.
    missing_groups: u64,
}

impl Waiting {
    fn respond(self, response: Response) {
        let number = self.number;
        emit(&Event::Response { number, response });
    }
}

/// Invariants:
/// 1. Each request gets one response.
/// 2. The *context*, which identifies a request in raft-rs, is unique across nodes and restarts.
pub struct Requests {
    /// The random beginning of this process's contexts.
    prefix: u64,
    waiting: HashMap<Vec<u8>, Waiting>,
}

impl Requests {
    pub fn new() -> Self {
        Requests {
            prefix: fastrand::u64(..),
            waiting: HashMap::new(),
        }
    }

    /// Records a request, and returns its context.
    pub fn begin(&mut self, number: u64, request: &Request) -> Vec<u8> {
        let context = [self.prefix, number].map(u64::to_be_bytes).concat();
        let waiting = Waiting {
            number,
            request: request.clone(),
            deadline: Instant::now() + TIMEOUT,
            missing_groups: match request {
                Request::GetReplica => GROUPS,
                _ => 1,
            },
        };

        self.waiting.insert(context.clone(), waiting);
        context
    }

    /// Records that one group can serve a read. Returns the request if all its groups can.
    pub fn confirm_read(&mut self, context: &[u8]) -> Option<Request> {
        let waiting = self.waiting.get_mut(context)?;
        waiting.missing_groups -= 1;
        (waiting.missing_groups == 0).then(|| waiting.request.clone())
    }

    /// Responds to a request, unless it has expired or belongs to another process.
    pub fn end(&mut self, context: &[u8], response: Response) {
        if let Some(waiting) = self.waiting.remove(context) {
            waiting.respond(response);
        }
    }

    pub fn expire(&mut self) {
        let now = Instant::now();
        for (_, expired) in self
            .waiting
            .extract_if(|_, waiting| waiting.deadline <= now)
        {
            expired.respond(Response::Unknown);
        }
    }
}
