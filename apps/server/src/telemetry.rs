//! Counters, latency histograms and disk usage.

pub(crate) mod disk_usage;
pub mod latency;
pub mod metrics;
