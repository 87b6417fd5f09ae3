//! Power cuts of a disk with a volatile write cache: of the writes since the last flush, any
//! sectors survive. The settings, workloads and checks are those of the other power cuts.
//!
//! The test makes a [`Recording`], and checks the images of several cuts in it. The next recording
//! begins on the last of these images, so it includes the recovery from a power cut.
//!
//! `RAFT_ROCKS_CUT_IMAGES` sets the least number of images (24).

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use raft_rocks::internal::{CorruptionKind, Reason};
use raft_rocks::tools::Locked;
use raft_rocks::{Error, RaftStore};
use raft_rocks_testkit::disk::FileSystem;
use raft_rocks_testkit::disk::cache::CacheDisk;
use raft_rocks_testkit::disk::trace::{Image, Sector};
use raft_rocks_testkit::environment::var;

use super::recording::{self, Cut, Phase, Recording};
use super::{CHILD, DISK_BYTES, OpenResult, Run, Setup, Syncs, Wals, borrowed};
use crate::common::groups::Group;
use crate::common::{churn, report};
use crate::process::test_name;

const RECORDINGS_PER_STORE: u64 = 3;
/// The most images that a run adds in order to reach each of its aims.
const EXTRA_IMAGES_MAX: u64 = 200;

/// A kind of cut. Random cuts alone would rarely hit some of these moments.
#[derive(Clone, Copy, Debug)]
enum Aim {
    Anywhere,
    During(Phase),
    /// Only this cut can reveal an acknowledgement that comes one flush too early.
    AfterAcknowledgement,
    ManifestSync,
    /// The cut of [`Recording::image_with_manifest_gap`].
    ManifestGap,
}

/// The cuts of each recording.
const AIMS: [Aim; 6] = [
    Aim::During(Phase::Recovering),
    Aim::ManifestSync,
    Aim::ManifestGap,
    Aim::Anywhere,
    Aim::During(Phase::Writing),
    Aim::AfterAcknowledgement,
];

/// The cuts of the control, which may cause no flush while it writes.
const CONTROL_AIMS: [Aim; 3] = [Aim::During(Phase::Killed); 3];

impl Aim {
    fn matches(self, recording: &Recording, cut: Cut) -> bool {
        match self {
            Aim::Anywhere => true,
            Aim::During(phase) => cut.phase == phase,
            Aim::AfterAcknowledgement => recording.has_new_acknowledgement(cut),
            Aim::ManifestSync => cut.manifest_block.is_some(),
            Aim::ManifestGap => recording.image_with_manifest_gap(cut).is_some(),
        }
    }

    /// Returns a random cut of this kind with its image, if the recording has one.
    fn choose(self, recording: &Recording, mut random: fastrand::Rng) -> Option<(Cut, Image<'_>)> {
        let mut cuts = recording.cuts();
        cuts.retain(|cut| self.matches(recording, *cut));
        let cut = random.choice(cuts)?;

        if let Aim::ManifestGap = self {
            return Some((cut, recording.image_with_manifest_gap(cut)?));
        }
        let mut image = recording.image(cut);
        image.lose_some(&mut random);
        Some((cut, image))
    }
}

/// The writes that an image must have.
#[derive(Clone)]
struct Required {
    /// The oldest state that each group may have.
    groups: Vec<Group>,
    /// The slots of [`Setup::acknowledged`] for the groups, the batches, the steps of [`churn`] and
    /// the application's own writes.
    acknowledged: Vec<u64>,
}

/// The required writes of the image on which a recording begins.
struct Baseline {
    before_open: Required,
    /// A node acts on all writes that it has recovered, including unacknowledged ones. Once the
    /// open has returned, no cut may take them back.
    after_open: Required,
}

impl Baseline {
    fn empty(setup: &Setup) -> Baseline {
        let required = Required {
            groups: setup.empty_groups(),
            acknowledged: vec![0; setup.groups as usize + 3],
        };
        Baseline::new(required, setup.empty_groups())
    }

