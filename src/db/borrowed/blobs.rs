//! Lets a rewrite free the blob files of the raft family in a borrowed database.
//!
//! RocksDB deletes a blob file only when none of its values is live, so one entry of an idle group
//! would keep a whole file. *Garbage collection* makes a compaction copy such values to new files.
//! It is off by default, and otherwise covers only the oldest files. The crate `rocksdb` cannot
//! request it for one compaction, so a rewrite changes the options of the family while it runs.

use super::options::of_family;
use crate::db::rocks::families::Families;
use crate::error::Result;

/// The options with which a compaction copies the live values of all blob files.
const COLLECT_ALL: [(&str, &str); 2] = [
    ("enable_blob_garbage_collection", "true"),
    ("blob_garbage_collection_age_cutoff", "1.0"),
];

/// Returns whether a family has both blob files and tiered storage, so that the store must not
/// compact it. RocksDB 11.8.1 does not track the blobs of recent records then, and can make them
/// unreadable (`CompactionOutputs::GetBlobGarbageMeter`).
pub(crate) fn would_compaction_lose_blobs(families: &Families, family: &str) -> Result<bool> {
    if families.blob_bytes(family) == 0 {
        return Ok(false);
    }

    let options = of_family(families.path(), family)?;
    let recent_seconds = options.get("preclude_last_level_data_seconds");
    Ok(recent_seconds.is_some_and(|seconds| seconds != "0"))
}

/// A guard that collects the garbage of all blob files in a family. Its drop restores the options
/// of the owner.
///
/// After a kill, the changed values stay in the `OPTIONS` file until the owner opens the database
/// with its own. They affect only the work of compactions, and no record.
pub(crate) struct BlobCollection<'a> {
    families: &'a Families,
    family: &'a str,
    /// The owner's values of the options in [`COLLECT_ALL`].
    former_options: Vec<(&'static str, String)>,
}

impl<'a> BlobCollection<'a> {
    /// Switches the collection on. Returns `None` if the family has no blob files, or if its
    /// options are unknown. A rewrite then frees only the blob files without a live value.
    pub(crate) fn begin(families: &'a Families, family: &'a str) -> Option<Self> {
        if families.blob_bytes(family) == 0 {
            return None;
        }

        let mut options = of_family(families.path(), family)
            .inspect_err(|e| log::warn!("cannot collect the garbage of blob files: {e}"))
            .ok()?;

        let mut former_options = Vec::new();
        for (name, _) in COLLECT_ALL {
            former_options.push((name, options.remove(name)?));
        }

        let collection = BlobCollection {
            families,
            family,
            former_options,
        };
        collection.set_options(&COLLECT_ALL);
        Some(collection)
    }

    /// Changes options of the family. They take effect even if RocksDB cannot write its `OPTIONS`
    /// file, so an error is only logged.
    fn set_options(&self, options: &[(&str, &str)]) {
        let rocks = &self.families.rocks;
        let family = self.family;
        if let Some(handle) = rocks.cf_handle(family)
            && let Err(e) = rocks.set_options_cf(&handle, options)
        {
            log::warn!("cannot store the options of column family {family:?}: {e}");
        }
    }
}

impl Drop for BlobCollection<'_> {
    fn drop(&mut self) {
        let options = self.former_options.iter();
        let options = options.map(|(name, value)| (*name, value.as_str()));
        self.set_options(&Vec::from_iter(options));
    }
}
