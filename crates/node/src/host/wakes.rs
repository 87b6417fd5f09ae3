//! The groups whose writes have ended, and the one waker that serves them all.

use std::sync::Arc;
use std::task::{Wake, Waker};

use parking_lot::Mutex;

/// The state that a host shares with the wakers of its nodes.
///
/// Invariant: the application's waker was called after `groups` has last been empty, unless it still
/// is.
#[derive(Default)]
pub(super) struct Wakes(Mutex<Woken>);

#[derive(Default)]
struct Woken {
    groups: Vec<u64>,
    waker: Option<Waker>,
}

impl Wakes {
    /// Returns the waker for the node of a group.
    pub(super) fn waker_of(self: &Arc<Self>, group: u64) -> Waker {
        let wakes = Arc::clone(self);
        Arc::new(GroupWaker { group, wakes }).into()
    }

    /// Sets or replaces the application's waker.
    pub(super) fn set_waker(&self, waker: Waker) {
        let mut woken = self.0.lock();
        woken.waker = Some(waker.clone());
        let has_work = !woken.groups.is_empty();
        drop(woken);

        if has_work {
            waker.wake();
        }
    }

    pub(super) fn has_waker(&self) -> bool {
        self.0.lock().waker.is_some()
    }

    pub(super) fn take_groups(&self) -> Vec<u64> {
        std::mem::take(&mut self.0.lock().groups)
    }
}

struct GroupWaker {
    group: u64,
    wakes: Arc<Wakes>,
}

impl Wake for GroupWaker {
    fn wake(self: Arc<Self>) {
        let mut woken = self.wakes.0.lock();
        let is_first = woken.groups.is_empty();
        woken.groups.push(self.group);

        if is_first && let Some(waker) = woken.waker.clone() {
            drop(woken);
            waker.wake();
        }
    }
}
