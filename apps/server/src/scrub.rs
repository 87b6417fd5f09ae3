//! Reads the store in the background, to find damage while the other members still have the data.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use metrics::{counter, describe_counter, describe_gauge, gauge};
use raft_rocks::{RaftStore, ScrubPosition};
use tokio::sync::watch;

use crate::replacement::forget_cached_pages;

/// The file with the position in the data directory, so that a restart does not begin again.
const FILE: &str = "scrub-position";
const PASSES: &str = "raft_rocks_server_scrubs_total";
const DAMAGED: &str = "raft_rocks_server_store_damaged";

/// Bytes to read at once.
const CHUNK_BYTES: u64 = 256 << 10;
/// How often the position is saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after a read has failed without damage.
const FAILURE_PAUSE: Duration = Duration::from_secs(60);
/// How often the store is asked for damage that other reads have found.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A request to a [`Scrubber`].
enum Command {
    /// Read the whole store now, without pauses.
    Start,
    Stop,
}

/// A thread that reads the store. The drop ends it and releases the store.
pub struct Scrubber {
    store: Arc<RaftStore>,
    commands: Sender<Command>,
    thread: Option<JoinHandle<()>>,
    /// The description of damage that a second read has confirmed, while it lasts.
    alarm: watch::Receiver<Option<Arc<str>>>,
}

impl Scrubber {
    /// Reads the store at `rate` bytes per second; 0: only on request, or after a read has failed.
    pub fn start(store: &RaftStore, dir: &Path, rate: u64) -> Self {
        describe_counter!(PASSES, "Complete checks of the store for damage.");
        describe_gauge!(DAMAGED, "1 if the store is damaged, otherwise 0.");
        counter!(PASSES).absolute(0);
        let (commands, received) = channel();
        let scrub = Scrub::new(store.clone(), dir, rate);
        scrub.update_alarm();
        let alarm = scrub.alarm.subscribe();
        let thread = std::thread::Builder::new().name("scrub".to_owned());
        let thread = thread.spawn(move || scrub.run(&received)).inspect_err(|e| {
            tracing::warn!("the store is not checked for damage: no thread: {e}");
        });
        Scrubber {
            store: Arc::new(store.clone()),
            commands,
            thread: thread.ok(),
            alarm,
        }
    }

    /// Returns a function that starts to read the whole store without pauses.
    pub fn starter(&self) -> impl Fn() + use<> {
        let commands = self.commands.clone();
        // The node may be stopping.
        move || drop(commands.send(Command::Start))
    }

    /// Returns a function that tells other nodes of damage, also before it is confirmed: they must not count
    /// on this node meanwhile. It does not keep the store open.
    pub fn damage_reporter(&self) -> impl Fn() -> bool + use<> {
        let (alarm, store) = (self.alarm.clone(), Arc::downgrade(&self.store));
        let has_damage = |store: Arc<RaftStore>| !store.damage().is_empty();
        move || alarm.borrow().is_some() || store.upgrade().is_some_and(has_damage)
    }

    /// Returns whether a read has found damage, confirmed or not, in a store that still accepts writes.
    /// A failed write or sync must end the process, whatever else is damaged.
    pub fn suspects_damage(&self) -> bool {
        !self.store.damage().is_empty() && self.store.sync().is_ok()
    }

    /// Waits until damage is confirmed, and describes it.
    pub async fn damage(&self) -> Arc<str> {
        let mut alarm = self.alarm.clone();
        let found = alarm
            .wait_for(Option::is_some)
            .await
            .map(|found| found.clone());
        match found {
            Ok(Some(damage)) => damage,
            // The thread has ended.
            _ => std::future::pending().await,
        }
    }
}

impl Drop for Scrubber {
    fn drop(&mut self) {
        // The thread may have ended.
        let _ = self.commands.send(Command::Stop);
        if let Some(thread) = self.thread.take() {
            // A panic has been printed.
            let _ = thread.join();
        }
    }
}

/// The state of the thread.
struct Scrub {
    store: RaftStore,
    dir: PathBuf,
    position: ScrubPosition,
    usual_pause: Duration,
    /// Whether the present pass makes no pauses.
    is_urgent: bool,
    alarm: watch::Sender<Option<Arc<str>>>,
}

impl Scrub {
    fn new(store: RaftStore, dir: &Path, rate: u64) -> Self {
        // Without a valid file, the check begins at the start.
        let saved = fs::read(dir.join(FILE)).ok();
        let saved = saved.and_then(|bytes| postcard::from_bytes(&bytes).ok());
        let (family, key) = saved.unwrap_or_default();
        Scrub {
            store,
            dir: dir.to_owned(),
            position: ScrubPosition { family, key },
            usual_pause: match rate {
                0 => Duration::MAX,
                _ => Duration::from_secs_f64(CHUNK_BYTES as f64 / rate as f64),
            },
            is_urgent: false,
            alarm: watch::Sender::new(None),
        }
    }

