//! Recognises the root of a mounted file system.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Returns whether the canonical path `dir` is on another device or mount than its parent, or has
/// no parent. Returns false if either directory cannot be examined.
pub(crate) fn is_mount_root(dir: &Path) -> bool {
    let Some(parent) = dir.parent() else {
        return true;
    };

    let differs = |id_of: fn(&Path) -> Option<u64>| match (id_of(dir), id_of(parent)) {
        (Some(id), Some(parent_id)) => id != parent_id,
        _ => false,
    };
    // The volumes of a container are often bind mounts from one device.
    differs(device_id) || differs(mount_id)
}

fn device_id(dir: &Path) -> Option<u64> {
    Some(fs::metadata(dir).ok()?.dev())
}

/// Returns Linux's id of the mount that holds `dir` (proc_pid_fdinfo(5)).
fn mount_id(dir: &Path) -> Option<u64> {
    let file = File::open(dir).ok()?;
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?;
    id.trim().parse().ok()
}
