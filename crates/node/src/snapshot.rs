//! The creation of snapshots, and their transfer from a leader to a follower.
//!
//! [`super::state`] decides when to create a snapshot. The machine writes its state to a staged
//! file, which the node then stores. A leader sends it to each member that lacks compacted entries.
//!
//! - [`producer`] begins a snapshot of the node's own state, and stores it.
//! - [`streams`] connects a machine to the snapshot that it writes or restores.
//! - [`job`] writes a frozen state on another thread.
//! - [`demand`] notes who needs a new snapshot.
//! - [`permit`] limits the snapshots that the nodes of a host have in progress.
//! - [`unused`] decides when a snapshot of rows has served its purpose.
//! - [`sender`] and [`receiver`] are the leader's and the follower's side of a transfer.
//!
//! # Transfer
//!
//! raft-rs sees only a reference to the data, on both sides:
//! 1. raft-rs emits a `MsgSnapshot`. The [`sender`] opens the file, and sends that message with an
//!    *offer* in place of its data.
//! 2. The [`receiver`] checks its disk space, and sends a *request* for each range.
//! 3. The sender answers each request with a *chunk*.
//! 4. The receiver checks the complete file, and passes the `MsgSnapshot` to raft-rs. The next
//!    Ready installs the file, and its acknowledgement ends the transfer.
//!
//! The follower knows what it lacks, so it retries the requests. The leader retries only its offer,
//! which restarts a transfer that the follower has given up or forgotten.
//!
//! A snapshot that fits in one chunk is sent *whole*, as an ordinary `MsgSnapshot` with data. The
//! exception is data that the store would take for a reference, which always travels in chunks.

pub(crate) mod backup;
pub(crate) mod demand;
pub(crate) mod job;
pub(crate) mod permit;
pub(crate) mod producer;
pub(crate) mod receiver;
pub(crate) mod sender;
pub(crate) mod streams;
pub(crate) mod unused;
