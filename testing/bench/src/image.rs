//! A file system in RAM with real sync paths: ext4 on a loop device over a file in a RAM disk.
//! Other users of a disk cannot slow it down, so the engine alone causes long appends.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;

/// A mounted file system; the drop unmounts it.
pub struct Image {
    mount: PathBuf,
    _dir: TempDir,
}

impl Image {
    /// Creates and mounts a file system. Requires root.
    pub fn mount(ram_dir: &Path, bytes: u64) -> Result<Self> {
        let dir = TempDir::with_prefix_in("raft-rocks-bench-image-", ram_dir)?;
        let file = dir.path().join("image");
        let mount = dir.path().join("mount");
        File::create(&file)?.set_len(bytes)?;
        fs::create_dir(&mount)?;

        run(Command::new("mkfs.ext4").arg("-q").arg(&file))?;
        run(Command::new("mount")
            .args(["-o", "loop"])
            .arg(&file)
            .arg(&mount))?;
        Ok(Image { mount, _dir: dir })
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("umount").arg(&self.mount)) {
            eprintln!("cannot unmount {}: {error:#}", self.mount.display());
        }
    }
}

fn run(command: &mut Command) -> Result<()> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("running {name}"))?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{name}: {}", error.trim());
    Ok(())
}

/// Checks that this process can mount a file system: that takes root, mkfs.ext4 and a loop device.
pub fn check(ram_dir: &Path) -> Result<()> {
    const PROBE_BYTES: u64 = 8 << 20;
    Image::mount(ram_dir, PROBE_BYTES).context("mounting an ext4 image as root")?;
    Ok(())
}
