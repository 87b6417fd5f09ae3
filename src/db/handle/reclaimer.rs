//! The thread of the [reclaimer](crate::db::reclaim).

use std::sync::Arc;
use std::thread::JoinHandle;

use super::Db;
use crate::db::reclaim::stop::must_finish;
use crate::error::Result;
use crate::thread::{join, spawn};

/// The handle of the thread. Drop it after the last write.
pub(crate) struct Reclaimer {
    db: Arc<Db>,
    thread: Option<JoinHandle<()>>,
}

impl Reclaimer {
    pub(crate) fn start(db: Arc<Db>) -> Result<Self> {
        // The store may have been closed with work left, so make the first round look for it.
        db.subsystems().mailbox.post(|events| {
            events.deleted_records = true;
            events.flushed = true;
        });

        let shared = Arc::clone(&db);
        let thread = Some(spawn("raft-rocks-reclaim", move || shared.reclaim())?);
        Ok(Reclaimer { db, thread })
    }

    /// Ends the thread and waits for it. A running rewrite is cancelled only if
    /// `have_writes_ended`, because that also stops the flushes that later writes would need. It is
    /// never cancelled while the store is recovering from a full disk (`must_finish`).
    pub(crate) fn stop(&mut self, have_writes_ended: bool) {
        let subsystems = self.db.subsystems();
        subsystems.closing.begin();
        subsystems.mailbox.post(|events| events.closed = true);
        if have_writes_ended && !must_finish(subsystems) && subsystems.closing.has_long_work() {
            self.db.cancel_rewrite();
        }

        if let Some(thread) = self.thread.take() {
            join(thread);
        }
    }
}

impl Drop for Reclaimer {
    fn drop(&mut self) {
        // This value and the thread each hold a reference. Any further holder may still write.
        let have_writes_ended = Arc::strong_count(&self.db) <= 2;
        self.stop(have_writes_ended);
    }
}
