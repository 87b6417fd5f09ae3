//! Data requests, administration and background work, for both protocols.

pub(crate) mod accept;
pub mod address;
pub mod admin;
pub(crate) mod clock_comparison;
pub mod expiry;
pub mod frontend;
pub(crate) mod leader_view;
