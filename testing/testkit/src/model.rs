//! Random scripts of operations, compared with a model of the store in memory.
//!
//! [`Script::from_bytes`] accepts any bytes, so property tests and fuzzers share a decoder.
//! [`check`] runs a script on a store and on the model. After every step all readable data must be
//! equal: bounds, terms, entries, states, snapshots, metadata, creation ids, application keys, and
//! the list of groups. If the model refuses an operation, the store must refuse it for the same
//! reason and change nothing.
//!
//! Each script has its own [`Settings`]: options of the store and of RocksDB, and a subset of the
//! operations (Groce et al., "Swarm testing", 2012).
//!
//! Positions in a script are relative, such as an offset from the end of the log, so a script stays
//! meaningful without some of its steps.
//!
//! ```
//! use raft_rocks_testkit::model::{Script, check};
//!
//! # let dir = tempfile::tempdir()?;
//! let script = Script::from_bytes(&b"any bytes will do".repeat(9));
//! check(&script, dir.path())?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod compare;
mod database;
mod group;
mod harness;
mod kill;
mod resolve;
mod script;
mod settings;

pub use database::{ACCEPTED, DOUBTFUL, LOG_FAMILY, UNSAFE, open_database};
pub use harness::{Divergence, Run, check};
pub use script::{Ballot, GROUPS, Image, Op, Parts, STEP_BYTES, Script, Step, Tail};
pub use settings::{SETTINGS_BYTES, Settings, Stop};
