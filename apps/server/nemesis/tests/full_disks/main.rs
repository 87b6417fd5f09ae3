//! Clusters on small or full file systems.
#![cfg(target_os = "linux")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

mod servers;

use raft_rocks_testkit::disk::Disk;
use raft_rocks_testkit::environment::skip;

raft_rocks_testkit::private_mounts!();

const MIB: u64 = 1 << 20;
const VALUE_BYTES: u64 = 64 << 10;

fn three_disks(mib: u64) -> Option<Vec<Disk>> {
    let disks: Result<_, _> = (0..3).map(|_| Disk::tmpfs(mib * MIB)).collect();
    disks
        .map_err(|error| skip("a small disk needs root", error))
        .ok()
}

/// Returns bytes that do not compress.
fn noise(seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; VALUE_BYTES as usize];
    fastrand::Rng::with_seed(seed).fill(&mut bytes);
    bytes
}

/// Takes all but so many bytes of a disk, which is at no time completely full.
fn leave_free(disk: &Disk, bytes: u64) {
    let space = nix::sys::statvfs::statvfs(&disk.mount_point()).unwrap();
    let taken = space.blocks_available() * space.fragment_size() - bytes;
    let file = std::fs::File::create(disk.filling()).unwrap();
    nix::fcntl::posix_fallocate(&file, 0, taken.cast_signed()).unwrap();
}