    fn new(mut before_open: Required, recovered: Vec<Group>) -> Baseline {
        // The application's own writes may be lost already, which must not count again.
        before_open.acknowledged[recovered.len() + 2] = 0;

        let mut acknowledged = before_open.acknowledged.clone();
        for (slot, group) in acknowledged.iter_mut().zip(&recovered) {
            *slot = group.done;
        }

        let after_open = Required {
            groups: recovered,
            acknowledged,
        };
        Baseline {
            before_open,
            after_open,
        }
    }

    fn required_at(&self, recording: &Recording, cut: Cut) -> Required {
        if !cut.follows_open {
            return self.before_open.clone();
        }

        let mut required = self.after_open.clone();
        recording.add_acknowledged(cut, &mut required.acknowledged);
        required
    }
}

/// Counts of images, in addition to those of [`Run::seen`].
#[derive(Debug, Default)]
struct Counts {
    in_manifest_sync: u64,
    with_manifest_gap: u64,
    repaired: u64,
    /// The file system itself has refused these images. No other count includes them.
    unmountable: u64,
}

/// A test with its settings and counts.
struct Campaign {
    run: Run,
    images_min: u64,
    counts: Counts,
}

impl Campaign {
    /// Runs a test, or its child process. Returns `None` in the child, and after a skip.
    fn run(test: &'static str, syncs: Syncs, wals: Wals) -> Option<Campaign> {
        if let Ok(setup) = std::env::var(CHILD) {
            recording::child(&Setup::from_text(&setup));
            return None;
        }

        let mut campaign = Campaign {
            run: Run::new(test, syncs, wals),
            images_min: var("RAFT_ROCKS_CUT_IMAGES").unwrap_or(24),
            counts: Counts::default(),
        };

        // The parts of `make crash` share one seed, but should not repeat each other's settings.
        let system = campaign.run.system;
        let random = &mut campaign.run.random;
        random.seed(random.get_seed() ^ ((system as u64) << 32));

        // Only the first disk can cause a skip, which would otherwise hide the findings so far.
        campaign.cut_store(&CacheDisk::new_or_skip(system, DISK_BYTES)?);
        while !campaign.is_finished() {
            campaign.cut_store(&CacheDisk::new(system, DISK_BYTES).unwrap());
        }

        campaign.report();
        Some(campaign)
    }

    fn has_reached_aims(&self) -> bool {
        if self.run.syncs.may_lose() {
            return self.run.seen.lost > 0;
        }
        self.run.seen.cuts_in_recovery > 0
            && self.counts.with_manifest_gap > 0
            && !self.run.lacks_evidence_of_own_writes()
    }

    fn is_finished(&self) -> bool {
        let extra_images = if self.has_reached_aims() {
            0
        } else {
            EXTRA_IMAGES_MAX
        };
        self.run.seen.cuts >= self.images_min + extra_images
    }

    /// Creates a store with random settings, and cuts several recordings of it.
    fn cut_store(&mut self, disk: &CacheDisk) {
        let mut setup = self.random_setup(disk);
        let mut baseline = Baseline::empty(&setup);

        for _ in 0..RECORDINGS_PER_STORE {
            self.run
                .prepare_round(&mut setup, &baseline.after_open.groups);
            eprintln!("{setup:?}");
            let recording = Recording::new(disk, &setup, self.run.test, &mut self.run.random);

            match self.cut_recording(disk, &setup, &recording, &baseline) {
                Some(next) if !self.is_finished() => baseline = next,
                _ => return,
            }
        }
    }

    fn random_setup(&mut self, disk: &CacheDisk) -> Setup {
        let run = &mut self.run;
        if !run.syncs.may_lose() {
            run.syncs = run
                .random
                .choice([Syncs::Always, Syncs::Submitted])
                .unwrap();
        }

        let store = disk.mount_point().join("store");
        let mut setup = run.random_setup(store, disk.outside("acknowledged"));
        if setup.memtable_bytes > 0 && setup.borrowed.is_none() {
            setup.recycle_wal &= run.random.u8(..3) > 0;
            if run.random.u8(..4) == 0 {
                setup.wal_dir = disk.mount_point().join("wal");
            }
        }
        setup
    }

