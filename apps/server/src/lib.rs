//! A replicated key-value server with the Redis protocol and HTTP, as an example of a complete
//! service on the public API of `raft-rocks-grpc`. It is not meant to replace Redis or etcd.
//!
//! Read the modules in this order. Each uses only those before it.
//!
//! - `kv`: the state machine.
//! - `address`, `config`: the flags, and the runtime's options that follow from them.
//! - `members`, `service`: the requests that both protocols share.
//! - `port`: the listeners for clients.
//! - [`resp`], `http`: the two protocols.
//! - `instance`: the life of a node, from its start to its stop.
//! - [`cli`]: the program.

mod address;
pub mod cli;
mod config;
mod http;
mod instance;
mod kv;
mod members;
mod port;
pub mod resp;
mod service;
#[cfg(feature = "testing")]
pub mod testing;
