//! The disk space of the owner's flushes and compactions.

use std::sync::Arc;

use rocksdb::DB;
use rocksdb::properties::CUR_SIZE_ALL_MEM_TABLES;

use crate::db::rocks::families::Families;
use crate::db::space::background::BackgroundWork;
use crate::db::space::rule::COMPACTION_BYTES_MAX;

/// The background work of a borrowed database. The store cannot pause its compactions, and one that
/// fills the disk makes a write of the WAL fail.
pub(super) struct OwnersWork {
    families: Arc<Families>,
    /// The other families that the database had when the store was opened.
    other_names: Vec<String>,
}

impl OwnersWork {
    pub(super) fn new(families: &Arc<Families>) -> Self {
        // The names only improve an estimate of disk space. The listing fails for a database with
        // a custom `Env`, which is no reason to refuse it.
        let listing = DB::list_cf(&rocksdb::Options::default(), families.path());
        let mut other_names = listing.unwrap_or_default();
        other_names.retain(|name| name != families.raft_family());

        let families = Arc::clone(families);
        OwnersWork {
            families,
            other_names,
        }
    }
}

impl BackgroundWork for OwnersWork {
    fn can_make_room(&self) -> bool {
        false
    }

    fn compaction_bytes(&self) -> u64 {
        0
    }

    fn unreserved_bytes(&self, segment_bytes: u64) -> u64 {
        let families = &self.families;

        let mut flush_bytes = 0;
        let mut compaction_bytes = families.family_bytes(&families.raft_family);
        for family in &self.other_names {
            let memtable_bytes = families.property(family, CUR_SIZE_ALL_MEM_TABLES);
            flush_bytes += memtable_bytes.unwrap_or(0);
            compaction_bytes += families.family_bytes(family);
        }

        // A flush begins a new WAL while the old one exists, and RocksDB allocates about a memtable
        // for it at once.
        let next_wal_bytes = segment_bytes;
        flush_bytes + next_wal_bytes + compaction_bytes.min(COMPACTION_BYTES_MAX)
    }
}
