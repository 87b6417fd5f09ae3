//! The storage contract of raft-rs, checked on this crate's storage as it is, and reopened after
//! every step; each test is named after its rule (`rule_02_...`). `model` compares random scripts
//! with a model, `format_fixture` pins the format, and `released_fixtures` opens the stores of
//! the releases.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test may stop"
)]

#[path = "../common/mod.rs"]
mod common;
mod database_options;
mod format_fixture;
mod model;
mod released_fixtures;
mod rocks;

use raft_storage_conformance::ReopenAfterEveryStep;

raft_storage_conformance::conformance_tests!(rocks_storage, crate::rocks::Rocks);
raft_storage_conformance::conformance_tests!(
    rocks_storage_reopened_after_every_step,
    ReopenAfterEveryStep<crate::rocks::Rocks>
);
raft_storage_conformance::async_conformance_tests!(
    rocks_storage_asynchronously,
    crate::rocks::Rocks
);
