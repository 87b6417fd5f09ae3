//! The application's column families: reads of their rows.

pub(crate) mod empty_ranges;
pub(crate) mod reader;
mod scan;