    /// Checks an image for each aim. Leaves the last one that opened without a repair on the disk,
    /// and returns its baseline.
    fn cut_recording(
        &mut self,
        disk: &CacheDisk,
        setup: &Setup,
        recording: &Recording,
        baseline: &Baseline,
    ) -> Option<Baseline> {
        let aims: &[Aim] = if setup.syncs.may_lose() {
            &CONTROL_AIMS
        } else {
            &AIMS
        };

        let mut last_opened = None;
        for &aim in aims {
            if self.is_finished() {
                break;
            }
            let Some((cut, image)) = aim.choose(recording, self.run.random.fork()) else {
                continue;
            };
            eprintln!("image {}: {aim:?}, {cut:?}", self.run.seen.cuts + 1);

            let required = baseline.required_at(recording, cut);
            let mut recovered = None;
            disk.apply(&image).unwrap();
            let mounted = disk.record(|| {
                self.count_image(aim, cut);
                recovered = self.check_image(setup, &required);
            });
            disk.revert(&image).unwrap();

            if let Err(error) = mounted.unwrap() {
                eprintln!("{error}");
                self.count_unmountable();
            }
            if let Some(groups) = recovered {
                last_opened = Some((image, Baseline::new(required, groups)));
            }
        }

        let (image, baseline) = last_opened?;
        disk.apply(&image).unwrap();
        Some(baseline)
    }

    fn count_image(&mut self, aim: Aim, cut: Cut) {
        self.run.seen.cuts += 1;
        self.run.seen.cuts_in_recovery += u64::from(cut.phase == Phase::Recovering);
        self.counts.in_manifest_sync += u64::from(cut.manifest_block.is_some());
        self.counts.with_manifest_gap += u64::from(matches!(aim, Aim::ManifestGap));
        report::progress(self.run.seen.cuts, self.images_min);
    }

    /// Counts an image with torn metadata of the file system, such as ext4's superblock. These are
    /// rare unless the emulation is wrong.
    fn count_unmountable(&mut self) {
        self.counts.unmountable += 1;

        let limit = 3 + self.run.seen.cuts / 20;
        assert!(
            self.counts.unmountable <= limit,
            "too many images do not mount"
        );
    }

    /// Checks the mounted image, and counts the findings. Returns the recovered groups if the store
    /// has opened without a repair.
    fn check_image(&mut self, setup: &Setup, required: &Required) -> Option<Vec<Group>> {
        let checked = match setup.open() {
            Ok(store) => self.check_store(store, required).map(Some),
            Err(error) if is_torn_manifest(&*error) => {
                self.repair_and_check(setup, required).map(|()| None)
            }
            Err(error) if self.run.tolerate_wal_gap(&*error) => Ok(None),
            Err(error) => Err(error),
        };

        if let Err(error) = &checked {
            eprintln!("refused: {error}");
            setup.keep_refused(self.run.test, self.run.seen.cuts);
            self.run.seen.refused += 1;
        }
        if self.run.stop_at_first {
            self.run.seen.assert_nothing_is_lost();
        }
        checked.ok().flatten()
    }

    /// Cuts a torn MANIFEST, in a store's own database as `raft-rocks-ctl repair --accept-loss`
    /// does. Only unsynced edits can be torn, so the store must still have all required writes.
    fn repair_and_check(&mut self, setup: &Setup, required: &Required) -> OpenResult<()> {
        eprintln!("repairing the MANIFEST");
        if setup.borrowed.is_some() {
            borrowed::cut_torn_manifest(&setup.store.join("db"));
        } else {
            let scratch = tempfile::tempdir().unwrap();
            let locked = Locked::take(&setup.store)?;
            locked.accept_loss(&locked.view(None, scratch.path())?)?;
        }

        self.check_store(setup.open()?, required)?;
        self.counts.repaired += 1;
        Ok(())
    }

    /// Compares the store with the models, and checks that it accepts a new write.
    fn check_store(&mut self, store: RaftStore, required: &Required) -> OpenResult<Vec<Group>> {
        // The trace has the exact counts at the cut, so they also limit the writes in the store.
        let counts = &required.acknowledged;
        let mut groups = required.groups.clone();
        self.run.check(&store, &mut groups, counts, counts)?;

        churn::step(&store)?;
        store.close()?;
        Ok(groups)
    }

