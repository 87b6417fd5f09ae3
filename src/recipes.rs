//! Code to copy for a node on a plain `RawNode`. This module contains only documentation.
//!
//! The listings are the files of `examples/recipes`. A test runs these files in random clusters with joins,
//! removals, partitions, full disks, and a stop between any two calls. They share the module `support`:
//!
//! ```ignore
#![doc = include_str!("../examples/recipes/support.rs")]
//! ```
//!
//! # Creating, joining and restarting
//!
//! To add a node, create its store without initial members and start it. Then propose `AddLearnerNode` on the leader, and
//! `AddNode` when the node has caught up. Keep a removed node running until the other members have applied its
//! removal, because they may need its vote until then.
//!
//! ```ignore
#![doc = include_str!("../examples/recipes/start.rs")]
//! ```
//!
//! # Ready loop
//!
//! ```ignore
#![doc = include_str!("../examples/recipes/node.rs")]
//! ```
//!
//! # State machine
//!
//! ```ignore
#![doc = include_str!("../examples/recipes/machine.rs")]
//! ```
//!
//! ## Data in memory
//!
//! ```ignore
#![doc = include_str!("../examples/recipes/in_memory.rs")]
//! ```
//!
//! ## Data in the store
//!
//! ```ignore
#![doc = include_str!("../examples/recipes/in_store.rs")]
//! ```
//!
//! ## Data elsewhere
//!
//! ```ignore
#![doc = include_str!("../examples/recipes/elsewhere.rs")]
//! ```
//!
//! # Asynchronous writes
//!
//! ```ignore
#![doc = include_str!("../examples/recipes/pipeline.rs")]
//! ```
