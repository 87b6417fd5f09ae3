//! The resources that the soak test watches, and their measurement.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use raft_rocks_bench::harness;

use crate::child;

const MIB: f64 = (1 << 20) as f64;

/// The time without writes in which the space of deleted entries must return.
pub const REST_TIMEOUT: Duration = Duration::from_secs(30);

/// This limit allows for twice the live records of 256 groups after a round, and for the deleted
/// records that a store tolerates.
pub const TABLES_AT_REST_MIB_MAX: f64 = 24.0;

/// A resource whose use must not grow with the history of the store.
pub struct Resource {
    pub name: &'static str,
    pub unit: &'static str,
    pub value: fn(&Usage) -> f64,
    /// The growth that is within the variation of a sound store.
    pub variation: f64,
}

pub const RESOURCES: [Resource; 4] = [
    Resource {
        name: "disk",
        unit: "MiB",
        value: |usage| usage.disk_mib,
        variation: 128.0,
    },
    Resource {
        name: "memory",
        unit: "MiB",
        value: |usage| usage.memory_mib,
        variation: 128.0,
    },
    Resource {
        name: "descriptors",
        unit: "count",
        value: |usage| usage.descriptors,
        variation: 20.0,
    },
    Resource {
        name: "tables",
        unit: "count",
        value: |usage| usage.tables,
        variation: 20.0,
    },
];

#[derive(Debug, Default)]
pub struct Usage {
    pub disk_mib: f64,
    pub tables_mib: f64,
    pub memory_mib: f64,
    pub descriptors: f64,
    pub tables: f64,
}

impl Usage {
    pub fn measure(dir: &Path) -> Result<Usage> {
        let mut usage = Usage {
            memory_mib: child::resident()? as f64 / 1024.0,
            descriptors: fs::read_dir("/proc/self/fd")?.count() as f64,
            ..Usage::default()
        };
        usage.add_files(dir)?;
        Ok(usage)
    }

    fn add_files(&mut self, dir: &Path) -> Result<()> {
        for file in fs::read_dir(dir)? {
            let path = file?.path();
            // The store deletes files meanwhile.
            let Ok(metadata) = path.metadata() else {
                continue;
            };

            let mib = (metadata.blocks() * 512) as f64 / MIB;
            self.disk_mib += mib;
            if metadata.is_dir() {
                self.add_files(&path)?;
            } else if path.extension().is_some_and(|extension| extension == "sst") {
                self.tables += 1.0;
                self.tables_mib += mib;
            }
        }
        Ok(())
    }

    /// Waits until the tables have shrunk, at most for [`REST_TIMEOUT`].
    pub fn at_rest(dir: &Path) -> Result<Usage> {
        let start = Instant::now();
        loop {
            let usage = Usage::measure(dir)?;
            if usage.tables_mib <= TABLES_AT_REST_MIB_MAX || start.elapsed() > REST_TIMEOUT {
                return Ok(usage);
            }
            harness::idle(Duration::from_millis(100));
        }
    }
}

pub struct Round {
    pub written_gib: f64,
    pub loaded: Usage,
    pub at_rest: Usage,
}
