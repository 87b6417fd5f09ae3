//! The rows in the application's column families.
//!
//! - [`changes`] are puts and deletions of rows and of [`ranges`] of keys. The [`encoder`] adds
//!   them to a write, if the [`owners`] of their families allow it.
//! - The [`reader`] gets rows, and [`scan`]s them. It skips [`empty_ranges`], and counts the
//!   [`tombstones`] that it passes.
//! - In a family that groups share, each key has the [`prefix`] of its group.
//!
//! All of them reach the database as a [`source`]. `format::rows` has the format of an export.

pub(crate) mod changes;
pub(crate) mod empty_ranges;
pub(crate) mod encoder;
pub(crate) mod owners;
pub(crate) mod prefix;
pub(crate) mod ranges;
pub(crate) mod reader;
mod scan;
pub(crate) mod source;
mod tombstones;
