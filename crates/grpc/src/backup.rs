//! The way of a backup from a node to an operator's machine.
//!
//! The node writes a backup to a [directory](crate::outgoing_backup) in its store, where most files
//! are hard links. It [sends](sender) the files, and deletes the directory. The [receiver] writes
//! them to a temporary directory, which gets its final name once the backup is verified.

pub(crate) mod receiver;
pub(crate) mod sender;
