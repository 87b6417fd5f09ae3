//! The means of measurement that the storage benchmark shares with that of the cluster stack.

pub mod disk;
pub mod harness;
pub mod machine;
pub mod plot;
