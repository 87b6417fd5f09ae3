//! The disks of the nodes.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Error, Result, bail, ensure};
use fastrand::Rng;
use nix::fcntl::posix_fallocate;
use nix::sys::statvfs::statvfs;
use raft_rocks::tools::View;
use raft_rocks_testkit::disk::{Disk, FileSystem};
use raft_rocks_testkit::{Corruption, copy_without_reserve};

use crate::protocol::GROUPS;

/// Enough for a store with the default options. The images are sparse.
const IMAGE_BYTES: u64 = 1 << 30;
/// The most images that exist at once: five voters and a foreign cluster.
const IMAGES_MAX: u64 = 7;
/// The last bytes of a disk, which are filled by writes. An allocation of the rest takes no memory.
const WRITTEN_FILL_BYTES: u64 = 8 << 20;
/// The kinds of files with data, each as its directory in the store and a part of its name.
const DATA_FILES: [(&str, &str); 5] = [
    ("db", ".sst"),
    ("db", ".log"),
    ("db", "MANIFEST"),
    ("db", "CURRENT"),
    ("snapshots", ".snap"),
];
/// The attempts to find a file, and a kind of corruption that changes it.
const CORRUPTION_ATTEMPTS_MAX: usize = 1000;

/// The means to create disk images.
///
/// Invariant: all images are in a tmpfs of the private mount namespace. The kernel thus frees them,
/// their mounts and their loop devices with the last process, however that ends.
pub struct Images {
    tmpfs: Disk,
    systems: Vec<FileSystem>,
}

impl Images {
    /// Mounts the tmpfs below `parent`, and names each file system that does not work.
    ///
    /// # Errors
    /// The machine can mount no image.
    pub fn new(parent: &Path) -> Result<Self> {
        let tmpfs = Disk::tmpfs_in(parent, IMAGES_MAX * IMAGE_BYTES).map_err(Error::msg)?;

        let mut systems = Vec::new();
        for system in [FileSystem::Ext4, FileSystem::Xfs] {
            match Disk::new_in(&tmpfs.mount_point(), system, IMAGE_BYTES) {
                Ok(_) => systems.push(system),
                Err(error) => println!("left out: {} ({error})", system.name()),
            }
        }

        ensure!(!systems.is_empty(), "no image can be mounted");
        Ok(Images { tmpfs, systems })
    }

    /// Mounts a new image. Consecutive numbers get different file systems.
    pub fn create(&self, number: u64) -> Result<(Volume, FileSystem)> {
        let position = number as usize % self.systems.len();
        let system = *self.systems.get(position).context("no file system")?;

        let disk = Disk::new_in(&self.tmpfs.mount_point(), system, IMAGE_BYTES);
        Ok((Volume::Image(disk.map_err(Error::msg)?), system))
    }
}

/// The place of a node's store.
pub enum Volume {
    Image(Disk),
    /// A directory among the files of the history, which can neither be filled nor lose power.
    Directory(PathBuf),
}

impl Volume {
    pub fn store(&self) -> PathBuf {
        match self {
            Volume::Image(disk) => disk.store(),
            Volume::Directory(dir) => dir.clone(),
        }
    }

    fn disk(&mut self) -> Result<&mut Disk> {
        match self {
            Volume::Image(disk) => Ok(disk),
            Volume::Directory(_) => bail!("this fault needs a disk image"),
        }
    }

    /// Loses all unsynced data or, in half of the calls, all but some random pages of it.
    pub fn cut_power(&mut self, mut rng: Rng) -> Result<()> {
        let disk = self.disk()?;
        if rng.bool() {
            disk.write_back_some(&mut rng, false)?;
        }
        disk.cut().map_err(Error::msg)
    }

    pub fn restore_power(&mut self) -> Result<()> {
        self.disk()?.remount().map_err(Error::msg)
    }

