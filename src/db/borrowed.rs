//! A column family of a database that the application has opened.
//!
//! The store only writes and syncs there. The owner decides on the options, flushes and WALs, so
//! the store checks the [`options`], takes a [`claim`] on its family, and detects a gap between two
//! WALs by a [`chain`]. All records are in that one [`family`], whose space returns by a
//! [`rewrite`].

mod background;
mod blobs;
pub(crate) mod chain;
pub(crate) mod claim;
mod family;
pub(crate) mod options;
mod rewrite;

use std::borrow::Borrow;
use std::sync::Arc;

use rocksdb::{DB, WriteBatch};

use self::background::OwnersWork;
use self::chain::WriteChain;
use self::claim::FamilyClaim;
use self::family::OneFamily;
use crate::config::StoreOptions;
use crate::db::health::SstHealth;
use crate::db::health::suspensions::Suspensions;
use crate::db::records::raw::RawRecords;
use crate::db::rocks::families::{Families, ROCKSDB_LOCK_FILE, Setup};
use crate::db::subsystems::Subsystems;
use crate::db::wal::Writer;
use crate::error::Result;
use crate::files::listing::canonical;
use crate::format::write_batch::EncodedBatch;
use crate::format::write_batch::HEADER_LEN;

/// A borrowed database.
pub(crate) struct Borrowed {
    pub subsystems: Subsystems,
    pub chain: Arc<WriteChain>,
    _claim: FamilyClaim,
}

impl Borrowed {
    /// Claims `family`, whose options the caller has checked. Writes nothing.
    pub(crate) fn new(rocks: Arc<DB>, family: &str, options: &StoreOptions) -> Result<Self> {
        let claim = FamilyClaim::new(&rocks, family)?;
        let path = canonical(rocks.path()).unwrap_or_else(|_| rocks.path().to_owned());
        let families = Families::new(rocks, family, Setup::of_one_family(family));

        let defers_compactions = false;
        let health = SstHealth::new(
            &families,
            Some(Suspensions::until_close()),
            defers_compactions,
            options.on_corruption.clone(),
        );
        let raw = RawRecords::new(&families, health)?;
        let closing = Arc::default();
        let chain = Arc::new(WriteChain::new(&families));

        let layout = Arc::new(OneFamily::new(&raw, &closing));
        let background = Box::new(OwnersWork::new(&families));
        let reserve_files = Vec::new();
        let mut subsystems = Subsystems::new(
            raw,
            closing,
            chain.clone(),
            layout,
            background,
            reserve_files,
        );
        subsystems.presence.watch(path.join(ROCKSDB_LOCK_FILE));

        Ok(Borrowed {
            subsystems,
            chain,
            _claim: claim,
        })
    }

    /// Writes all `batches` in order, atomically and without a sync, as the next link of the chain.
    pub(crate) fn write(&self, batches: &[impl Borrow<EncodedBatch>]) -> Result<()> {
        let Subsystems { wal, mailbox, .. } = &self.subsystems;
        let mut writer = wal.lock();
        let _timed = writer.begin()?;

        let mut joined = writer.joiner();
        for batch in batches {
            // No key changes, so add the whole batch as it is.
            let all_records = joined.begin(batch.borrow());
            joined.finish(all_records);
        }
        if joined.bytes().len() == HEADER_LEN {
            return Ok(());
        }

        let batch = WriteBatch::from_data(joined.bytes());
        let len = joined.bytes().len() as u64;
        let deletes_records = joined.deletes_records;

        self.write_link(&mut writer, batch, len)?;

        if deletes_records {
            mailbox.post(|events| events.deleted_records = true);
        }
        Ok(())
    }

    /// Writes `batch` as the next link of the chain. The statistics count `len` bytes.
    fn write_link(&self, writer: &mut Writer<'_>, mut batch: WriteBatch, len: u64) -> Result<()> {
        let wal = &self.subsystems.wal;
        self.chain.extend(&mut batch).map_err(|e| wal.fail(e))?;
        writer.write(batch, len)?;
        self.chain.advance();
        Ok(())
    }
}
