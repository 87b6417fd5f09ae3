//! The subsystems that every kind of database has.

use std::sync::Arc;

use parking_lot::FairMutex;

use crate::db::flushes::Flushes;
use crate::db::health::SstHealth;
use crate::db::records::layout::Layout;
use crate::db::records::raw::RawRecords;
use crate::db::rocks::families::Families;
use crate::db::signals::closing::Closing;
use crate::db::signals::mailbox::Mailbox;
use crate::db::space::background::BackgroundWork;
use crate::db::space::reserve::ReserveFile;
use crate::db::space::{Sources, Space};
use crate::db::wal::Wal;
use crate::db::wal::keeper::WalKeeper;
use crate::files::presence::Presence;

/// The subsystems of an open database, each of which uses only those before it.
///
/// Invariant: no handle of RocksDB outlives the database that has these subsystems.
pub(crate) struct Subsystems {
    pub families: Arc<Families>,
    pub closing: Arc<Closing>,
    pub mailbox: Arc<Mailbox>,
    pub health: Arc<SstHealth>,
    pub wal: Arc<Wal>,
    pub flushes: Arc<Flushes>,
    pub raw: Arc<RawRecords>,
    pub layout: Arc<dyn Layout>,
    pub space: Space,
    /// The files whose loss poisons the store.
    pub presence: Presence,
    /// Keeps the checkpoint of a backup from overlapping a drop, a move or a rewrite. It is fair,
    /// because the reclaimer takes it again for each step of a round.
    pub checkpoint_lock: FairMutex<()>,
}

impl Subsystems {
    /// Takes the three traits in which the kinds of databases differ. No file is watched yet.
    pub(crate) fn new(
        raw: Arc<RawRecords>,
        closing: Arc<Closing>,
        keeper: Arc<dyn WalKeeper>,
        layout: Arc<dyn Layout>,
        background: Box<dyn BackgroundWork>,
        reserve_files: Vec<ReserveFile>,
    ) -> Self {
        let families = Arc::clone(&raw.families);
        let health = Arc::clone(&raw.health);
        let mailbox = Arc::default();
        let wal = Arc::new(Wal::new(&families, &health, Arc::clone(&keeper)));
        let flushes = Arc::new(Flushes::new(&families, &health, &wal, &closing));

        let sources = Sources {
            families: &families,
            health: &health,
            wal: &wal,
            wal_dir: keeper.dir(),
            flushes: &flushes,
            mailbox: &mailbox,
            closing: &closing,
        };
        let space = Space::new(sources, background, reserve_files);

        Subsystems {
            families,
            closing,
            mailbox,
            health,
            wal,
            flushes,
            raw,
            layout,
            space,
            presence: Presence::default(),
            checkpoint_lock: FairMutex::default(),
        }
    }
}
