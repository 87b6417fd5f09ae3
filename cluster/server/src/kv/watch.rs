//! Watched keys: notices whether a key has changed, even if it has its old value again.
//!
//! Invariants:
//! 1. The flag of a [`Watch`] is set before any query can see a later state of its keys.
//! 2. Each node has its own watches. They do not influence the state, so they are neither replicated nor
//!    stored: a watch ends with the connection of its client.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

type Flag = Arc<AtomicBool>;

/// The flag of a watch, and whether the key existed when it began.
type Watcher = (Flag, bool);

/// All watches of a machine, by key.
#[derive(Debug, Default)]
pub(crate) struct Watches(Mutex<HashMap<Bytes, Vec<Watcher>>>);

impl Watches {
    /// Watches keys, each with whether it exists.
    pub(crate) fn add(self: &Arc<Self>, keys: Vec<(Bytes, bool)>) -> Watch {
        let flag = Flag::default();
        let mut watches = self.0.lock();
        for (key, exists) in &keys {
            let watchers = watches.entry(key.clone()).or_default();
            watchers.push((Arc::clone(&flag), *exists));
        }
        Watch {
            keys,
            flag,
            watches: Arc::clone(self),
        }
    }

    /// Reports a change of a key.
    pub(crate) fn report(&self, key: &[u8]) {
        if let Some(watchers) = self.0.lock().get(key) {
            watchers.iter().for_each(|(flag, _)| set(flag));
        }
    }

    /// Reports the deletion of all keys. Keys that were created meanwhile have been reported.
    pub(crate) fn report_clear(&self) {
        let watches = self.0.lock();
        let existing = watches.values().flatten().filter(|(_, exists)| *exists);
        existing.for_each(|(flag, _)| set(flag));
    }

    /// Reports that any key may have changed.
    pub(crate) fn report_all(&self) {
        let watches = self.0.lock();
        watches.values().flatten().for_each(|(flag, _)| set(flag));
    }
}

fn set(flag: &Flag) {
    flag.store(true, Ordering::Release);
}

/// Notices changes of keys until it is dropped.
#[derive(Debug)]
pub struct Watch {
    keys: Vec<(Bytes, bool)>,
    flag: Flag,
    watches: Arc<Watches>,
}

impl Watch {
    /// Returns the keys, each with whether it existed when the watch began.
    pub fn keys(&self) -> &[(Bytes, bool)] {
        &self.keys
    }

    /// Returns whether a key has changed, except by its expiry.
    pub fn has_changed(&self) -> bool {
        self.flag.load(Ordering::Acquire)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut watches = self.watches.0.lock();
        for (key, _) in &self.keys {
            if let Some(watchers) = watches.get_mut(key) {
                watchers.retain(|(flag, _)| !Arc::ptr_eq(flag, &self.flag));
                if watchers.is_empty() {
                    watches.remove(key);
                }
            }
        }
    }
}
