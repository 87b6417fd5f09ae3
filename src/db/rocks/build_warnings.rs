//! Warnings about builds of RocksDB that are slow, or whose syncs are weak.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Once;

/// RocksDB describes its build within this many bytes at the start of its info log.
const HEADER_BYTES_MAX: u64 = 64 << 10;

/// Logs the warnings once per process. `database` is the directory of an open database.
pub(crate) fn log_once(database: &Path) {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        if has_fast_crc(database) == Some(false) {
            log::warn!(
                "the linked RocksDB computes checksums without the CPU's CRC instructions, which slows \
                 every append; see \"Installation\" in the guide of raft-rocks"
            );
        }

        if cfg!(target_os = "macos") && !has_full_fsync(option_env!("CXXFLAGS")) {
            log::warn!(
                "RocksDB's syncs may not reach the disk on macOS, so a power cut can lose acknowledged \
                 writes; build with CXXFLAGS=-DHAVE_FULLFSYNC"
            );
        }
    });
}

/// Returns whether RocksDB uses the CPU's CRC instructions. It has no call for this, but states it
/// in its info log (`DumpSupportInfo`). Returns `None` if the application has moved or disabled
/// that file.
fn has_fast_crc(database: &Path) -> Option<bool> {
    let mut header = Vec::new();
    let info_log = File::open(database.join("LOG")).ok()?;
    info_log
        .take(HEADER_BYTES_MAX)
        .read_to_end(&mut header)
        .ok()?;

    let header = String::from_utf8_lossy(&header);
    let (_, statement) = header.split_once("Fast CRC32 supported: ")?;
    Some(statement.starts_with("Supported"))
}

/// Returns whether these compiler flags make RocksDB sync with `F_FULLFSYNC` (`env/io_posix.cc`).
/// The build script of librocksdb-sys does not set the flag by itself.
fn has_full_fsync(flags: Option<&str>) -> bool {
    let mut flags = flags.unwrap_or_default().split_whitespace();
    flags.any(|flag| flag.split('=').next() == Some("-DHAVE_FULLFSYNC"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linked_rocksdb_states_its_checksums() {
        let dir = tempfile::tempdir().unwrap();

        // There is no info log yet.
        assert_eq!(has_fast_crc(dir.path()), None);

        // An open writes the info log. Its statement depends on the build, so accept either one.
        drop(rocksdb::DB::open_default(&dir).unwrap());
        assert!(has_fast_crc(dir.path()).is_some());

        for (statement, is_fast) in [("Supported on x86", true), ("Not supported on x86", false)] {
            let line = format!("12:00:00 7 Fast CRC32 supported: {statement}\n");
            std::fs::write(dir.path().join("LOG"), line).unwrap();
            assert_eq!(has_fast_crc(dir.path()), Some(is_fast));
        }
    }

    #[test]
    fn full_fsync_needs_its_definition() {
        assert!(has_full_fsync(Some("-O2 -DHAVE_FULLFSYNC")));
        assert!(has_full_fsync(Some("-DHAVE_FULLFSYNC=1")));
        assert!(!has_full_fsync(Some("-UHAVE_FULLFSYNC")));
        assert!(!has_full_fsync(None));
    }
}
