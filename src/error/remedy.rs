//! The remedies that depend on the error of the operating system.

use std::{fmt, io};

use nix::errno::Errno;

use super::os::{is_out_of_space, open_files_limit};

/// Returns the remedy for the text of an I/O error.
pub(super) fn io_remedy(error: &std::io::Error) -> &'static str {
    if is_out_of_space(error) {
        "free space, or enlarge the disk or its quota"
    } else {
        "check the disk and its permissions"
    }
}

/// Returns the remedy for a lack of file descriptors if that is the `cause`, and otherwise the
/// `usual` one. It has to look at the text, because RocksDB passes on no error number.
pub(super) fn remedy_or(cause: &dyn fmt::Display, usual: &str) -> String {
    let message = cause.to_string();
    if mentions(&message, Errno::ENFILE) {
        return "raise the system's limit of open files (fs.file-max)".to_owned();
    }

    if mentions(&message, Errno::EMFILE)
        && let Some(limit) = open_files_limit()
    {
        return format!("raise the limit of {limit} open files (ulimit -n), or close other files");
    }

    usual.to_owned()
}

/// Returns whether `message` contains the system's description of this error number.
fn mentions(message: &str, errno: Errno) -> bool {
    // Rust appends " (os error 24)" to the description, but RocksDB does not.
    let text = io::Error::from(errno).to_string();
    let description = text.split(" (").next().unwrap_or(&text);
    message.contains(description)
}
