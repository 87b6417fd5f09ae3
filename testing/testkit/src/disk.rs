//! Small file systems that can be filled, or lose power with all unsynced data.
//!
//! A program that mounts them has to invoke [`private_mounts!`](crate::private_mounts).

pub mod cache;
pub mod trace;

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statvfs::fstatvfs;
use tempfile::TempDir;

/// The variable that keeps child processes in the mount namespace of their parent.
pub const NAMESPACE_VARIABLE: &str = "HAS_PRIVATE_MOUNTS";

const PAGE: u64 = 4096;
/// How long other processes may keep the mount busy.
const UNMOUNT_PATIENCE: Duration = Duration::from_secs(20);
/// `_IOR('X', 125, __u32)`: `XFS_IOC_GOINGDOWN`, and `EXT4_IOC_SHUTDOWN` with the same flags.
const IOC_GOING_DOWN: libc::c_ulong = (2 << 30) | (4 << 16) | ((b'X' as libc::c_ulong) << 8) | 125;
/// The flag for a shutdown that writes neither dirty data nor the journal.
const GOING_FLAGS_NO_LOG_FLUSH: u32 = 2;

/// Enters a private mount namespace before `main`, so that all threads inherit it. A later call
/// would affect only one test's thread and its children, but all tests share RocksDB's threads.
#[macro_export]
macro_rules! private_mounts {
    () => {
        #[used]
        #[allow(
            unsafe_code,
            reason = "the test harness has no hook before its threads start"
        )]
        #[unsafe(link_section = ".init_array")]
        static BEFORE_MAIN: unsafe extern "C" fn() = $crate::disk::enter_private_namespace;
    };
}

/// Hides the mounts of this process from others, and makes them end with it even after a kill.
///
/// Otherwise another process could copy a mount into its own namespace. That copy would keep the
/// file system alive after its power cut, and the next mount would get the dead file system again.
///
/// # Safety
/// The process has no other thread.
#[expect(
    unsafe_code,
    reason = "no other thread exists yet, and the string is static"
)]
pub unsafe extern "C" fn enter_private_namespace() {
    let none = std::ptr::null();
    let private = libc::MS_REC | libc::MS_PRIVATE;
    unsafe {
        // Without the privilege for this, the tests cannot mount either, and report that.
        if std::env::var_os(NAMESPACE_VARIABLE).is_none() && libc::unshare(libc::CLONE_NEWNS) == 0 {
            libc::mount(none, c"/".as_ptr(), none, private, none.cast());
            std::env::set_var(NAMESPACE_VARIABLE, "1");
        }
    }
}

/// A file system on an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    /// ext4 with a journal.
    Ext4,
    /// xfs, which needs at least 300 MiB.
    Xfs,
    /// btrfs.
    Btrfs,
}

impl FromStr for FileSystem {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let all = [FileSystem::Ext4, FileSystem::Xfs, FileSystem::Btrfs];
        let known = all.into_iter().find(|system| system.name() == name);
        known.ok_or_else(|| format!("unknown file system {name}"))
    }
}

impl FileSystem {
    /// Returns the name that `mount` knows.
    pub fn name(self) -> &'static str {
        match self {
            FileSystem::Ext4 => "ext4",
            FileSystem::Xfs => "xfs",
            FileSystem::Btrfs => "btrfs",
        }
    }

    /// Returns whether the kernel knows the file system, after loading its module if necessary.
    pub fn is_in_kernel(self) -> bool {
        let is_listed = || {
            let known = std::fs::read_to_string("/proc/filesystems").unwrap_or_default();
            let mut names = known.split_whitespace();
            names.any(|name| name == self.name())
        };
        is_listed() || (run(Command::new("modprobe").arg(self.name())).is_ok() && is_listed())
    }

    /// Returns the command that formats the image in its next argument.
    fn mkfs(self) -> Command {
        let mut mkfs = Command::new(format!("mkfs.{}", self.name()));
        match self {
            // No blocks reserved for root. Lazy initialisation would write at random moments.
            FileSystem::Ext4 => {
                let options = "lazy_itable_init=0,lazy_journal_init=0";
                mkfs.args(["-q", "-F", "-m", "0", "-E", options])
            }
            FileSystem::Xfs => mkfs.args(["-q", "-f", "-m", "reflink=1"]),
            FileSystem::Btrfs => mkfs.args(["-q", "-f"]),
        };
        mkfs
    }
}

