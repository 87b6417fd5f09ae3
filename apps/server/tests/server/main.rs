//! Tests of the protocols in one process, and of the program in real processes.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

mod clients;
mod cluster;
mod commands;
mod harness;
mod http;
mod limits;
mod page;
mod program;
mod upgrade;
