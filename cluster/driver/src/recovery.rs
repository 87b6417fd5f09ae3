//! Keeps a host running when its store is corrupt. This module needs the feature `recovery`.
//!
//! `supervise` opens the store and passes it to a function of the application, which starts the
//! groups. After corruption it cancels that function and stops the groups. It then repairs the
//! store, or replaces it with a copy from the other members, and calls the function again. The
//! chapter "Recovery" in the book of [`raft_rocks`] has an example.

#[cfg(feature = "recovery")]
mod abandoned;
#[cfg(feature = "recovery")]
mod directory;
#[cfg(feature = "recovery")]
mod error;
#[cfg(feature = "recovery")]
mod exchange;
#[cfg(feature = "recovery")]
mod options;
#[cfg(feature = "recovery")]
mod record;
mod remedy;
#[cfg(feature = "recovery")]
mod repair;
#[cfg(feature = "recovery")]
mod replicas;
#[cfg(feature = "recovery")]
mod reports;
#[cfg(feature = "recovery")]
mod responder;
#[cfg(feature = "recovery")]
mod site;
#[cfg(feature = "recovery")]
mod store;
#[cfg(feature = "recovery")]
mod supervisor;

pub use self::remedy::Obstacle;
// The simulator needs these items to choose a remedy as the supervisor does.
#[cfg(feature = "core")]
#[doc(hidden)]
pub use self::remedy::{
    Corruption, GroupReports, Limits, Remedy, Report, Situation, Tried, remedy,
};
#[cfg(feature = "recovery")]
pub use self::{
    directory::check_directory,
    error::RecoveryError,
    options::RecoveryOptions,
    store::Store,
    supervisor::{supervise, supervise_until},
};