    /// Fills the disk until only `free_bytes` are left.
    pub fn fill(&mut self, free_bytes: u64) -> Result<()> {
        let disk = self.disk()?;
        let space = statvfs(&disk.mount_point())?;
        let available_bytes = space.blocks_available() * space.fragment_size();
        let allocated_bytes = available_bytes.saturating_sub(WRITTEN_FILL_BYTES);

        // This fails if the node has just taken some space, and the writes then do the rest.
        let _ = posix_fallocate(
            File::create(disk.filling())?,
            0,
            allocated_bytes.try_into()?,
        );

        disk.make_room(disk.fill().saturating_sub(free_bytes));
        Ok(())
    }

    /// Takes the space that the node has freed on its filled disk. Does nothing during a power cut.
    pub fn top_up(&self) {
        if let Volume::Image(disk) = self
            && let Ok(mut file) = File::options().append(true).open(disk.filling())
        {
            while file.write_all(&[7; 16 << 10]).is_ok() {}
        }
    }

    pub fn free(&mut self) -> Result<()> {
        self.disk()?.make_room(0);
        Ok(())
    }

    /// Deletes the store of a node that is down. No power cut brings it back.
    pub fn wipe(&self) -> Result<()> {
        let store = self.store();
        std::fs::remove_dir_all(&store)?;

        let parent = store.parent().context("no parent directory")?;
        Ok(File::open(parent)?.sync_all()?)
    }

    /// Corrupts a file of a node that is down, and describes the change. All kinds of files are
    /// equally likely.
    pub fn corrupt(&self, rng: &mut Rng) -> Result<String> {
        for _ in 0..CORRUPTION_ATTEMPTS_MAX {
            let (dir, part) = rng.choice(DATA_FILES).context("no kind of file")?;
            let mut files = files_named(&self.store().join(dir), part);
            rng.shuffle(&mut files);

            let corruption = rng.choice(Corruption::ALL).context("no corruption")?;
            if let Some(file) = files.pop()
                && let Some(place) = corruption.strike(&file, &files, rng)?
            {
                return Ok(format!("{}: {corruption:?}, {place}", file.display()));
            }
        }
        bail!("the store has no file to corrupt")
    }

    /// Reads all WALs, SST files, entries and snapshots of a store whose node is down.
    pub fn verify(&self) -> Result<()> {
        let store = self.store();
        let scratch = tempfile::tempdir_in(store.parent().context("no parent directory")?)?;
        let view = View::open(&store, None, scratch.path())?;
        if let Some(refusal) = view.refusal() {
            bail!("{refusal}");
        }

        for family in view.families() {
            view.check_sst_files(family)?;
        }
        // A corrupt group can be missing from the list of the store.
        for group in 0..GROUPS {
            view.check_group(group)?;
            view.check_metadata(group)?;
        }
        Ok(())
    }

    /// Copies a store that would otherwise end with its image.
    pub fn save(&self, to: &Path) -> Result<()> {
        if let Volume::Image(disk) = self {
            copy_without_reserve(&disk.store(), to)
                .with_context(|| format!("cannot create {}", to.display()))?;
        }
        Ok(())
    }
}

/// Returns the files in `dir` whose names contain `part`, in order.
fn files_named(dir: &Path, part: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in dir.read_dir().into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().contains(part) {
            files.push(entry.path());
        }
    }
    files.sort();
    files
}

#[cfg(test)]
mod tests {
    use raft_rocks::RaftStore;

    use super::*;

    #[test]
    fn verification_finds_an_altered_byte_in_a_snapshot() {
        check_altered_snapshot(0);
        check_altered_snapshot(GROUPS - 1);
    }

    fn check_altered_snapshot(group: u64) {
        let dir = tempfile::tempdir().unwrap();
        let volume = Volume::Directory(dir.path().join("store"));
        let store = RaftStore::create(volume.store(), raft_rocks_testkit::small_files()).unwrap();
        let storage = store.group(group).unwrap();
        storage.bootstrap(([1], []), &[7; 200_000]).unwrap();
        drop((storage, store));
        volume.verify().unwrap();

        let mut files = volume
            .store()
            .join("snapshots")
            .read_dir()
            .unwrap()
            .map(|file| file.unwrap().path());
        let path = files
            .find(|path| path.extension() == Some("snap".as_ref()))
            .unwrap();
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[100_000] ^= 1;
        std::fs::write(path, bytes).unwrap();

        assert!(volume.verify().is_err());
    }
}
