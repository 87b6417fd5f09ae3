//! Spreads the flush of a segment over time, so that a sync of the WAL finds little of it on its
//! way to the disk.
//!
//! RocksDB's rate limiter cannot do this. The crate `rocksdb` cannot change its rate, and its
//! auto-tuning leaves even a constant backlog of flushes near the lowest rate. The flush has to
//! call the store instead, and its only call for each key is that of the prefix extractor, to build
//! a filter. The extractor of this module accepts no key, so SST files get no filter, and it has no
//! effect on their contents. If RocksDB stops calling it, flushes run at full speed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use rocksdb::SliceTransform;

/// A slower flush would hardly shorten a sync, but keep its memtable and its WAL for longer.
const BYTES_PER_SECOND_MIN: f64 = (32 << 20) as f64;

/// A flush sleeps once it is this far ahead of its schedule.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// Defines the slots. The crate `rocksdb` takes a plain function as an extractor, not a closure, so
/// each slot has its own function, which finds the schedule of its store by the number of the slot.
macro_rules! slots {
    ($($number:literal)*) => {
        static SLOTS: [Slot; [$($number),*].len()] = [$(Slot::new(|_key| {
            SLOTS[$number].wait_for_turn();
            false
        })),*];
    };
}
slots!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24 25 26 27 28 29 30 31);

/// The state that one store shares with RocksDB's threads.
struct Slot {
    in_domain: fn(&[u8]) -> bool,
    is_taken: AtomicBool,
    schedule: Mutex<Option<Schedule>>,
    ended: Condvar,
}

impl Slot {
    const fn new(in_domain: fn(&[u8]) -> bool) -> Slot {
        Slot {
            in_domain,
            is_taken: AtomicBool::new(false),
            schedule: Mutex::new(None),
            ended: Condvar::new(),
        }
    }

    fn wait_for_turn(&self) {
        let mut schedule = self.schedule.lock();
        if let Some(due) = schedule.as_mut().and_then(Schedule::next)
            && due >= Instant::now() + PAUSE_MIN
        {
            self.ended.wait_until(&mut schedule, due);
        }
    }
}

/// The earliest times at which a flush writes its keys.
pub(super) struct Schedule {
    due: Instant,
    step: Duration,
    keys: u32,
}

impl Schedule {
    /// Returns the schedule of memtables that have received these keys and bytes within
    /// `fill_time`. It takes half of that time, so it keeps up with any load.
    pub(super) fn new(keys: u64, bytes: u64, fill_time: Duration) -> Schedule {
        let longest = Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND_MIN);
        let keys = u32::try_from(keys).unwrap_or(u32::MAX);
        Schedule {
            due: Instant::now(),
            step: longest.min(fill_time / 2) / keys.max(1),
            keys,
        }
    }
}

impl Iterator for Schedule {
    type Item = Instant;

    fn next(&mut self) -> Option<Instant> {
        self.keys = self.keys.checked_sub(1)?;
        let next = self.due + self.step;
        Some(std::mem::replace(&mut self.due, next))
    }
}

