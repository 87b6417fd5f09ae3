//! A disk with a volatile write cache.
//!
//! A real file system runs on a loop device, whose file is served by a FUSE program (`device.c`).
//! That program records all writes and flushes. A test first records a workload, and then mounts
//! the [`Image`]s that power cuts at different moments would have left.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::fs::FileExt as _;
use std::os::unix::process::{CommandExt as _, parent_id};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

use super::trace::{self, Event, Image};
use super::{FileSystem, mount_image, require_root, unmount, write_back_some};
use crate::environment::skip;
use crate::scratch::memory_dir;

/// The block size of the file systems.
pub const BLOCK_BYTES: u64 = 4096;

/// The file system has refused to mount, with this message.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unmountable(String);

/// A formatted disk that records its requests.
///
/// Invariants:
/// 1. The file system is mounted only during [`CacheDisk::record`], which undoes its own writes.
/// 2. All resources end with the mounts, and the mounts end with the private namespace of the
///    process, even after a kill. The loop device detaches itself at its last close. The FUSE
///    program then ends, and removes the directory.
/// 3. The FUSE program leaves the namespace and the process group of the test. It would otherwise
///    keep the mounts alive, or die at a Ctrl-C before it has served their last writes.
pub struct CacheDisk {
    system: FileSystem,
    blocks: File,
    device: LoopDevice,
    dir: MemoryDir,
}

impl CacheDisk {
    /// Starts a disk of this size with an empty file system.
    ///
    /// # Errors
    ///
    /// Names what the machine lacks: root, FUSE, loop devices, or the tools.
    pub fn new(system: FileSystem, bytes: u64) -> io::Result<CacheDisk> {
        require_root().map_err(io::Error::other)?;
        let dir = MemoryDir::new()?;
        fs::create_dir(dir.join("mounted"))?;
        File::create(dir.join("image"))?;
        File::create(dir.join("trace"))?;

        let blocks = File::create(dir.join("blocks"))?;
        blocks.set_len(bytes)?;
        let mut mkfs = system.mkfs();
        if system == FileSystem::Ext4 {
            // A disk this small would get blocks of 1 KiB, unlike a real one.
            mkfs.args(["-b", &BLOCK_BYTES.to_string()]);
        }
        run(mkfs.arg(dir.join("blocks")))?;

        start_fuse_program(&dir)?;
        let device = LoopDevice::attach(system, &dir)?;
        Ok(CacheDisk {
            system,
            blocks,
            device,
            dir,
        })
    }

    /// Starts a disk, or reports the current test as skipped and returns `None`.
    pub fn new_or_skip(system: FileSystem, bytes: u64) -> Option<CacheDisk> {
        let needs = "a disk with a volatile cache needs root, FUSE, libfuse and loop devices";
        let disk = CacheDisk::new(system, bytes);
        disk.map_err(|error| skip(needs, error)).ok()
    }

    /// Returns the mount point.
    pub fn mount_point(&self) -> PathBuf {
        self.dir.join("mounted")
    }

