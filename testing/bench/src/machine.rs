//! The machine of a run, without which results cannot be interpreted.

use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::disk::block_device;

/// Hardware and system, from `/proc`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Machine {
    cpu: String,
    cores: usize,
    memory_mib: u64,
    kernel: String,
    /// File system of the measured directory.
    disk: String,
    ram_disk: String,
    /// File system and kind of the network volume, if the run has one.
    volume: Option<String>,
    /// Whether RocksDB was built with the CPU's CRC instructions.
    crc_instructions: bool,
    version: String,
}

impl Machine {
    /// Describes this machine.
    pub fn current(dir: &Path, ram_dir: &Path) -> Self {
        let crc_instructions = cfg!(any(
            all(target_arch = "x86_64", target_feature = "sse4.2"),
            all(target_arch = "aarch64", target_feature = "crc")
        ));
        let kib = field("/proc/meminfo", "MemTotal").replace("kB", "");
        Machine {
            cpu: field("/proc/cpuinfo", "model name"),
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            memory_mib: kib.trim().parse::<u64>().unwrap_or(0) / 1024,
            kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
            disk: file_system(dir),
            ram_disk: file_system(ram_dir),
            volume: None,
            crc_instructions,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }

    /// Adds the network volume of `dir`, with the description of `scripts/emulated-volume`, if any.
    pub fn add_volume(&mut self, dir: &Path) {
        let system = file_system(dir);
        self.volume = Some(match std::env::var("EMULATED_VOLUME") {
            Ok(emulation) => format!("{system}, {emulation}"),
            Err(_) => system,
        });
    }

    /// Formats the description as one line.
    pub fn line(&self) -> String {
        let crc = if self.crc_instructions {
            ""
        } else {
            ", RocksDB without CRC instructions"
        };
        let volume = match &self.volume {
            Some(volume) => format!("; network volume: {volume}"),
            None => String::new(),
        };

        format!(
            "{}, {} cores, {} MiB, Linux {}, {} (RAM disk: {}){crc}{volume}",
            self.cpu, self.cores, self.memory_mib, self.kernel, self.disk, self.ram_disk
        )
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