/// An image file, in memory if possible, with its mount point. The drop unmounts it, which also
/// frees the loop device.
pub struct Disk {
    dir: TempDir,
    system: FileSystem,
    /// For power cuts of btrfs, the xfs disk that holds the image and can copy it atomically.
    host: Option<Box<Disk>>,
    mounted: bool,
    has_quota: bool,
}

impl Disk {
    /// Creates and mounts a file system of this size.
    ///
    /// # Errors
    ///
    /// Names what the machine lacks: root, loop devices, or the tools.
    pub fn new(system: FileSystem, bytes: u64) -> Result<Disk, String> {
        Disk::new_in(&crate::scratch::memory_dir(), system, bytes)
    }

    /// Creates and mounts a file system, with its image and mount point below `parent`.
    ///
    /// # Errors
    ///
    /// As [`Disk::new`].
    pub fn new_in(parent: &Path, system: FileSystem, bytes: u64) -> Result<Disk, String> {
        Disk::unmounted(parent)?.create_image(system, bytes)
    }

    /// Creates and mounts a file system whose power can be cut.
    ///
    /// # Errors
    ///
    /// As [`Disk::new`].
    pub fn with_power_switch(system: FileSystem, bytes: u64) -> Result<Disk, String> {
        let mut disk = Disk::unmounted(&crate::scratch::memory_dir())?;

        // btrfs has no ioctl for a shutdown before Linux 6.19, so `cut` copies its image.
        if system == FileSystem::Btrfs {
            disk.host = Some(Box::new(Disk::new(FileSystem::Xfs, 4 * bytes)?));
        }
        disk.create_image(system, bytes)
    }

    fn create_image(mut self, system: FileSystem, bytes: u64) -> Result<Disk, String> {
        self.system = system;

        let image = File::create(self.image()).map_err(|e| e.to_string())?;
        image.set_len(bytes).map_err(|e| e.to_string())?;
        run(system.mkfs().arg(self.image()))?;
        self.mount()?;
        Ok(self)
    }

    /// Creates a larger disk whose quota allows the store `bytes`. `statvfs(2)` does not show this
    /// limit. Only btrfs has quotas in every kernel, also for root.
    ///
    /// # Errors
    ///
    /// As [`Disk::new`].
    pub fn with_quota(bytes: u64) -> Result<Disk, String> {
        let mut disk = Disk::new(FileSystem::Btrfs, bytes * 4 + (256 << 20))?;
        let btrfs = |args: &[&str]| run(Command::new("btrfs").args(args).arg(disk.store()));
        run(Command::new("btrfs")
            .args(["quota", "enable"])
            .arg(disk.mount_point()))?;
        btrfs(&["subvolume", "create"])?;
        btrfs(&["qgroup", "limit", &bytes.to_string()])?;
        disk.has_quota = true;
        Ok(disk)
    }

    /// Mounts a file system in memory.
    ///
    /// # Errors
    ///
    /// Names what the machine lacks: root.
    pub fn tmpfs(bytes: u64) -> Result<Disk, String> {
        Disk::tmpfs_in(&crate::scratch::memory_dir(), bytes)
    }

    /// Mounts a file system in memory below `parent`.
    ///
    /// # Errors
    ///
    /// As [`Disk::tmpfs`].
    pub fn tmpfs_in(parent: &Path, bytes: u64) -> Result<Disk, String> {
        let mut disk = Disk::unmounted(parent)?;
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"]);
        run(mount.arg(disk.mount_point()))?;
        disk.mounted = true;
        Ok(disk)
    }

