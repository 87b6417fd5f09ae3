//! Watched keys: notices whether a key has changed, even if it has its old value again.
//!
//! Invariants:
//! 1. The flag of a [`Watch`] is set before any query can see a later state of its keys.
//! 2. Each node has its own watches. They do not influence the state, so they are neither
//!    replicated nor stored: a watch ends with the connection of its client.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

/// Becomes true when a key of its watch changes.
type Flag = Arc<AtomicBool>;

/// A key of a [`Watch`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WatchedKey {
    /// The key.
    pub key: Bytes,
    /// Whether the key existed when the watch began.
    pub has_existed: bool,
}

/// The part of a watch that is stored under one of its keys.
#[derive(Debug)]
struct Watcher {
    flag: Flag,
    /// Whether the key existed when the watch began.
    has_existed: bool,
}

impl Watcher {
    fn notify(&self) {
        self.flag.store(true, Ordering::Release);
    }
}

/// All watches of a machine, by key.
#[derive(Debug, Default)]
pub(crate) struct Watches(Mutex<HashMap<Bytes, Vec<Watcher>>>);

impl Watches {
    /// Starts a watch of these keys.
    pub(crate) fn add(self: &Arc<Self>, keys: Vec<WatchedKey>) -> Watch {
        let flag = Flag::default();
        let mut watches = self.0.lock();
        for WatchedKey { key, has_existed } in &keys {
            let watchers = watches.entry(key.clone()).or_default();
            watchers.push(Watcher {
                flag: Arc::clone(&flag),
                has_existed: *has_existed,
            });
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
            watchers.iter().for_each(Watcher::notify);
        }
    }

    /// Reports the deletion of all keys. A key that did not exist when its watch began needs no
    /// report: either it is still missing, or its creation was reported.
    pub(crate) fn report_clear(&self) {
        let watches = self.0.lock();
        watches
            .values()
            .flatten()
            .filter(|watcher| watcher.has_existed)
            .for_each(Watcher::notify);
    }

    /// Reports that any key may have changed.
    pub(crate) fn report_all(&self) {
        let watches = self.0.lock();
        watches.values().flatten().for_each(Watcher::notify);
    }
}

/// Notices changes of keys until it is dropped.
#[derive(Debug)]
pub struct Watch {
    keys: Vec<WatchedKey>,
    flag: Flag,
    watches: Arc<Watches>,
}

impl Watch {
    /// Returns the watched keys.
    pub fn keys(&self) -> &[WatchedKey] {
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
        for WatchedKey { key, .. } in &self.keys {
            if let Some(watchers) = watches.get_mut(key) {
                watchers.retain(|watcher| !Arc::ptr_eq(&watcher.flag, &self.flag));
                if watchers.is_empty() {
                    watches.remove(key);
                }
            }
        }
    }
}
