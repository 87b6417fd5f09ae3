//! A store whose bits a test flips, and the checks of the tool's reaction.

use std::fs;
use std::path::{Path, PathBuf};

use raft_rocks::{RaftMachineStorage, RaftStore};
use raft_rocks_testkit::{scratch, small_files};
use regex::bytes::Regex;
use tempfile::TempDir;

use crate::common::{self, CORRUPT, LOST, Output, on};

/// The name of the directory for the tool's temporary copies.
const SCRATCH: &str = "temporary-copies";

/// Returns a command that can be found in a file. A block of an SST file holds about 30 of them,
/// and their random padding keeps it from being compressed.
pub fn command(group: u64, number: u64) -> String {
    let mut random = fastrand::Rng::with_seed(group << 32 | number);
    let padding = std::iter::repeat_with(|| random.alphabetic());
    label(group, number)
        .chars()
        .chain(padding)
        .take(500)
        .collect()
}

fn label(group: u64, number: u64) -> String {
    format!("{number:08} of group {group}")
}

/// A part of the SST file that holds a command.
#[derive(Clone, Copy, Debug)]
pub enum Part {
    /// The data block with the command.
    Block,
    Index,
    Properties,
    Footer,
    /// The number of the file's format, in the footer.
    Format,
    /// The whole file, which is deleted instead.
    Missing,
}

pub struct Store {
    dir: TempDir,
    pub path: PathBuf,
}

impl Store {
    pub fn new(families: &[&str]) -> Store {
        let store = Store::without_files();
        let options = small_files().with_column_families(families.iter().copied());
        drop(RaftStore::create(&store.path, options).unwrap());
        store
    }

    fn without_files() -> Store {
        let dir = scratch().unwrap();
        fs::create_dir(dir.path().join(SCRATCH)).unwrap();

        let path = dir.path().join("store");
        Store { dir, path }
    }

    pub fn copy(&self) -> Store {
        let copy = Store::without_files();
        common::copy_store(&self.path, &copy.path);
        copy
    }

    pub fn group(&self, group: u64) -> RaftMachineStorage {
        common::open(&self.path).group(group).unwrap()
    }

    pub fn scratch(&self) -> PathBuf {
        self.dir.path().join(SCRATCH)
    }

    /// Flips a bit in each SST file that holds a command.
    pub fn flip(&self, part: Part, group: u64, number: u64) {
        println!("flipping a bit in {part:?} of {}", label(group, number));
        self.flip_near(part, &label(group, number));
    }

    /// Flips a bit in each SST file that holds `text`.
    pub fn flip_near(&self, part: Part, text: &str) {
        let mut files = common::files(&self.path, ".sst");
        files.retain(|file| find(file, text).is_some());
        assert!(!files.is_empty(), "no SST file holds {text}");

        for file in files {
            // The index directly precedes the properties, whose names have this prefix.
            let properties = find(&file, "rocksdb").unwrap();
            let len = file.metadata().unwrap().len() as usize;
            let offset = match part {
                Part::Block => find(&file, text).unwrap(),
                Part::Index => properties - 15,
                Part::Properties => properties,
                Part::Footer => len - 1,
                Part::Format => len - 12,
                Part::Missing => {
                    fs::remove_file(&file).unwrap();
                    continue;
                }
            };
            common::flip_bit(&file, offset);
        }
    }

    /// Runs the tool, and asserts that it does not name its scratch directory.
    pub fn run(&self, args: &[&str]) -> Output {
        let option = format!("--scratch={}", self.scratch().display());
        let output = on(&self.path, &[args, &[&option]].concat());

        assert!(!output.to_string().contains(SCRATCH), "{output}");
        output
    }

    /// Asserts that `doctor` promises a repair without loss, and that it leaves a sound store.
    pub fn assert_repairs_without_loss(&self) {
        let doctor = self.run(&["doctor"]);
        assert_eq!(doctor.code, CORRUPT, "{doctor}");
        assert!(!doctor.stdout.contains("[hole]"), "{doctor}");

        let repaired = self.run(&["repair", "--yes"]);
        assert_eq!(repaired.code, 0, "{repaired}");
    }

    /// Asserts that only `--accept-loss` repairs the store.
    pub fn assert_repairs_with_loss(&self) {
        let refused = self.run(&["repair", "--yes", "--json"]);
        assert_eq!(refused.json()["outcome"], "not accepted", "{refused}");

        let repaired = self.run(&["repair", "--yes", "--accept-loss"]);
        assert_eq!(repaired.code, 0, "{repaired}");
    }

    /// Asserts that the tool neither advises nor makes a repair, and gives this reason.
    pub fn assert_has_no_repair(&self, reason: &str) {
        let before = common::contents(&self.path);

        let doctor = self.run(&["doctor"]);
        assert_eq!(doctor.code, LOST, "{doctor}");
        assert!(!doctor.stdout.contains("--accept-loss"), "{doctor}");

        let refused = self.run(&["repair", "--yes", "--accept-loss"]);
        assert_eq!(refused.code, LOST, "{refused}");
        assert!(refused.stdout.contains(reason), "{refused}");
        assert!(common::contents(&self.path) == before, "the store changed");
    }
}

fn find(file: &Path, text: &str) -> Option<usize> {
    let bytes = fs::read(file).unwrap();
    let found = Regex::new(text).unwrap().find(&bytes)?;
    Some(found.start())
}