/// The pace of one store's flushes.
///
/// Invariants:
/// 1. No pause lasts beyond the end of its schedule or a call of [`hurry`](Self::hurry). A flush
///    that is behind its schedule, as on a slow disk, never pauses.
/// 2. Only the writers of SST files pause. Reads and writes do not call the extractor, because
///    neither memtables nor SST files have filters, and iterators seek in total order.
pub(crate) struct FlushPace(&'static Slot);

impl FlushPace {
    /// Returns `None` if the other stores of the process have taken all slots.
    pub(super) fn claim() -> Option<FlushPace> {
        SLOTS
            .iter()
            .find(|slot| !slot.is_taken.swap(true, Ordering::AcqRel))
            .map(FlushPace)
    }

    /// Returns the prefix extractor for the families whose flushes follow this pace.
    pub(super) fn extractor(&self) -> SliceTransform {
        SliceTransform::create("raft-rocks.NoPrefix", |key| key, Some(self.0.in_domain))
    }

    pub(super) fn start(&self, schedule: Schedule) {
        *self.0.schedule.lock() = Some(schedule);
    }

    /// Lets the running flush continue at full speed.
    pub(super) fn hurry(&self) {
        *self.0.schedule.lock() = None;
        self.0.ended.notify_all();
    }
}

impl Drop for FlushPace {
    fn drop(&mut self) {
        self.hurry();
        self.0.is_taken.store(false, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use std::ops::{ControlFlow, Range};

    use raft_rocks_testkit::{scratch, until_blocking};

    use super::*;
    use crate::config::{COLUMN_FAMILIES, StoreOptions};
    use crate::format::write_batch::BatchEncoder;
    use crate::rocks::db::Db;
    use crate::rocks::db::tables::entries::Caching;

    /// Appends entries of which 16 fill a memtable.
    fn append(db: &Db, group: u64, indexes: Range<u64>) {
        let (mut changes, record) = (BatchEncoder::default(), vec![7; 64 << 10]);
        db.tables
            .put_entries(
                &mut changes,
                group,
                indexes.start,
                indexes.map(|_| &record[..]),
            )
            .unwrap();
        db.write(&[changes.finish()]).unwrap();
    }

    fn open(dir: &std::path::Path) -> Db {
        Db::open(dir, &StoreOptions::default().with_memtable_bytes(1 << 20)).unwrap()
    }

    fn keys_left(db: &Db) -> Option<u32> {
        db.families
            .flush_pace()?
            .0
            .schedule
            .lock()
            .as_ref()
            .map(|schedule| schedule.keys)
    }

    #[test]
    fn full_segment_gets_a_schedule() {
        let dir = scratch().unwrap();
        let db = open(dir.path());
        append(&db, 1, 1..17);
        assert_eq!(keys_left(&db), None);
        append(&db, 1, 17..18);
        assert!(keys_left(&db).is_some());
    }

    #[test]
    fn only_the_flush_pauses_and_only_until_the_store_needs_its_end() {
        let needs: [fn(&Db); 2] = [
            |db| (1..8).for_each(|index| append(db, 2, index..index + 1)),
            |db| db.wal.seal().unwrap(),
        ];
        for (group, need) in (0..).zip(needs) {
            let dir = scratch().unwrap();
            let db = open(dir.path());
            append(&db, group, 1..3);
            db.wal.seal().unwrap();
            append(&db, group, 3..7);
            let (due, step) = (Instant::now(), Duration::from_secs(3600));
            db.families
                .flush_pace()
                .unwrap()
                .start(Schedule { due, step, keys: 4 });
            db.wal
                .start_flush(COLUMN_FAMILIES[2 + group as usize])
                .unwrap();
            until_blocking("the pause", || (keys_left(&db) == Some(2)).then_some(()));

            append(&db, group, 7..8);
            assert!((1..8).all(|index| db.tables.entry(group, index).unwrap().is_some()));
            let visit = |_, _: &[u8]| Ok(ControlFlow::Continue(()));
            db.tables
                .scan_entries(group, 1..8, 0, Caching::ShortReads, visit)
                .unwrap();
            assert_eq!(keys_left(&db), Some(2));

            need(&db);
            until_blocking("the flush", || {
                (!db.families.table_stats().is_flushing).then_some(())
            });
        }
    }

    #[test]
    fn schedule_has_twice_the_rate_of_the_writes_but_at_least_the_lowest() {
        let offsets_ms = |keys, fill_ms| {
            let schedule = Schedule::new(keys, 16 << 20, Duration::from_millis(fill_ms));
            let start = schedule.due;
            Vec::from_iter(schedule.map(|due| (due - start).as_millis()))
        };
        assert_eq!(offsets_ms(4, 8), [0, 1, 2, 3]);
        assert_eq!(offsets_ms(4, 640), [0, 80, 160, 240]);
        assert_eq!(offsets_ms(4, 3_600_000), [0, 125, 250, 375]);
        assert!(offsets_ms(0, 640).is_empty());
    }

    #[test]
    fn closed_store_frees_its_slot() {
        assert!((0..=SLOTS.len()).all(|_| FlushPace::claim().is_some()));
    }
}