    /// Returns a path outside of the file system, which is removed with the disk.
    pub fn outside(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Returns the path for a [`Marker`](trace::Marker).
    pub fn trace_path(&self) -> PathBuf {
        self.dir.join("trace")
    }

    /// Mounts the disk, runs `work`, and returns the events up to the end of the unmount. The disk
    /// then has its earlier contents again.
    ///
    /// # Errors
    ///
    /// The outer error is a failure of the emulation. After the inner one, `work` has not run.
    pub fn record(&self, work: impl FnOnce()) -> io::Result<Result<Vec<Event>, Unmountable>> {
        // The kernel may still cache blocks of the previous image.
        run(Command::new("blockdev")
            .arg("--flushbufs")
            .arg(&self.device.path))?;
        File::create(self.trace_path())?;

        let mounted = mount(self.system.name(), &self.device.path, &self.mount_point());
        if mounted.is_ok() {
            work();
            unmount(&self.mount_point()).map_err(io::Error::other)?;
        }

        // A failed mount can leave dirty blocks, which must not reach the next image.
        self.device.file.sync_all()?;
        let events = trace::read(BufReader::new(File::open(self.trace_path())?))?;
        self.undo(&events)?;

        Ok(match mounted {
            Ok(()) => Ok(events),
            Err(error) => Err(Unmountable(error.to_string())),
        })
    }

    /// Changes the disk to `image`, whose recording must have begun with the present contents.
    pub fn apply(&self, image: &Image) -> io::Result<()> {
        for write in trace::writes(image.flushed) {
            self.blocks.write_all_at(&write.after, write.offset)?;
        }
        for sector in &image.cached {
            self.blocks.write_all_at(sector.bytes, sector.offset)?;
        }
        Ok(())
    }

    /// Restores the contents from before [`CacheDisk::apply`].
    pub fn revert(&self, image: &Image) -> io::Result<()> {
        self.undo(image.events)
    }

    /// Sends random dirty pages to the disk's cache, as the kernel does under memory pressure.
    pub fn write_back_some(&self, random: &mut fastrand::Rng) -> io::Result<()> {
        let whole_files = false;
        write_back_some(&self.mount_point(), random, whole_files)
    }

    fn undo(&self, events: &[Event]) -> io::Result<()> {
        for write in trace::writes(events).rev() {
            self.blocks.write_all_at(&write.before, write.offset)?;
        }
        Ok(())
    }
}

/// A directory with its own tmpfs. The drop detaches it together with all mounts below it.
struct MemoryDir(TempDir);

impl MemoryDir {
    fn new() -> io::Result<MemoryDir> {
        let dir = TempDir::with_prefix_in("cache-disk-", memory_dir())?;
        mount("tmpfs", Path::new("tmpfs"), dir.path())?;
        Ok(MemoryDir(dir))
    }

    fn join(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }
}

impl Drop for MemoryDir {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("umount").arg("--lazy").arg(self.0.path())) {
            eprintln!("{error}");
        }
    }
}

/// A loop device that stays attached while `file` is open or the device is mounted.
struct LoopDevice {
    path: PathBuf,
    file: File,
}

impl LoopDevice {
    fn attach(system: FileSystem, dir: &MemoryDir) -> io::Result<LoopDevice> {
        // Unlike `losetup`, `mount` attaches a device that detaches itself at its last close.
        let mount_point = dir.join("mounted");
        mount_image(system, &dir.join("image"), &mount_point).map_err(io::Error::other)?;

        let mut findmnt = Command::new("findmnt");
        let source = findmnt.args(["-no", "SOURCE"]).arg(&mount_point).output()?;
        let path = PathBuf::from(String::from_utf8_lossy(&source.stdout).trim());
        let file = File::open(&path)?;
        unmount(&mount_point).map_err(io::Error::other)?;

        // An earlier user may have disabled the cache, and the kernel would then send no flushes.
        let settings = Path::new("/sys/block").join(path.file_name().unwrap_or_default());
        fs::write(settings.join("queue/write_cache"), "write back")?;
        Ok(LoopDevice { path, file })
    }
}

/// Compiles and starts `device.c`, and waits until it has mounted its file.
fn start_fuse_program(dir: &MemoryDir) -> io::Result<()> {
    fs::write(dir.join("device.c"), include_str!("device.c"))?;
    let compile = "flags=$(pkg-config --cflags --libs fuse3) && cc device.c -o device $flags";
    run(Command::new("sh").args(["-c", compile]).current_dir(&dir.0))?;

    let (output, writer) = io::pipe()?;
    let mut program = Command::new(dir.join("device"))
        .arg(dir.0.path())
        .arg(format!("/proc/{}/ns/mnt", parent_id()))
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .spawn()?;
    // A wait in the drop of the disk would hang if a failed test still has a file open.
    std::thread::spawn(move || program.wait());

    let mut line = String::new();
    BufReader::new(output).read_line(&mut line)?;
    match line.trim() {
        "ready" => Ok(()),
        error => Err(io::Error::other(format!("cannot start FUSE: {error}"))),
    }
}

fn mount(system: &str, source: &Path, target: &Path) -> io::Result<()> {
    run(Command::new("mount")
        .args(["-t", system])
        .args([source, target]))
}

fn run(command: &mut Command) -> io::Result<()> {
    super::run(command).map_err(io::Error::other)
}
