//! The tables of cases.

mod groups;
mod log;
mod node;
mod openraft;
mod rows;
mod snapshots;

use crate::case::Case;

/// The name and the cases of each table.
pub const TABLES: [(&str, &[Case]); 6] = [
    ("log", log::CASES),
    ("snapshots and backups", snapshots::CASES),
    ("rows and metadata", rows::CASES),
    ("groups", groups::CASES),
    ("node", node::CASES),
    ("openraft", openraft::CASES),
];
