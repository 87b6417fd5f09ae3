//! The means of measurement that the storage benchmark shares with that of the server.

pub mod disk;
pub mod harness;
pub mod machine;
pub mod plot;
