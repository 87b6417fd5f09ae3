//! The database of a store. The code above sees only [`Db`], its views, and the calls that open one.
//!
//! A store either has its *own* database, or uses one column family of a *borrowed* database that
//! the application has opened. Only an own database has segments, and checks of its files at the
//! open.
//!
//! # Terms
//!
//! - *Group 0* is the default group, for nodes with only one. Its keys have neither a group prefix
//!   nor a segment number, so an own database keeps its entries in a separate column family.
//! - The *states* are the small records of a group, such as its hard state and its last index.
//! - The *raft family* is the column family of the format, snapshot and metadata records. In a
//!   borrowed database, it also has the states and the entries.
//! - The *store's families* are the column families of all these records. Any other family of an
//!   own database is a *family of the application*.
//! - A *segment* is the entries of one memtable, and later one SST file. To *seal* a segment is to
//!   start its flush, so that later entries go to the next segment.
//! - An *extent* is a run of consecutive entries of one group in one segment.
//! - An entry is *live* while it belongs to a log, and *dead* once it is deleted or replaced.
//! - A *move* writes the live entries of an old segment again, so that its SST file can be deleted.
//!   RocksDB's *trivial move* is something else: it assigns an SST file to another level.
//! - *Foreign* data belongs to another program or to another store.
//! - The *recovery* is the part of an open in which RocksDB replays its MANIFEST and its WALs.
//!
//! # Modules
//!
//! Each uses only those above it, and neither kind of database uses the other.
//!
//! - [`rocks`] holds RocksDB's handle, chooses its options, and measures the column families.
//! - [`incarnation`] distinguishes a store from its copies.
//! - [`signals`] passes events and the close between threads.
//! - [`health`] finds corrupt SST files, and keeps RocksDB from compacting them.
//! - [`wal`] writes and syncs, and poisons the store after a failure.
//! - [`flushes`] waits for RocksDB's flushes.
//! - [`records`] reads and encodes raft records.
//! - [`space`] refuses writes that could fill the disk.
//! - [`subsystems`] joins all these.
//! - [`reclaim`] returns the space of deleted data.
//! - [`own`] and [`borrowed`] are the two kinds. Each implements the four traits by which the
//!   modules above leave a decision to it: `WalKeeper`, `Layout`, `BackgroundWork` and `Rewriter`.
//! - [`handle`] has [`Db`].
//! - [`open`] checks the files or the family, and builds a [`Db`].

mod borrowed;
mod flushes;
mod handle;
mod health;
mod incarnation;
pub(crate) mod open;
mod own;
mod reclaim;
mod records;
pub(crate) mod rocks;
mod signals;
mod space;
mod subsystems;
mod wal;

pub(crate) use self::handle::reclaimer::Reclaimer;
pub(crate) use self::handle::{Database, Db};
pub use self::health::scrub::ScrubPosition;
pub(crate) use self::incarnation::Incarnation;
#[cfg(feature = "tools")]
pub(crate) use self::own::fifo;
pub(crate) use self::own::segments::POINT_DELETES_MAX;
pub(crate) use self::records::entries::Caching;
pub(crate) use self::space::LARGE_DATA_BYTES;
pub use self::space::recent::RecentSpace;
pub use self::space::rule::BulkWrite;
pub(crate) use self::wal::timer::{CallTimer, SLOW_CALL};
