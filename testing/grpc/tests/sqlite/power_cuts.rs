//! Power cuts of disks with a volatile write cache, under a node with the example's machine.
//!
//! A test records the [`life`] of a node, and then checks the images that cuts in each of its
//! phases would leave. On each, the node must restart and have every command that it had applied,
//! each exactly once. A completed backup must restore.
//!
//! `RAFT_ROCKS_CUT_IMAGES` sets the least number of images.

mod life;
mod recording;

use std::collections::BTreeMap;
use std::path::Path;

use raft_rocks_node::{DurableNode, ErrorKind, MachineResult, MachineTester, stored_node};
use raft_rocks_testkit::disk::FileSystem::{self, Ext4, Xfs};
use raft_rocks_testkit::environment::{seed, var};
use raft_rocks_testkit::{Effort, brief_and_thorough, scratch};
use rusqlite::types::Value;

use self::life::{COMMANDS, FirstStart, Life, Syncs};
use self::recording::{Disks, PHASES, Progress};
use crate::example::Database;
use crate::nodes;
use crate::own_schema::{self, dump};

/// The dump of the database before the first command, and after each one.
struct Model(Vec<Vec<Vec<Value>>>);

impl Model {
    fn new() -> Model {
        let dir = scratch().unwrap();
        let mut tester = MachineTester::new(own_schema::create(dir.path()));

        let mut dumps = vec![dump(dir.path())];
        for command in own_schema::commands(COMMANDS) {
            tester.apply(command).unwrap().unwrap();
            dumps.push(dump(dir.path()));
        }
        Model(dumps)
    }

    /// Checks that a database is the result of the first commands, and of at least `required`.
    fn check(&self, dir: &Path, required: usize) -> MachineResult<()> {
        let found = dump(dir);
        match self.0.iter().position(|expected| *expected == found) {
            Some(count) if count >= required => Ok(()),
            Some(count) => Err(format!("the database has {count} of {required} commands").into()),
            None => Err("no sequence of the commands gives this database".into()),
        }
    }
}

/// Checks the mounted disks after a cut.
fn check_image(disks: &Disks, model: &Model, progress: Progress) -> MachineResult<()> {
    if progress.backed_up > 0 {
        let root = scratch()?;
        let dir = root.path().join("restored");
        let _node = nodes::restore(&disks.backup(), &dir)?;
        model.check(&dir, progress.backed_up)?;
    }

    let storage = nodes::open_store(&disks.store())?;
    let database = || Database::open(&disks.database());
    let stored = stored_node(&storage)?;
    let Some(stored) = stored.filter(|_| !storage.conf_state().voters.is_empty()) else {
        database()?;
        return match progress.applied {
            0 => Ok(()),
            count => Err(format!("the store is empty after {count} commands").into()),
        };
    };

    // No command is uncommitted during the forced start, so each image allows a restart.
    let config = nodes::config(&stored.cluster, stored.id);
    let mut node = DurableNode::restart(storage.clone(), config, database()?)?;
    node.handle_readies(drop)?;
    model.check(&disks.database(), 0)?;
    drop(node);

    // A learner may have lost its commit index. A forced cluster applies its whole log.
    let config = nodes::config("checked", stored.id);
    let _node = DurableNode::force_new_cluster(storage, config, database()?, 0)?;
    model.check(&disks.database(), progress.applied)
}

/// The results of the images of one test.
#[derive(Default)]
struct Findings {
    /// The numbers of checked images by their phase and their number of disks.
    images: BTreeMap<String, usize>,
    /// The images with torn metadata that the file system itself has refused.
    unmountable: usize,
    failures: Vec<Box<dyn std::error::Error + Send + Sync>>,
}

impl Findings {
    fn count(&self) -> usize {
        self.images.values().sum()
    }

    /// Records one life, and checks an image for each of its phases. Returns `false` after a skip.
    fn add_life(&mut self, case: Case, syncs: Syncs, random: &mut fastrand::Rng) -> bool {
        let (system, disk_count, first_start) = case;
        let Some(disks) = Disks::new_or_skip(system, disk_count) else {
            return false;
        };
        let model = Model::new();
        let recording = disks.record(|marks| Life::run(&disks, marks, first_start, syncs, random));

        for phase in PHASES {
            let cut = recording.choose_cut(phase, random);
            let check = || check_image(&disks, &model, cut.progress);
            let Some(result) = disks.with_images(&cut.images, check) else {
                self.unmountable += 1;
                continue;
            };

            let kind = format!("{phase:?} on {disk_count}");
            *self.images.entry(kind).or_default() += 1;
            if let Err(error) = result {
                eprintln!("{case:?}, {phase:?}, {:?}: {error}", cut.progress);
                self.failures.push(error);
            }
        }

        assert!(
            self.unmountable <= 3 + self.count() / 20,
            "too many images do not mount"
        );
        true
    }
}

/// The file system, the number of disks, and the way in which the node begins.
type Case = (FileSystem, usize, FirstStart);

const CASES: [Case; 8] = [
    (Ext4, 1, FirstStart::Bootstrap),
    (Ext4, 2, FirstStart::Join),
    (Ext4, 1, FirstStart::Join),
    (Ext4, 2, FirstStart::Bootstrap),
    (Xfs, 1, FirstStart::Bootstrap),
    (Xfs, 2, FirstStart::Join),
    (Xfs, 1, FirstStart::Join),
    (Xfs, 2, FirstStart::Bootstrap),
];

fn images_lose_and_repeat_nothing(effort: Effort) {
    let images_min = var("RAFT_ROCKS_CUT_IMAGES").unwrap_or(effort.choose(10, 40));
    let mut random = fastrand::Rng::with_seed(seed());

    let mut findings = Findings::default();
    let mut cases = CASES.into_iter().cycle();
    while findings.count() < images_min {
        if !findings.add_life(cases.next().unwrap(), Syncs::Real, &mut random) {
            return;
        }
    }

    println!(
        "{} images, {} failures, {} more unmountable; by phase and disks: {:?}",
        findings.count(),
        findings.failures.len(),
        findings.unmountable,
        findings.images
    );
    assert!(findings.failures.is_empty(), "{:?}", findings.failures);
}
brief_and_thorough!(images_lose_and_repeat_nothing);

/// The control. The node deletes entries that the database has not made durable, so a start after
/// a cut must find that data behind the log.
#[test]
fn sync_that_does_nothing_is_caught() {
    const LIVES_MAX: usize = 10;
    let mut random = fastrand::Rng::with_seed(seed());
    let is_refusal = |error: &(dyn std::error::Error + 'static)| {
        let kind = error.downcast_ref().map(raft_rocks_node::Error::kind);
        kind == Some(ErrorKind::InvalidInput)
    };

    for disk_count in [1, 2] {
        let case = (Ext4, disk_count, FirstStart::Bootstrap);
        let mut findings = Findings::default();
        for _ in 0..LIVES_MAX {
            if findings.failures.is_empty() && !findings.add_life(case, Syncs::Omitted, &mut random)
            {
                return;
            }
        }

        let failures = &findings.failures;
        println!(
            "control, disks: {disk_count}: {} of {} images fail",
            failures.len(),
            findings.count()
        );
        assert!(
            failures.iter().any(|error| is_refusal(&**error)),
            "{failures:?}"
        );
    }
}
