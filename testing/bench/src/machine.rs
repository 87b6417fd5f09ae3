//! The machine of a run, without which results cannot be interpreted.

use std::fs;
use std::path::Path;

use crate::disk::block_device;

/// Whether RocksDB was built with the CPU's CRC instructions.
const HAS_CRC_INSTRUCTIONS: bool = cfg!(any(
    all(target_arch = "x86_64", target_feature = "sse4.2"),
    all(target_arch = "aarch64", target_feature = "crc")
));

/// Describes the hardware, the system, and the file systems of both directories in one line.
pub fn describe(dir: &Path, ram_dir: &Path) -> String {
    let cpu = field("/proc/cpuinfo", "model name");
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let kib = field("/proc/meminfo", "MemTotal").replace("kB", "");
    let mib = kib.trim().parse::<u64>().unwrap_or(0) / 1024;

    let mut line = format!(
        "{cpu}, {cores} cores, {mib} MiB, Linux {}, {} (RAM disk: {})",
        read("/proc/sys/kernel/osrelease").trim(),
        file_system(dir),
        file_system(ram_dir)
    );
    if !HAS_CRC_INSTRUCTIONS {
        line += ", RocksDB without CRC instructions";
    }
    line
}

/// Describes the network volume of `dir`, with the words of `scripts/emulated-volume`, if any.
pub fn describe_volume(dir: &Path) -> String {
    let system = file_system(dir);
    match std::env::var("EMULATED_VOLUME") {
        Ok(emulation) => format!("{system}, {emulation}"),
        Err(_) => system,
    }
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Returns the value in the first line `name: value` of a file, or "unknown".
fn field(path: &str, name: &str) -> String {
    let text = read(path);
    let value = text.lines().find_map(|line| {
        let (key, value) = line.split_once(':')?;
        (key.trim() == name).then(|| value.trim().to_owned())
    });
    value.unwrap_or_else(|| "unknown".to_owned())
}

/// Returns the file system of a directory, and says whether it has a journal. A journal adds up to
/// two requests to each sync of a growing file.
pub fn file_system(dir: &Path) -> String {
    let kind = mount_type(dir);
    let has_journal = match kind.as_str() {
        "tmpfs" => return kind,
        "btrfs" | "zfs" => return format!("{kind} with copy on write"),
        "xfs" => Some(true),
        _ => has_ext4_journal(dir),
    };

    match has_journal {
        Some(true) => format!("{kind} with a journal"),
        Some(false) => format!("{kind} without a journal"),
        None => format!("{kind}, journal unknown"),
    }
}

/// Returns `None` unless the kernel's driver of ext4 has mounted `dir`.
fn has_ext4_journal(dir: &Path) -> Option<bool> {
    let device = block_device(dir)?;
    let properties = Path::new("/sys/fs/ext4").join(device.file_name()?);
    let thread = fs::read_to_string(properties.join("journal_task")).ok()?;
    Some(thread.trim() != "<none>")
}

/// Returns the type of the file system of a directory: the mount with the longest prefix.
fn mount_type(dir: &Path) -> String {
    let dir = fs::canonicalize(dir).unwrap_or_else(|_| dir.to_owned());
    let mounts = read("/proc/self/mounts");
    let mounts = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ');
        let _device = fields.next()?;
        let mount_point = fields.next()?;
        let kind = fields.next()?;
        dir.starts_with(mount_point)
            .then(|| (mount_point.len(), kind.to_owned()))
    });

    match mounts.max_by_key(|(len, _)| *len) {
        Some((_, kind)) => kind,
        None => "unknown".to_owned(),
    }
}

/// Returns the CPU time of all threads of this process.
pub fn cpu_time() -> anyhow::Result<std::time::Duration> {
    use nix::time::{ClockId, clock_gettime};
    Ok(clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID)?.into())
}
