//! Facts about a node that outlast its store and its process.
//!
//! Each is an empty file next to the store, so it cannot be torn or corrupt.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use crate::settings::config::Backend;

/// A file in the data directory.
pub(crate) struct Marker(PathBuf);

impl Marker {
    /// Returns the marker of a node that has been a member of a cluster with this backend.
    pub fn member(dir: &Path, backend: Backend) -> Self {
        Marker(dir.join(format!("member-{}", backend.name())))
    }

    /// Returns the marker of a node that has exited on corruption, and has passed no scrub since.
    pub fn corruption(dir: &Path) -> Self {
        Marker(dir.join("corruption-found"))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn exists(&self) -> bool {
        self.0.exists()
    }

    /// Creates the marker durably. If it exists, the call writes nothing, as a full disk requires.
    pub fn create(&self) -> io::Result<()> {
        if self.exists() {
            return Ok(());
        }

        File::create(&self.0)?;
        File::open(self.0.with_file_name("."))?.sync_all()
    }

    pub fn remove(&self) -> io::Result<()> {
        fs::remove_file(&self.0)
    }
}
