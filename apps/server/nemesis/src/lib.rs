//! Runs clusters of `raft-rocks-server` processes under faults, and checks that the operations of
//! their clients are linearizable.
//!
//! - [`process`], [`proxy`], [`shim`]: the process of a node, the network between nodes, and the
//!   disk and clock of a node, with the faults of each.
//! - [`cluster`]: the nodes of a cluster on this machine.
//! - [`history`], [`load`], [`checker`]: the operations of clients, and the check of their results.
//! - [`replicas`]: the comparison of the members' states.
//! - [`fault`]: the faults of a cluster under load.
//! - [`run`]: many runs with random faults. [`demo`]: one scripted run with commentary.
//! - [`corruption`]: corruption of the files of one node, in many cases.

pub mod admin;
pub mod checker;
pub mod cluster;
pub mod corruption;
pub mod demo;
pub mod dialer;
pub mod expiry;
pub mod fault;
pub mod history;
pub mod load;
pub mod node;
pub mod process;
pub mod proxy;
pub mod replicas;
pub mod report;
pub mod run;
pub mod shim;
