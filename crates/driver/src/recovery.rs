//! Keeps a host running when its store is damaged: repairs the store, or replaces it by a copy from the other
//! members. Feature `recovery`; with the feature `core` alone, this module contains only the pure [`remedy`].
//!
//! `supervise` opens the store and passes it to a function of the application, which starts the groups. After
//! damage it stops the groups, applies a [`Remedy`], and calls the function again. `docs/guide/recovery.md` has an example.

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

pub use self::remedy::{
    Damage, GroupReports, Limits, Obstacle, Remedy, Report, Situation, Tried, remedy,
};
#[cfg(feature = "recovery")]
pub use self::{
    directory::check_directory,
    error::RecoveryError,
    options::RecoveryOptions,
    store::{Origin, Store},
    supervisor::{supervise, supervise_until},
};
