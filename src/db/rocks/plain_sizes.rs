//! The sizes that the SST files of entries would have without the compression of their blocks.
//!
//! The segment map counts live entries at their *plain* size, and a move writes that many bytes to
//! the WAL. Compared with the real size of its file, a mostly dead segment of text would seem to be
//! all live, and a full one would seem small. Plans and margins therefore use plain sizes,
//! which errs towards keeping more space free.

use std::collections::HashMap;
use std::path::PathBuf;

use parking_lot::Mutex;
use rocksdb::LiveFile;

use crate::config::has_segments;
use crate::rocksdb_files::sst_file;

/// The bytes that an entry takes in an SST file besides its record: lengths, the end of its key, a
/// sequence number.
pub(crate) const ENTRY_OVERHEAD_BYTES: u64 = 16;

/// The plain sizes by the names of the files, so that each file is read once.
#[derive(Default)]
pub(super) struct PlainSizes(Mutex<HashMap<String, usize>>);

impl PlainSizes {
    /// Gives each file of entries its plain size. `files` are all live files of the database. One
    /// whose properties cannot be read keeps its real size, and is read again by the next call.
    pub(super) fn apply(&self, files: &mut [LiveFile], path_of: impl Fn(&LiveFile) -> PathBuf) {
        let earlier_sizes = self.0.lock().clone();
        let mut sizes = HashMap::new();

        for file in files {
            if !has_segments(&file.column_family_name) {
                continue;
            }

            let known_size = earlier_sizes.get(&file.name).copied();
            if let Some(size) = known_size.or_else(|| read_plain_size(path_of(file))) {
                file.size = file.size.max(size);
                sizes.insert(file.name.clone(), size);
            }
        }
        *self.0.lock() = sizes;
    }
}

fn read_plain_size(path: PathBuf) -> Option<usize> {
    let properties = sst_file::read(&path).ok()?.properties.ok()??;
    let overhead_bytes = properties.records.saturating_mul(ENTRY_OVERHEAD_BYTES);
    let bytes = properties.value_bytes.saturating_add(overhead_bytes);

    // The limit keeps sums of sizes from overflowing.
    usize::try_from(bytes.min(1 << 40)).ok()
}
