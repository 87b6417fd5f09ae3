//! `doctor` and `repair` on stores with flipped bits, and the start of their nodes afterwards.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

#[path = "../common/mod.rs"]
mod common;
mod kills;
mod machines;
mod nodes;
mod plain;
mod starts;
mod store;