    /// Resizes a [tmpfs](Disk::tmpfs) so that `bytes` are free. Unlike a [filling](Disk::fill),
    /// this takes the space at once, so a store cannot begin a flush that then loses its space.
    ///
    /// # Errors
    ///
    /// The disk is no tmpfs, or its files have grown by more than `bytes` during the call.
    pub fn resize_to_leave(&self, bytes: u64) -> Result<(), String> {
        let root = File::open(self.mount_point()).map_err(|e| e.to_string())?;
        let space = fstatvfs(&root).map_err(|e| e.to_string())?;
        let used_bytes = (space.blocks() - space.blocks_free()) * space.fragment_size();

        let mut mount = Command::new("mount");
        mount.args(["-o", &format!("remount,size={}", used_bytes + bytes)]);
        run(mount.arg(self.mount_point()))
    }

    /// Makes the disk read-only.
    ///
    /// # Errors
    ///
    /// A file is open for writing.
    pub fn make_read_only(&self) -> Result<(), String> {
        let mut mount = Command::new("mount");
        run(mount.args(["-o", "remount,ro"]).arg(self.mount_point()))
    }

    /// Mounts an overlay that keeps its files on this disk, where a later overlay finds them
    /// again. Its layers are on two file systems and it has `xino=off`, so each mount gives its
    /// directories new inode numbers.
    ///
    /// # Errors
    ///
    /// The kernel has no overlays.
    pub fn overlay(&self) -> Result<Overlay, String> {
        let lower = self.outside("lower");
        let [upper, work] = ["upper", "work"].map(|name| self.mount_point().join(name));
        let mount_point = self.outside("overlay");
        for dir in [&lower, &upper, &work, &mount_point] {
            std::fs::create_dir_all(dir).map_err(|e| e.to_string())?;
        }

        let [lower, upper, work] = [&lower, &upper, &work].map(|dir| dir.display());
        let options = format!("lowerdir={lower},upperdir={upper},workdir={work},xino=off");
        let mut mount = Command::new("mount");
        mount.args(["-t", "overlay", "-o", &options, "overlay"]);
        run(mount.arg(&mount_point))?;
        Ok(Overlay { mount_point })
    }

    /// Mounts a copy of the image, as a snapshot of a volume would be.
    pub fn snapshot(&mut self) -> Result<Disk, String> {
        let mut copy = Disk::unmounted(&crate::scratch::memory_dir())?;
        copy.system = self.system;
        self.unmount()?;
        std::fs::copy(self.image(), copy.image()).map_err(|e| e.to_string())?;
        self.mount()?;
        copy.mount()?;
        Ok(copy)
    }

    fn unmounted(parent: &Path) -> Result<Disk, String> {
        require_root()?;

        let dir = tempfile::tempdir_in(parent).map_err(|e| e.to_string())?;
        let disk = Disk {
            dir,
            system: FileSystem::Ext4,
            host: None,
            mounted: false,
            has_quota: false,
        };
        std::fs::create_dir(disk.mount_point()).map_err(|e| e.to_string())?;
        Ok(disk)
    }

    fn image(&self) -> PathBuf {
        let host = self.host.as_ref().map(|host| host.mount_point());
        host.unwrap_or(self.dir.path().to_owned()).join("image")
    }

    /// Returns the path of the image as it was when the power was cut.
    fn cut_image(&self) -> PathBuf {
        self.image().with_extension("cut")
    }

    /// Returns the mount point.
    pub fn mount_point(&self) -> PathBuf {
        self.dir.path().join("mounted")
    }

    /// Returns the directory of the store on this disk.
    pub fn store(&self) -> PathBuf {
        self.mount_point().join("store")
    }