    /// Prints the counts, and appends them to the report of `make crash`.
    fn report(&self) {
        let seen = &self.run.seen;
        eprintln!("{seen:?}, {:?}", self.counts);

        report::figures(&[("images_unmountable", self.counts.unmountable)]);
        if self.run.syncs.may_lose() {
            return report::figures(&[
                ("control_images", seen.cuts),
                ("control_images_with_loss", seen.lost),
            ]);
        }
        report::figures(&[
            ("images", seen.cuts),
            ("images_in_recovery", seen.cuts_in_recovery),
            ("images_in_manifest_sync", self.counts.in_manifest_sync),
            ("images_with_manifest_gap", self.counts.with_manifest_gap),
            ("images_repaired", self.counts.repaired),
            ("images_with_own_writes_lost", seen.own_writes_lost),
            ("images_with_wal_gap", seen.wal_gaps),
            ("images_refused", seen.refused),
            ("images_with_loss", seen.lost),
            (
                "image_wrong_states",
                seen.wrong + seen.regressed + seen.holes,
            ),
        ]);
    }
}

/// Returns whether the store, or RocksDB for a borrowed database, has refused the MANIFEST.
fn is_torn_manifest(error: &(dyn std::error::Error + 'static)) -> bool {
    if let Some(error_of_rocksdb) = error.downcast_ref() {
        return borrowed::is_torn_manifest(error_of_rocksdb);
    }

    matches!(
        error.downcast_ref(),
        Some(Error(Reason::Corruption {
            kind: CorruptionKind::Manifest,
            ..
        }))
    )
}

/// Each image must open with all acknowledged writes, also if the cut has interrupted a recovery or
/// a sync of the MANIFEST.
#[test]
fn synced_writes_survive_loss_of_cache() {
    check_nothing_is_lost(test_name!(), Wals::Recycled);
}

/// The same for a database of the application, whose own unsynced writes some images must lose.
#[test]
fn synced_writes_survive_loss_of_cache_in_a_borrowed_database() {
    check_nothing_is_lost(test_name!(), Wals::Borrowed);
}

fn check_nothing_is_lost(test: &'static str, wals: Wals) {
    if let Some(campaign) = Campaign::run(test, Syncs::Always, wals) {
        campaign.run.seen.assert_nothing_is_lost();
        assert!(campaign.has_reached_aims(), "a kind of cut never occurred");
    }
}

/// The control: without syncs, images must lose writes, but still open in an earlier state.
#[test]
fn unsynced_writes_are_lost_with_cache() {
    check_control_loses_writes(test_name!(), Wals::Recycled);
}

/// The control for a database of the application.
#[test]
fn unsynced_writes_are_lost_with_cache_in_a_borrowed_database() {
    check_control_loses_writes(test_name!(), Wals::Borrowed);
}

fn check_control_loses_writes(test: &'static str, wals: Wals) {
    if let Some(campaign) = Campaign::run(test, Syncs::Never, wals) {
        assert_eq!(campaign.run.seen.refused, 0);
        assert_eq!(campaign.run.seen.wrong, 0);
        assert!(campaign.has_reached_aims(), "no image has lost a write");
    }
}

/// The control of the cache itself, since the one above also loses writes that never left the page
/// cache. The power fails before the flush of an overwrite, which keeps only its second sector.
#[test]
fn cache_loses_first_sector_and_keeps_second() {
    let Some(disk) = CacheDisk::new_or_skip(FileSystem::Ext4, 32 << 20) else {
        return;
    };
    let path = disk.mount_point().join("file");
    let recorded = disk.record(|| {
        let file = File::create(&path).unwrap();
        file.write_all_at(&[1; 1024], 0).unwrap();
        file.sync_all().unwrap();

        file.write_all_at(&[2; 1024], 0).unwrap();
        file.sync_data().unwrap();
    });
    let events = recorded.unwrap().unwrap();

    let is_overwrite = |sector: &Sector| sector.bytes == [2; 512];
    let mut image = (0..events.len())
        .map(|position| Image::after(&events[..position]))
        .find(|image| image.cached.iter().any(is_overwrite))
        .unwrap();
    image.cached.retain(is_overwrite);
    image.cached.remove(0);
    disk.apply(&image).unwrap();

    let expected = [[1; 512], [2; 512]].concat();
    let checked = disk.record(|| assert_eq!(std::fs::read(&path).unwrap(), expected));
    checked.unwrap().unwrap();
}
