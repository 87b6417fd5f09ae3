//! Returns the space of deleted records, on the thread of the *reclaimer*.
//!
//! # Normal path
//! The thread works in *rounds* ([`round`]). A round begins after a deletion or a flush, and at
//! least once per [`TICK`](backoff::TICK). It lists the [*targets*](target), which are the SST
//! files and families that may have dead bytes, and reclaims those that the [`plan`] chooses for
//! the present [`load`]. Then it merges small SST files, purges the [`tombstones`] that slow scans
//! down, and ends the measures against a full disk or corruption ([`recovery`]). The targets follow
//! from the SST files and the segment map, so a restart loses no work.
//!
//! [`raft_family`] and [`rows`] measure their targets by a scan, and free them by a [`rewrite`]. A
//! database with segments adds its drops, moves and merges as [`EntryFiles`](round::EntryFiles).
//!
//! If a write lacks space, the round also flushes the memtables, and waits until the file system
//! reports the freed space. Waiting writes count these rounds to know when to give up.
//!
//! [`space`](super::space) defines dead bytes, reservations and the reserve file. RocksDB's
//! compactions are *deferred* after an open with little free space, and *suspended* in a corrupt
//! family ([`health`](super::health)).
//!
//! # Failures
//! A step that fails or frees nothing is retried after a [`backoff`], while other targets proceed.
//! The thread ends when the store is poisoned.
//!
//! # Close
//! A close cancels a running rewrite and joins the thread. Only a store that still suffers from a
//! full disk first reclaims what it can ([`stop`]).

pub(crate) mod backoff;
mod load;
pub(crate) mod plan;
mod raft_family;
mod recovery;
pub(crate) mod rewrite;
pub(crate) mod round;
pub(crate) mod rows;
pub(crate) mod stop;
pub(crate) mod target;
pub(crate) mod tombstones;
