//! Copies one file. Unlike `std::fs::copy`, this works on file systems that refuse `chmod`, and
//! each error names the side that has failed.

use std::fs::{File, Permissions};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use crate::error::{Error, Result};

/// The most bytes that a copy reads or writes at once.
const BUFFER_LEN: usize = 256 << 10;

/// The bits of a mode that allow reads, writes and execution.
const ACCESS_BITS: u32 = 0o777;

/// The bit of a mode that lets the owner write.
const OWNER_WRITES: u32 = 0o200;

/// Copies a file without a sync, and returns the writer that `writer_of` has made of the new file.
///
/// The copy has the mode of the original as far as its file system allows. Its owner can write to
/// it even if the original is write-protected, as the files of a backup often are.
pub(crate) fn copy_through<W: Write>(
    from: &Path,
    to: &Path,
    writer_of: impl FnOnce(File) -> W,
) -> Result<W> {
    let read_failed = |error| Error::io("read", from, error);
    let mut source = File::open(from).map_err(read_failed)?;
    let permissions = source.metadata().map_err(read_failed)?.permissions();

    let mode = permissions.mode() & ACCESS_BITS | OWNER_WRITES;
    let mut writer = writer_of(create(to, mode)?);

    let mut buffer = vec![0; BUFFER_LEN];
    loop {
        let bytes = match source.read(&mut buffer) {
            Ok(0) => return Ok(writer),
            Ok(len) => buffer.split_at(len).0,
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => return Err(read_failed(error)),
        };
        writer
            .write_all(bytes)
            .map_err(|error| Error::io("write", to, error))?;
    }
}

/// Copies a file like [`copy_through`], and returns the unsynced copy.
pub(crate) fn copy_writable(from: &Path, to: &Path) -> Result<File> {
    copy_through(from, to, |file| file)
}

/// Creates an empty file that allows no more access than `mode`.
fn create(path: &Path, mode: u32) -> Result<File> {
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(mode);
    let file = options
        .open(path)
        .map_err(|error| Error::io("create", path, error))?;

    // This only adds the bits that the umask has removed, so a refusal exposes no data.
    let _ = file.set_permissions(Permissions::from_mode(mode));
    Ok(file)
}
