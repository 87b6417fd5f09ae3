//! A replicated key-value server with the Redis protocol, based on raft-rocks.
//!
//! The server is a test bed, which runs the engine and its runtime in real clusters under faults. It
//! is not meant to replace Redis or etcd in production, and this library has no stable API.
//!
//! Each module uses only those before it:
//!
//! - [`kv`]: the state machine. [`settings`]: options, tokens and certificates for clients.
//! - [`status`]: the members and indexes. [`telemetry`]: counters and latency histograms.
//! - [`service`]: data requests, administration and removal of expired keys, for both protocols.
//! - [`resp`]: the Redis protocol. [`http`]: the HTTP API, status page and metrics.
//! - [`instance`]: a running node with its servers and background tasks.
//! - [`cli`], [`certs`]: the program.

pub mod certs;
pub mod cli;
mod disk_stall;
mod hex;
pub mod http;
pub mod instance;
pub mod kv;
mod marker;
pub mod resp;
mod scrub;
pub mod service;
pub mod settings;
mod start;
pub mod status;
pub mod telemetry;
#[cfg(feature = "testing")]
pub mod testing;
