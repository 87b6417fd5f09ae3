//! Supervised hosts with corrupt stores.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

mod application;
mod groups;
mod hosts;
mod joins;
mod own_storage;
mod processes;
mod remedies;
mod removals;
mod returns;
mod starts;
mod volumes;
