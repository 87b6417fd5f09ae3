//! The column families of the application.

use rocksdb::DB;

use super::Db;
use crate::db::records::raw::learn_put_tag;
use crate::error::{Error, Result};
use crate::format::write_batch::BatchEncoder;
use crate::rows::changes::{ApplicationChange, RowChange};
use crate::rows::prefix::Prefix;
use crate::rows::source::{FamilyUse, RowSource};

impl Db {
    /// Adds changes of rows to `encoder`, in their order. `writer` is the group whose claim makes
    /// them; only its owner may change a claimed family.
    pub(crate) fn put_rows(
        &self,
        encoder: &mut BatchEncoder,
        writer: Option<u64>,
        changes: &[ApplicationChange],
    ) -> Result<()> {
        self.owners.check(writer, changes)?;
        self.row_encoder.encode(self, encoder, changes)
    }

    /// Adds the deletion of a group's rows in all shared families to `encoder`.
    pub(crate) fn delete_shared_rows(&self, encoder: &mut BatchEncoder, group: u64) -> Result<()> {
        let mut changes = Vec::new();
        for family in self.owners.shared_families() {
            let change = RowChange::DeleteRange(Prefix::of(group).all_keys());
            changes.push(ApplicationChange { family, change });
        }
        self.row_encoder.encode(self, encoder, &changes)
    }
}

impl RowSource for Db {
    /// Only the readers of a group see its deferred rows.
    fn write_deferred_rows(&self) -> Result<()> {
        Ok(())
    }

    fn rocks(&self) -> &DB {
        Db::rocks(self)
    }

    fn family_use(&self, family: &str) -> FamilyUse {
        let families = self.families();
        if family == families.raft_family() {
            FamilyUse::Raft
        } else if families.is_store_family(family) {
            FamilyUse::Hidden
        } else if families.has_known_options(family) {
            FamilyUse::Rows
        } else {
            FamilyUse::RowsWithUnknownOptions
        }
    }

    fn is_shared(&self, family: &str) -> bool {
        self.owners.is_shared(family)
    }

    fn takes_plain_keys(&self, family: &str) -> bool {
        learn_put_tag(self.rocks(), family).is_ok()
    }

    fn read_failed(&self, family: &str, error: rocksdb::Error) -> Error {
        self.health().read_failed(family, error)
    }

    fn report_slow_scan(&self, family: &str, tombstones: u64) {
        self.tombstone_costs.add(family, tombstones);
    }
}
