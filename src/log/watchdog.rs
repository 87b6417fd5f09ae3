//! The thread that poisons a store whose files have disappeared.
//!
//! This needs its own thread, because the other background threads are optional, or can spend
//! minutes in one compaction.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::error::Result;
use crate::rocks::db::Db;
use crate::thread::{join, spawn};

/// The time between two checks of the files.
const INTERVAL: Duration = Duration::from_millis(500);

/// The handle of the watchdog thread. Dropping it ends the thread.
pub(crate) struct Watchdog {
    /// The thread ends when the sender is dropped.
    running: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Watchdog {
    pub(crate) fn start(db: Arc<Db>) -> Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let thread = spawn("raft-rocks-watch", move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // A failed check poisons the store, so nothing is left to watch.
                if db.wal.check_presence().is_err() {
                    break;
                }
            }
        })?;

        let running = Some((stop, thread));
        Ok(Watchdog { running })
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            join(thread);
        }
    }
}
