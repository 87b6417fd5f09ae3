//! The failure that has poisoned a store.

use std::sync::Arc;
use std::{fmt, io};

use super::os::copy_io_error;

/// The failure that has poisoned a store. Each write that is refused afterwards gets a clone.
#[derive(Clone, Debug)]
pub struct PoisonCause {
    text: Arc<str>,
    io_error: Option<Arc<io::Error>>,
    rocksdb_error: Option<rocksdb::Error>,
}

impl PoisonCause {
    pub(super) fn new(
        text: &str,
        io_error: Option<&io::Error>,
        rocksdb_error: Option<&rocksdb::Error>,
    ) -> Self {
        PoisonCause {
            text: text.into(),
            io_error: io_error.map(copy_io_error).map(Arc::new),
            rocksdb_error: rocksdb_error.cloned(),
        }
    }

    pub(super) fn io_error(&self) -> Option<&io::Error> {
        self.io_error.as_deref()
    }

    pub(super) fn rocksdb_error(&self) -> Option<&rocksdb::Error> {
        self.rocksdb_error.as_ref()
    }
}

impl From<&str> for PoisonCause {
    fn from(text: &str) -> Self {
        PoisonCause {
            text: text.into(),
            io_error: None,
            rocksdb_error: None,
        }
    }
}

impl fmt::Display for PoisonCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