    /// Returns a path outside of the disk.
    pub fn outside(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns whether the store can use only a part of the disk.
    pub fn has_quota(&self) -> bool {
        self.has_quota
    }

    /// Extends the [filling file](Disk::filling) until the disk is full, and returns its length.
    #[expect(clippy::unwrap_used, reason = "a test may stop")]
    pub fn fill(&self) -> u64 {
        let mut options = File::options();
        let options = options.create(true).truncate(false).write(true);
        let file = options.open(self.filling()).unwrap();

        if self.system == FileSystem::Ext4 {
            allocate_most_free_space(&file).unwrap();
        }

        let mut len = file.metadata().unwrap().len();
        let mut synced = None;
        // A sync can free the space of deleted files, so repeat until the file no longer grows.
        while synced != Some(len) {
            synced = Some(len);
            let mut piece = vec![7; 1 << 20];
            while !piece.is_empty() {
                match file.write_all_at(&piece, len) {
                    Ok(()) => len += piece.len() as u64,
                    Err(_) => piece.truncate(piece.len() / 2),
                }
            }
            // Delayed allocation can fail here.
            let _ = file.sync_all();
        }
        len
    }

    /// Frees disk space by truncating the filling file to `left` bytes.
    ///
    /// `make_room(0)` thus frees all that [`Disk::fill`] took, and `make_room(fill() - n)` leaves
    /// `n` bytes free.
    #[expect(
        clippy::unwrap_used,
        clippy::indexing_slicing,
        reason = "a test may stop"
    )]
    pub fn make_room(&self, left: u64) {
        if self.has_quota {
            // btrfs refuses a truncation while the quota is full, so delete and rewrite the file.
            std::fs::remove_file(self.filling()).unwrap();

            // The space of the deleted file may return only after several syncs.
            let deadline = Instant::now() + Duration::from_secs(60);
            let file = loop {
                File::open(self.store()).unwrap().sync_all().unwrap();
                match File::create(self.filling()) {
                    Err(e)
                        if e.kind() == io::ErrorKind::QuotaExceeded
                            && Instant::now() < deadline => {}
                    created => break created.unwrap(),
                }
            };

            let piece = vec![7; 1 << 20];
            for at in (0..left).step_by(piece.len()) {
                let len = (left - at).min(piece.len() as u64) as usize;
                file.write_all_at(&piece[..len], at).unwrap();
            }
            return file.sync_all().unwrap();
        }

        let file = File::options().write(true).open(self.filling()).unwrap();
        file.set_len(left).unwrap();
        file.sync_all().unwrap();
    }

    /// Returns the path of the file that fills the disk, or the quota if there is one.
    pub fn filling(&self) -> PathBuf {
        let limited = if self.has_quota {
            self.store()
        } else {
            self.mount_point()
        };
        limited.join("filling")
    }

    /// Cuts the power: after [`Disk::remount`] all unsynced data is gone.
    ///
    /// ext4 and xfs are shut down by an ioctl. For btrfs, this function copies the image, which
    /// lacks the data that is only in the page cache. The copy is an atomic reflink: if it contains
    /// a write, it also contains all writes that had ended before that one began.
    pub fn cut(&self) -> Result<(), String> {
        if self.host.is_none() {
            let root = File::open(self.mount_point());
            return root
                .and_then(|root| shutdown(&root))
                .map_err(|e| e.to_string());
        }
        let mut copy = Command::new("cp");
        run(copy
            .arg("--reflink=always")
            .arg(self.image())
            .arg(self.cut_image()))
    }

    /// Mounts the disk again after a power cut, which replays the journal.
    pub fn remount(&mut self) -> Result<(), String> {
        self.unmount()?;
        if self.host.is_some() {
            std::fs::rename(self.cut_image(), self.image()).map_err(|e| e.to_string())?;
        }
        self.mount()
    }

    fn mount(&mut self) -> Result<(), String> {
        mount_image(self.system, &self.image(), &self.mount_point())?;
        self.mounted = true;
        Ok(())
    }

    fn unmount(&mut self) -> Result<(), String> {
        unmount(&self.mount_point())?;
        self.mounted = false;
        Ok(())
    }

    /// Writes back random dirty pages, as the kernel does under memory pressure. `whole` also syncs
    /// some files completely, in random order.
    pub fn write_back_some(&self, random: &mut fastrand::Rng, whole: bool) -> io::Result<()> {
        write_back_some(&self.mount_point(), random, whole)
    }
}

/// A mounted [overlay](Disk::overlay). The drop unmounts it.
pub struct Overlay {
    /// The root of the overlay, which is the same for all overlays of a disk.
    pub mount_point: PathBuf,
}

impl Drop for Overlay {
    fn drop(&mut self) {
        if let Err(e) = unmount(&self.mount_point) {
            eprintln!("{e}");
        }
    }
}

