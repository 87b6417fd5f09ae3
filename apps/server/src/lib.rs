//! A replicated key-value server with the Redis protocol, based on raft-rocks.
//!
//! - [`kv`]: the state machine.
//! - [`resp`]: the Redis protocol. [`http`]: the HTTP API, status page and metrics.
//! - [`frontend`], [`admin`]: data requests and administration, for both protocols.
//! - [`metrics`], [`latency`], [`expiry`]: counters, latency histograms, removal of expired keys.
//! - [`instance`]: a running node with its servers and background tasks.
//! - [`cli`], [`config`], [`certs`]: the program and its options.
//! - [`tokens`], [`client_tls`]: authentication and encryption for clients.

mod accept;
pub mod address;
mod address_change;
pub mod admin;
pub mod certs;
pub mod cli;
pub mod client_tls;
mod clock_comparison;
pub mod config;
mod departure;
mod disk_stall;
mod disk_usage;
pub mod expiry;
pub mod frontend;
mod healing;
mod hex;
pub mod http;
pub mod instance;
pub mod kv;
pub mod latency;
mod leader_view;
pub mod metrics;
mod reload;
mod replacement;
pub mod resp;
mod scrub;
mod start;
mod store;
#[cfg(feature = "testing")]
pub mod testing;
pub mod tokens;
