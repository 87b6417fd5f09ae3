//! Ranges of keys in their bytewise order.

pub(crate) use rocksdb::IterateBounds;

/// The keys from `start` to before `end`.
///
/// Invariant: a range from [`new`](Self::new) is not reversed.
#[derive(Clone)]
pub(crate) struct KeyRange {
    pub start: Vec<u8>,
    pub end: Option<Vec<u8>>,
}

impl KeyRange {
    /// Converts a range. A reversed one becomes empty.
    pub(crate) fn new(range: impl IterateBounds) -> Self {
        let (start, mut end) = range.into_bounds();
        let start = start.unwrap_or_default();
        if let Some(end) = &mut end
            && *end < start
        {
            end.clone_from(&start);
        }
        KeyRange { start, end }
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.contains(&self.start)
    }

    pub(crate) fn overlaps(&self, other: &KeyRange) -> bool {
        // If the ranges share any key, they share the higher of their starts.
        let start = std::cmp::max(&self.start, &other.start);
        self.contains(start) && other.contains(start)
    }

    /// Returns the part of this range from the end of `other` on.
    pub(crate) fn above(&self, other: &KeyRange) -> KeyRange {
        let Some(other_end) = &other.end else {
            // No key lies above an unbounded range, so the result is empty.
            return KeyRange::new(..Vec::new());
        };

        KeyRange::new(KeyRange {
            start: other_end.max(&self.start).clone(),
            end: self.end.clone(),
        })
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.start.as_slice() <= key && self.end.as_deref().is_none_or(|end| key < end)
    }
}

/// Returns the lowest key above `key`.
pub(crate) fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

impl IterateBounds for KeyRange {
    fn into_bounds(self) -> (Option<Vec<u8>>, Option<Vec<u8>>) {
        (Some(self.start), self.end)
    }
}
