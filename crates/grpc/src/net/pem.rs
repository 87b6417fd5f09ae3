//! Reads certificates and private keys in PEM.
//!
//! Invariant: no error quotes its input. Any of the three texts may be a private key, and so may a
//! path, if the key was put into the variable for it. The errors of the PEM parsers quote the line
//! that they refuse, so none of them is passed on.

use std::path::Path;
use std::{fmt, fs};

use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::error::{Error, Result};

const BYTE_ORDER_MARK: char = '\u{feff}';
const BLOCK_START: &str = "-----BEGIN ";
const BLOCK_END: &str = "-----END ";
const CERTIFICATE_LABEL: &str = "CERTIFICATE-----";

/// The bytes of the shortest key. Each encoding makes it longer.
const KEY_LEN_MIN: usize = 32;

/// The purpose of a file or text, by which an error names it.
#[derive(Clone, Copy)]
pub(crate) enum Role {
    Authority,
    Certificate,
    Key,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Authority => "the authority's certificate",
            Role::Certificate => "the certificate",
            Role::Key => "the private key",
        })
    }
}

/// Returns the text of a file.
///
/// An error shows the part of the path that exists, and the rest only if no key fits into it.
pub(crate) fn read(role: Role, path: &Path) -> Result<String> {
    fs::read_to_string(path).map_err(|error| {
        let existing = existing_part(path);
        let missing_len = path.as_os_str().len() - existing.as_os_str().len();

        Error::failed(if missing_len < KEY_LEN_MIN {
            format!("cannot read {role} in {}: {error}", path.display())
        } else {
            format!(
                "cannot read {role} in {}: {error}; the part that was not found is not shown, \
                 because it is long enough to be a key; give the path of an existing file, and not \
                 its content",
                existing.join("...").display()
            )
        })
    })
}

/// Returns the longest start of a path that names something, which may be empty. The root does not
/// count, because base64 can begin with a slash.
fn existing_part(path: &Path) -> &Path {
    path.ancestors()
        .find(|part| part.file_name().is_some() && part.symlink_metadata().is_ok())
        .unwrap_or(Path::new(""))
}

/// Returns the first certificate of a text, and all further ones.
pub(crate) fn certificates(
    role: Role,
    text: &str,
) -> Result<(CertificateDer<'static>, Vec<CertificateDer<'static>>)> {
    // The parser skips each block that it does not recognise, so count their first and last lines.
    let boundaries = text.matches(CERTIFICATE_LABEL).count();

    match CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(mut all) if !all.is_empty() && 2 * all.len() == boundaries => Ok((all.remove(0), all)),
        _ => Err(malformed(role, text)),
    }
}

/// Returns the first private key of a text.
pub(crate) fn private_key(text: &str) -> Result<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| malformed(Role::Key, text))
}

/// Returns the error for a text that the parser has refused, with the most likely cause.
fn malformed(role: Role, text: &str) -> Error {
    // In a bundle, the first block may be intact.
    let mut start_lines = text.lines().filter(|line| line.contains(BLOCK_START));
    let misplaced_line = start_lines
        .clone()
        .find(|line| !line.starts_with(BLOCK_START));
    let start_line = misplaced_line.or_else(|| start_lines.next());

    let label = match role {
        Role::Authority | Role::Certificate => CERTIFICATE_LABEL,
        Role::Key => "PRIVATE KEY-----",
    };

    let cause = match start_line {
        None => "it has no line that begins with BEGIN between dashes; give a file in PEM",
        Some(line) if line.starts_with(BYTE_ORDER_MARK) => {
            "a block begins with a byte order mark; save its file as UTF-8 without one"
        }
        Some(line) if line.starts_with(BLOCK_END) => {
            "a block begins in the last line of the previous one; put a line break between them"
        }
        Some(line) if line.contains(BLOCK_END) => {
            "its line breaks have become spaces or \\n; restore them"
        }
        Some(line) if !line.starts_with(BLOCK_START) => {
            "a block is indented or quoted; let each line begin in the first column"
        }
        _ if !text.contains(label) => "it has another kind of block; check the order of the files",
        _ if text.contains("ENCRYPTED PRIVATE KEY-----")
            || text.contains("Proc-Type: 4,ENCRYPTED") =>
        {
            "it is encrypted; decrypt it with `openssl pkey`"
        }
        _ => "a block is truncated, malformed or of an unknown kind; give an intact file in PEM",
    };
    Error::invalid(format!("cannot use {role}: {cause}"))
}
