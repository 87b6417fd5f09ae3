//! The commands for closed stores.

pub mod copies;
pub mod doctor;
pub mod dump;
mod incomplete;
pub mod inspect;
mod read;
pub mod repair;
pub mod verify;
