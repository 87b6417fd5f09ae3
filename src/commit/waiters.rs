//! The order in which requests get capacity in a full queue.
//!
//! A *bounded* request waits until it fits within the queue's limit. An *unbounded* request
//! is accepted at once, because its caller has a limit of its own, but its bytes still take
//! capacity from the bounded requests that arrive after it.

/// The memory that a request holds until it is acknowledged.
#[derive(Clone, Copy)]
pub(crate) struct Size {
    pub bytes: usize,
    /// Whether the request has to wait for capacity.
    pub is_bounded: bool,
}

/// The position of a request in the order of arrival.
#[derive(Clone, Copy)]
pub(crate) struct Place {
    size: Size,
    number: u64,
    /// The value of [`Waiters::unbounded_accepted`] when the request arrived.
    unbounded_before: u64,
}

/// The requests that wait for capacity.
///
/// Invariants:
/// 1. Later requests cannot starve a waiting request. A later bounded request is accepted only if
///    both fit. A later unbounded request is not counted when the waiting request is considered,
///    since it would have been accepted behind that request as well.
/// 2. The thread of a waiting request holds no lock of a group. An earlier request may need that
///    lock before it can use and return its capacity.
/// 3. The bytes ahead of a request decrease only when capacity is returned, so no other event has
///    to wake the waiting threads.
#[derive(Default)]
pub(crate) struct Waiters {
    /// The waiting requests, in the order of arrival.
    places: Vec<Place>,
    next_number: u64,
    /// The bytes of all unbounded requests so far.
    unbounded_accepted: u64,
    /// The part of `unbounded_accepted` that has left the queue again.
    unbounded_returned: u64,
}

impl Waiters {
    /// Returns the place that a request would get if it arrived now, without adding the request.
    pub(crate) fn last_place(&self, size: Size) -> Place {
        Place {
            size,
            number: self.next_number,
            unbounded_before: self.unbounded_accepted,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// Adds a waiting request behind all others, and returns its place.
    pub(crate) fn add(&mut self, size: Size) -> Place {
        let place = self.last_place(size);
        self.places.push(place);
        self.next_number += 1;
        place
    }

    pub(crate) fn remove(&mut self, place: Place) {
        self.places.retain(|other| other.number != place.number);
    }

    /// Records that a request has received its capacity.
    pub(crate) fn count_accepted(&mut self, size: Size) {
        if !size.is_bounded {
            self.unbounded_accepted += size.bytes as u64;
        }
    }

    /// Records that a request has returned its capacity.
    pub(crate) fn count_returned(&mut self, size: Size) {
        if !size.is_bounded {
            self.unbounded_returned += size.bytes as u64;
        }
    }

    /// Returns whether the request at `place` may enter a queue that holds `backlog_bytes`.
    ///
    /// The request must fit within `bytes_max` together with the requests ahead of it. If there are
    /// none, it may have any size, or a request above the limit would wait forever.
    pub(crate) fn admits(&self, place: Place, backlog_bytes: usize, bytes_max: usize) -> bool {
        let Size { bytes, is_bounded } = place.size;
        if !is_bounded {
            return true;
        }

        let earlier_waiting_bytes: u64 = self
            .places
            .iter()
            .take_while(|other| other.number < place.number)
            .map(|other| other.size.bytes as u64)
            .sum();

        // Unbounded requests that arrived later and are still queued do not count (invariant 1).
        // Treat all unbounded bytes as one stream, in which the counters are offsets. The returned
        // bytes and the bytes before this request are both prefixes of it, so subtract the longer
        // one.
        let earlier_or_returned_bytes = self.unbounded_returned.max(place.unbounded_before);
        let later_unbounded_bytes = self.unbounded_accepted - earlier_or_returned_bytes;

        let bytes_ahead = backlog_bytes as u64 - later_unbounded_bytes + earlier_waiting_bytes;
        bytes_ahead == 0 || bytes_ahead + bytes as u64 <= bytes_max as u64
    }
}