    fn run(mut self, received: &Receiver<Command>) {
        let (path, mut saved_at) = (self.dir.join(FILE), Instant::now());
        let mut pause = self.usual_pause;
        loop {
            let is_requested = match received.recv_timeout(pause.min(POLL_INTERVAL)) {
                Ok(Command::Start) => true,
                Err(RecvTimeoutError::Timeout) => false,
                Ok(Command::Stop) | Err(RecvTimeoutError::Disconnected) => break,
            };
            pause = pause.saturating_sub(POLL_INTERVAL);
            // A whole pass either confirms the damage or resumes the store's compactions.
            let is_unconfirmed = !self.has_alarm() && !self.store.damage().is_empty();
            if is_requested || (is_unconfirmed && !self.is_urgent) {
                (self.position, self.is_urgent) = (ScrubPosition::default(), true);
            } else if !pause.is_zero() {
                continue;
            }
            pause = match self.advance() {
                Ok(()) if self.is_urgent => Duration::ZERO,
                Ok(()) => self.usual_pause,
                Err(e) => {
                    tracing::warn!("the store cannot be checked for damage: {e}");
                    FAILURE_PAUSE
                }
            };
            if saved_at.elapsed() >= SAVE_INTERVAL {
                saved_at = Instant::now();
                save(&path, &self.position);
            }
        }
        save(&path, &self.position);
    }

    /// Reads the next chunk.
    fn advance(&mut self) -> raft_rocks::Result<()> {
        let mut checked = self.store.scrub(&self.position, CHUNK_BYTES);
        if !self.has_alarm() && checked.as_ref().is_err_and(raft_rocks::Error::is_damage) {
            // The damage can be one of the memory.
            forget_cached_pages(&self.dir);
            checked = self.store.scrub(&self.position, CHUNK_BYTES);
        }
        let next = match checked {
            Err(e) if e.is_damage() => {
                self.update_alarm();
                self.after_damaged_family()
            }
            checked => checked?,
        };
        if self.has_alarm() && self.store.damage().is_empty() {
            tracing::warn!("the store is intact on the disk; check the memory of this machine");
            self.update_alarm();
        }
        if next.is_none() {
            counter!(PASSES).increment(1);
            self.is_urgent = false;
        }
        self.position = next.unwrap_or_default();
        Ok(())
    }

    /// Returns the start of the next family, whose damage a compaction must not find first.
    fn after_damaged_family(&self) -> Option<ScrubPosition> {
        let damaged = self.store.damage().into_iter().map(|damage| damage.family);
        let family = damaged
            .filter(|family| *family >= self.position.family)
            .min()?;
        Some(ScrubPosition {
            family: family + "\0",
            key: Vec::new(),
        })
    }

    fn has_alarm(&self) -> bool {
        self.alarm.borrow().is_some()
    }

    fn update_alarm(&self) {
        let damage = self.store.damage().pop();
        gauge!(DAMAGED).set(u8::from(damage.is_some()));
        self.alarm
            .send_replace(damage.map(|damage| damage.cause.into()));
    }
}

fn save(path: &Path, position: &ScrubPosition) {
    let saved = postcard::to_stdvec(&(&position.family, &position.key));
    let saved = saved.context("encoding the position");
    let saved = saved.and_then(|bytes| Ok(fs::write(path, bytes)?));
    if let Err(e) = saved {
        tracing::warn!("{}: {e:#}", path.display());
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a failed test may panic")]

    use raft_rocks::StoreOptions;
    use raft_rocks_testkit::until;

    use super::*;

    #[tokio::test]
    async fn damage_is_found_on_request() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = StoreOptions::default();
        options.reserve_bytes = 0;
        options.column_families = vec!["rows".to_owned()];
        let open = || RaftStore::open(dir.path().join("store"), options.clone()).unwrap();
        let store = open();
        let group = store.group(0).unwrap();
        let row = group.batch().put("rows", vec![1], vec![7; 10_000]);
        row.write().unwrap();
        drop(group);
        store.close().unwrap();
        // It writes a table.
        let store = open();
        let files = fs::read_dir(dir.path().join("store/db")).unwrap();
        let mut files = files.map(|file| file.unwrap().path());
        let table = files.find(|path| path.extension().is_some_and(|of| of == "sst"));
        let table = table.unwrap();
        let mut bytes = fs::read(&table).unwrap();
        bytes[100] ^= 1;
        fs::write(table, bytes).unwrap();

        let scrubber = Scrubber::start(&store, dir.path(), 0);
        assert!(scrubber.alarm.borrow().is_none());
        scrubber.starter()();
        let damage = until("the damage", || async { scrubber.alarm.borrow().clone() });
        assert!(damage.await.contains("checksum"));
    }
}
