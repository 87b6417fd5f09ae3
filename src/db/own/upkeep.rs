//! The reclaimer's work in a store's own database.
//!
//! The space of the entries returns by [`drops`] and [`moves`] of the SST files that [`targets`]
//! lists, or by a [`rewrite`]. [`merges`] keeps the number of files low, and [`wals`] frees the
//! memtables and WALs for a refused write. [`entry_files`] adds all this to the rounds.

pub(crate) mod drops;
pub(crate) mod entry_files;
pub(crate) mod entry_sst;
pub(crate) mod merges;
pub(crate) mod moves;
mod rewrite;
mod targets;
mod wals;
