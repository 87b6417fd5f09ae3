//! RocksDB: the database handle, and the checks of the database's files before they are written.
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
//! # The open database
//!
//! Start with [`db`]. Its `Db` consists of five parts, each of which uses only those above it:
//!
//! - [`families`] holds RocksDB's handle, and measures the column families.
//! - [`health`] finds corrupt SST files, and keeps RocksDB from compacting them.
//! - [`wal`] writes, syncs and switches the WAL, and poisons the store after a failure.
//! - [`records`] reads raft records, and encodes them for a write.
//! - [`space`] refuses writes that could fill the disk, and reclaims the space of deleted data.
//!
//! # Layout of the records
//!
//! - [`segments`] arranges entries so that whole SST files can be deleted.
//! - [`states`] keeps a copy of the groups' state records in memory.
//! - [`format_record`] stores the format version and the id of a store.
//! - [`group_map`] is a fast hash map by group id.
//! - [`owners`] knows the families that only a running node may change.
//!
//! # Opening
//!
//! - [`open`] checks the files of an own database, and then lets RocksDB recover.
//! - [`options`] chooses RocksDB's options for an own database.
//! - [`borrowed_options`] checks the options of a borrowed database.
//! - [`resources`] divides file descriptors and threads among the stores of a process.
//! - [`compatibility`] hides the differences between the supported versions of RocksDB.
//! - [`build_warnings`] warns if the linked RocksDB has slow checksums or weak syncs.
//!
//! # Closed stores
//!
//! - [`offline`] opens a store without its threads, and gives a store a new identity.
//! - [`fifo`] deletes replaced SST files without reading them, since they may be corrupt.
//! - `tools` reads and repairs a database that an open refuses (feature `tools`).

pub(crate) mod borrowed_options;
pub(crate) mod build_warnings;
pub(crate) mod compatibility;
pub(crate) mod door;
pub(crate) mod families;
pub(crate) mod fifo;
pub(crate) mod format_record;
pub(crate) mod group_map;
pub(crate) mod health;
pub(crate) mod offline;
pub(crate) mod open;
pub(crate) mod options;
pub(crate) mod owners;
pub(crate) mod records;
pub(crate) mod resources;
pub(crate) mod segments;
pub(crate) mod space;
pub(crate) mod states;
pub(crate) mod wal;

pub(crate) use door::{Database, Db};
