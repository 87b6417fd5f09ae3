//! The order in which requests get capacity in a full queue.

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
    /// [`Waiters::unbounded_accepted`] at the arrival.
    unbounded_before: u64,
}

/// The requests that wait for capacity.
///
/// Invariants:
/// 1. Later requests cannot starve a waiting one. Bounded requests leave capacity for it, and
///    unbounded ones do not count against it: they would also have been accepted after it.
/// 2. A request holds no lock of a group while it is here: an earlier one may need it to use its
///    capacity.
/// 3. Only returned capacity lowers the bytes ahead of a request, so no other event has to wake it.
#[derive(Default)]
pub(crate) struct Waiters {
    /// In the order of arrival.
    places: Vec<Place>,
    next_number: u64,
    /// The bytes of all unbounded requests so far.
    unbounded_accepted: u64,
    /// The part of them that has left the queue.
    unbounded_returned: u64,
}

impl Waiters {
    /// Returns the place of a request that arrives now.
    pub(crate) fn last_place(&self, size: Size) -> Place {
        Place {
            size,
            number: self.next_number,
            unbounded_before: self.unbounded_accepted,
        }
    }

    pub(crate) fn add(&mut self, size: Size) -> Place {
        let place = self.last_place(size);
        self.places.push(place);
        self.next_number += 1;
        place
    }

    pub(crate) fn remove(&mut self, place: Place) {
        self.places.retain(|other| other.number != place.number);
    }

    pub(crate) fn count_accepted(&mut self, size: Size) {
        if !size.is_bounded {
            self.unbounded_accepted += size.bytes as u64;
        }
    }

    pub(crate) fn count_returned(&mut self, size: Size) {
        if !size.is_bounded {
            self.unbounded_returned += size.bytes as u64;
        }
    }

    /// Returns whether a request may enter a queue that holds `backlog_bytes`: it stays within the
    /// limit together with the requests ahead of it, or there are none.
    pub(crate) fn admits(&self, place: Place, backlog_bytes: usize, bytes_max: usize) -> bool {
        let Size { bytes, is_bounded } = place.size;
        if !is_bounded {
            return true;
        }
        let waiting: u64 = (self.places.iter())
            .take_while(|other| other.number < place.number)
            .map(|other| other.size.bytes as u64)
            .sum();
        let later = self.unbounded_accepted - self.unbounded_returned.max(place.unbounded_before);
        let ahead = backlog_bytes as u64 - later + waiting;
        ahead == 0 || ahead + bytes as u64 <= bytes_max as u64
    }
}
