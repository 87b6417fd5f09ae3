//! A value with its expiry, and its version.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::rows::{NO_EXPIRY, Value};

/// Size limit of a value, so that it fits a command and its result fits a packet.
pub const VALUE_BYTES_MAX: usize = 1 << 20;

/// A value and its expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The value.
    pub data: Vec<u8>,
    /// Milliseconds since the epoch; `None`: never.
    pub expiry: Option<u64>,
}

impl From<Value> for Entry {
    fn from(Value { expiry, data }: Value) -> Self {
        Entry {
            data,
            expiry: (expiry != NO_EXPIRY).then_some(expiry),
        }
    }
}

impl Entry {
    /// Returns the version for a [`Condition`](super::Condition).
    pub fn version(&self) -> Version {
        Version::of(self.expiry.unwrap_or(NO_EXPIRY), &self.data)
    }
}

/// Identifies the value and the expiry of a key. Equal ones have equal versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version([u8; 16]);

impl Version {
    /// Returns the version of a value; `expiry` is 0 if it never expires.
    pub(crate) fn of(expiry: u64, data: &[u8]) -> Self {
        let hash = Sha256::new().chain_update(expiry.to_be_bytes());
        let hash: [u8; 32] = hash.chain_update(data).finalize().into();
        let [half, _] = hash.as_chunks().0 else {
            // This cannot happen: 32 bytes are two chunks of 16.
            return Version([0; 16]);
        };
        Version(*half)
    }

    /// Returns the bytes of a version.
    pub(crate) fn to_bytes(self) -> [u8; 16] {
        self.0
    }
}

impl From<[u8; 16]> for Version {
    fn from(bytes: [u8; 16]) -> Self {
        Version(bytes)
    }
}

impl FromStr for Version {
    type Err = InvalidVersion;

    fn from_str(text: &str) -> Result<Self, InvalidVersion> {
        if text.len() != 32 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(InvalidVersion);
        }

        let number = u128::from_str_radix(text, 16).map_err(|_| InvalidVersion)?;
        Ok(Version(number.to_be_bytes()))
    }
}

/// The text is no [`Version`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a version has 32 hexadecimal digits")]
pub struct InvalidVersion;

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}
