//! The load of a host, which its groups sum up and read at each tick.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

/// The load of one group, or of all groups of a host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Load {
    /// Ticks for which the oldest write that is not durable has been waiting.
    pub stalled_ticks: u64,
    /// The number of nodes that lead.
    pub leaders: u64,
}

/// The loads of all groups of a host. A clone is another handle.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostLoad(Arc<Mutex<Totals>>);

#[derive(Debug, Default)]
struct Totals {
    /// The number of groups for each value of `stalled_ticks`. Groups that do not stall are
    /// omitted.
    stalls: BTreeMap<u64, usize>,
    leaders: u64,
}

/// One group's part of a [`HostLoad`]. Dropping the value removes that part.
pub(crate) struct GroupLoad {
    host: HostLoad,
    own: Load,
}

impl GroupLoad {
    pub(crate) fn new(host: HostLoad) -> Self {
        let own = Load::default();
        GroupLoad { host, own }
    }

    /// Replaces the load of this group, and returns that of the host.
    pub(crate) fn update(&mut self, new: Load) -> Load {
        let old = std::mem::replace(&mut self.own, new);
        let Totals { stalls, leaders } = &mut *self.host.0.lock();
        *leaders = *leaders + new.leaders - old.leaders;

        if let Entry::Occupied(mut groups) = stalls.entry(old.stalled_ticks) {
            *groups.get_mut() -= 1;
            if *groups.get() == 0 {
                groups.remove();
            }
        }
        if new.stalled_ticks > 0 {
            *stalls.entry(new.stalled_ticks).or_default() += 1;
        }

        Load {
            stalled_ticks: stalls.last_key_value().map_or(0, |(ticks, _)| *ticks),
            leaders: *leaders,
        }
    }
}

impl Drop for GroupLoad {
    fn drop(&mut self) {
        self.update(Load::default());
    }
}

/// The last measurement of a host's disk, so that its groups need only one per tick. A clone is
/// another handle.
#[derive(Clone, Debug)]
pub(crate) struct HostDisk(Arc<Mutex<Measurement>>);

#[derive(Debug, Default)]
struct Measurement {
    lifetime: Duration,
    expires_at: Duration,
    /// The largest write that any group has asked about. All groups must make space for it.
    bytes: u64,
    is_full: bool,
}

impl HostDisk {
    pub(crate) fn new(tick: Duration) -> Self {
        HostDisk(Arc::new(Mutex::new(Measurement {
            lifetime: tick / 2,
            ..Measurement::default()
        })))
    }

    /// Returns whether the disk lacks space for a write of `bytes`, or for that of another group.
    /// Calls `has_space` only if the last measurement has expired.
    pub(crate) fn is_full(
        &self,
        now: Duration,
        bytes: u64,
        has_space: impl FnOnce(u64) -> bool,
    ) -> bool {
        let mut last = self.0.lock();
        last.bytes = last.bytes.max(bytes);
        if now >= last.expires_at {
            last.is_full = !has_space(last.bytes);
            last.expires_at = now + last.lifetime;
        }
        last.is_full
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_has_the_longest_stall_and_all_leaders_of_its_present_groups() {
        let load = |stalled_ticks, leaders| Load {
            stalled_ticks,
            leaders,
        };
        let host = HostLoad::default();
        let mut one = GroupLoad::new(host.clone());
        let mut other = GroupLoad::new(host);

        assert_eq!(one.update(load(5, 1)), load(5, 1));
        assert_eq!(other.update(load(5, 1)), load(5, 2));
        assert_eq!(other.update(load(2, 0)), load(5, 1));

        drop(one);
        assert_eq!(other.update(load(0, 0)), load(0, 0));
    }
}