/// Extends a file over most of the free disk space, which is much faster than writing to it. The
/// last 64 MiB are left to writes, so that the disk ends up as full as a program can make it.
fn allocate_most_free_space(file: &File) -> io::Result<()> {
    let space = fstatvfs(file)?;
    let free_bytes = space.blocks_available() * space.fragment_size();
    let bytes = free_bytes.saturating_sub(64 << 20);
    if bytes == 0 {
        return Ok(());
    }

    let len = file.metadata()?.len();
    match fallocate(file, FallocateFlags::empty(), len as _, bytes as _) {
        // A running store can take the space first, and a signal can interrupt the call.
        Ok(()) | Err(Errno::ENOSPC | Errno::EINTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.mounted
            && let Err(e) = self.unmount()
        {
            eprintln!("{e}; detaching instead");
            let _ = run(Command::new("umount").arg("--lazy").arg(self.mount_point()));
        }
    }
}

fn require_root() -> Result<(), String> {
    // The errors of mkfs and mount would not name this cause.
    #[expect(unsafe_code, reason = "the call has no arguments and cannot fail")]
    if unsafe { libc::geteuid() } != 0 {
        return Err("not root".to_owned());
    }
    Ok(())
}

/// Mounts an image on a loop device that detaches itself at its last close.
fn mount_image(system: FileSystem, image: &Path, mount_point: &Path) -> Result<(), String> {
    let mut mount = Command::new("mount");
    mount.args(["-t", system.name(), "-o", "loop"]);
    run(mount.arg(image).arg(mount_point))
}

/// Unmounts a disk, and retries while it is busy. A process that another test has just forked
/// keeps our files open until its `exec`.
#[expect(
    clippy::disallowed_methods,
    reason = "between two attempts; no event announces it"
)]
fn unmount(mount_point: &Path) -> Result<(), String> {
    let deadline = Instant::now() + UNMOUNT_PATIENCE;
    loop {
        match run(Command::new("umount").arg(mount_point)) {
            Ok(()) => return Ok(()),
            Err(e) if !e.contains("busy") || Instant::now() >= deadline => return Err(e),
            Err(_) => std::thread::sleep(Duration::from_millis(20)),
        }
    }
}

fn run(command: &mut Command) -> Result<(), String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().map_err(|e| format!("{name}: {e}"))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(format!("{name}: {}: {}", output.status, stderr.trim()))
}

fn list(dir: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for file in std::fs::read_dir(dir)? {
        let file = file?;
        // The child may have deleted it.
        match file.file_type() {
            Ok(kind) if kind.is_dir() => list(&file.path(), files)?,
            Ok(_) => files.push(file.path()),
            Err(_) => {}
        }
    }
    Ok(())
}

fn write_back_some(dir: &Path, random: &mut fastrand::Rng, whole: bool) -> io::Result<()> {
    let mut files = Vec::new();
    list(dir, &mut files)?;
    random.shuffle(&mut files);
    for path in files {
        // A deleted file needs no writeback.
        let Ok(file) = OpenOptions::new().read(true).open(&path) else {
            continue;
        };
        match random.u8(..8) {
            0 if whole => file.sync_data()?,
            1..5 => write_back_pages(&file, random)?,
            _ => {}
        }
    }
    Ok(())
}

fn write_back_pages(file: &File, random: &mut fastrand::Rng) -> io::Result<()> {
    let pages = file.metadata()?.len().div_ceil(PAGE);
    for page in 0..pages {
        if random.bool() {
            write_back(file, page * PAGE)?;
        }
    }
    Ok(())
}

fn shutdown(root: &File) -> io::Result<()> {
    let flags = GOING_FLAGS_NO_LOG_FLUSH;
    #[expect(unsafe_code, reason = "no crate offers this ioctl; it reads one u32")]
    let failed = unsafe { libc::ioctl(root.as_raw_fd(), IOC_GOING_DOWN, &raw const flags) };
    if failed == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

fn write_back(file: &File, from: u64) -> io::Result<()> {
    let from = from.cast_signed();
    let len = PAGE.cast_signed();
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE
        | libc::SYNC_FILE_RANGE_WRITE
        | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    #[expect(
        unsafe_code,
        reason = "no crate offers this call; it reads no memory of the process"
    )]
    let failed = unsafe { libc::sync_file_range(file.as_raw_fd(), from, len, flags) };
    if failed == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
