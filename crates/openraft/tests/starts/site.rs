//! A closed store, and the steps that an operator can take with it.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use raft_rocks::rocksdb::checkpoint::Checkpoint;
use raft_rocks::tools::Locked;
use raft_rocks::{ErrorKind, Provenance, RaftMachineStorage, RaftStore};
#[cfg(target_os = "linux")]
use raft_rocks_testkit::disk::{Disk, FileSystem, Overlay};
use raft_rocks_testkit::environment::skip;
use raft_rocks_testkit::model::{LOG_FAMILY, open_database};
use raft_rocks_testkit::{scratch, small_files, until_blocking};
use tempfile::TempDir;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Place {
    Directory,
    /// A column family in the application's database.
    Borrowed,
    /// A separate file system.
    Volume,
    /// An overlay whose directories get other inodes at each mount.
    Overlay,
}

#[derive(Clone, Copy, Debug)]
pub enum Step {
    Rename,
    /// Copies the directory with `cp -a`.
    CopyFiles,
    /// Continues on a checkpoint of the borrowed database.
    Checkpoint,
    /// Continues on a restored backup.
    Restore,
    /// Loses the file `CURRENT`, and repairs that under the same store id.
    LosslessRepair,
    /// Loses the sync marker, and accepts that under a new store id.
    LossyRepair,
    /// Unmounts the file system, and mounts it again.
    Mount,
    ConfirmByCall,
    ConfirmByFile,
    /// Calls `confirm_move`, which has to fail.
    VainCall,
    /// Creates the file of a confirmation, which has to disappear without a write.
    VainFile,
}

pub struct Site {
    place: Place,
    dir: PathBuf,
    #[cfg(target_os = "linux")]
    mounts: Option<(Option<Overlay>, Disk)>,
    _scratch: TempDir,
}

impl Site {
    /// Returns a site without a store, or reports a skip.
    pub fn new(place: Place) -> Option<Site> {
        let scratch = scratch().unwrap();
        let mut site = Site {
            place,
            dir: scratch.path().join("store"),
            #[cfg(target_os = "linux")]
            mounts: None,
            _scratch: scratch,
        };

        if matches!(place, Place::Volume | Place::Overlay)
            && let Err(error) = site.mount()
        {
            skip("a new mount needs root and loop devices", error);
            return None;
        }
        Some(site)
    }

    /// Mounts the file system of the store, after unmounting it if necessary.
    #[cfg(target_os = "linux")]
    fn mount(&mut self) -> Result<(), String> {
        let disk = match self.mounts.take() {
            Some((overlay, mut disk)) => {
                drop(overlay);
                disk.remount()?;
                disk
            }
            None => Disk::new(FileSystem::Ext4, 128 << 20)?,
        };

        let is_overlay = self.place == Place::Overlay;
        let overlay = is_overlay.then(|| disk.overlay()).transpose()?;
        let root = overlay.as_ref().map(|overlay| overlay.mount_point.clone());
        let root = root.unwrap_or_else(|| disk.mount_point());
        self.dir = root.join(self.dir.file_name().unwrap());
        self.mounts = Some((overlay, disk));
        Ok(())
    }

    #[cfg(not(target_os = "linux"))]
    fn mount(&mut self) -> Result<(), String> {
        Err("the system is not Linux".to_owned())
    }

    pub fn create(&self) -> RaftStore {
        let store = match self.place {
            Place::Borrowed => {
                let db = open_database(&self.dir, "").unwrap();
                RaftStore::create_with_db(db, LOG_FAMILY, small_files())
            }
            _ => RaftStore::create(&self.dir, small_files()),
        };
        store.unwrap()
    }

    fn open(&self) -> RaftStore {
        unlocked(|| match self.place {
            Place::Borrowed => {
                let db = open_database(&self.dir, "").unwrap();
                RaftStore::open_with_db(db, LOG_FAMILY, small_files())
            }
            _ => RaftStore::open(&self.dir, small_files()),
        })
    }

    /// Opens the store, which closes with the last handle of the group.
    pub fn group(&self, group: u64) -> RaftMachineStorage {
        self.open().group(group).unwrap()
    }

    pub fn take(&mut self, step: Step) {
        let next_dir = self.dir.with_added_extension("next");
        match step {
            Step::Rename => fs::rename(&self.dir, &next_dir).unwrap(),
            Step::CopyFiles => {
                let mut copy = Command::new("cp");
                copy.arg("-a").args([&self.dir, &next_dir]);
                assert!(copy.status().unwrap().success());
            }
            Step::Checkpoint => {
                let db = open_database(&self.dir, "").unwrap();
                let checkpoint = Checkpoint::new(&*db).unwrap();
                checkpoint.create_checkpoint(&next_dir).unwrap();
            }
            Step::Restore => {
                let backup = self.dir.with_added_extension("backup");
                self.open().backup(&backup).unwrap();
                RaftStore::restore(backup, &next_dir).unwrap();
            }
            Step::LosslessRepair => return self.repair_without_loss(),
            Step::LossyRepair => return self.repair_with_loss(),
            Step::Mount => return self.mount().unwrap(),
            Step::ConfirmByCall => return self.open().confirm_move().unwrap(),
            Step::ConfirmByFile => return self.confirm_by_file(),
            Step::VainCall => return self.assert_no_write(Site::confirm_in_vain),
            Step::VainFile => return self.assert_no_write(Site::confirm_by_file),
        }
        self.dir = next_dir;
    }

    fn repair_without_loss(&self) {
        let current = self.dir.join("db/CURRENT");
        let manifest = fs::read_to_string(&current).unwrap();
        fs::remove_file(current).unwrap();

        let locked = unlocked(|| Locked::take(&self.dir));
        locked.write_current(manifest.trim()).unwrap();
        locked.edit(None).unwrap();
    }

    fn repair_with_loss(&self) {
        fs::remove_file(self.dir.join("sync-marker")).unwrap();

        let locked = unlocked(|| Locked::take(&self.dir));
        let scratch = scratch().unwrap();
        let view = locked.view(None, scratch.path()).unwrap();
        locked.accept_loss(&view).unwrap();
    }

    fn confirm_by_file(&self) {
        let file = self.dir.join("move-confirmed");
        File::create_new(&file).unwrap();
        self.open();
        assert!(!file.exists());
    }

    fn confirm_in_vain(&self) {
        let error = self.open().confirm_move().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
        assert_eq!(error.provenance(), Some(Provenance::Restored), "{error}");
    }

    fn assert_no_write(&self, step: fn(&Site)) {
        let sequence = || self.open().raw_database().latest_sequence_number();
        let before = sequence();
        step(self);
        assert_eq!(sequence(), before);
    }
}

/// Repeats a call while the store is locked. A child process of another test inherits locks between
/// its fork and its exec.
pub fn unlocked<T>(call: impl Fn() -> raft_rocks::Result<T>) -> T {
    until_blocking("an unlocked store", || match call() {
        Err(error) if error.kind() == ErrorKind::Locked => None,
        result => Some(result.unwrap()),
    })
}
