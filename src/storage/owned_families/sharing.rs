//! The claim of a group in column families that many share, each under its
//! [prefix](crate::rows::prefix).

use super::OwnedFamilies;
use super::sharing_record::SharingRecord;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Result};
use crate::rows::owners::ClaimedPart;
use crate::rows::source::RowSource as _;
use crate::storage::RaftMachineStorage;

/// # Column families that groups share
impl RaftMachineStorage {
    /// Makes the result the only writer of this group's rows in these
    /// [column families](crate::StoreOptions::column_families), which other groups may claim in the
    /// same way. Many groups thus need only a few families, each of which costs memory and files.
    ///
    /// The store puts the 8 bytes of the group's id before each key, and removes them again in the
    /// [group's reader](Self::reader) and in its exports. An import replaces only the rows of this
    /// group, and [`destroy_group`](crate::RaftStore::destroy_group) deletes them.
    ///
    /// The families are *shared* from now on, and after each open as long as a group exists that
    /// has written to them. They refuse [`claim_families`](Self::claim_families), and any write
    /// that does not come from such a claim.
    ///
    /// ```
    /// # use raft_rocks::{RaftStore, StoreOptions};
    /// # let dir = tempfile::tempdir()?;
    /// let store = RaftStore::create(&dir, StoreOptions::default().with_column_families(["data"]))?;
    /// let [first, second] = [store.group(1)?, store.group(2)?];
    ///
    /// let rows = first.claim_prefix(&["data"])?;
    /// rows.write(first.batch().put("data", "colour", "blue"))?;
    ///
    /// assert_eq!(first.reader().get("data", "colour")?, Some(b"blue".to_vec()));
    /// assert_eq!(second.reader().get("data", "colour")?, None);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// As `claim_families`, except that shared families are accepted. [`ErrorKind::InvalidInput`]:
    /// a family has rows, but is not shared. Nothing was claimed.
    pub fn claim_prefix(&self, names: &[&str]) -> Result<OwnedFamilies> {
        let store = &self.store.inner;
        store.commits.check_thread()?;

        // The first claim of a family owns it alone for a moment, which would refuse a second one.
        let _claiming = store.prefix_claims.lock();
        let (mut families, unshared) = self.claim(names, ClaimedPart::Prefix)?;
        for name in &unshared {
            self.check_has_no_rows(name)?;
        }

        // The record may be in a deferred write of an earlier claim.
        self.group.log.write_deferred_rows()?;
        let mut record = SharingRecord::load(&store.db, self.group_id())?;
        if !families.names.iter().all(|name| record.0.contains(name)) {
            record.0.extend(families.names.clone());
            *families.writer.get_mut() = Some(record);
        }

        store.db.owners.share(unshared);
        Ok(families)
    }

    fn check_has_no_rows(&self, family: &str) -> Result<()> {
        let database = self.store.database();
        if database.scan(family, ..)?.next().transpose()?.is_none() {
            return Ok(());
        }

        let reason = format!(
            "the column family {family:?} has rows without the prefix of a group, so groups cannot \
             share it; choose an empty family"
        );
        Err(Error::invalid("families", reason))
    }
}
