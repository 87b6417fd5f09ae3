//! Encodes changes of the application's column families.

use rocksdb::WriteBatch;

use super::{Records, check_len};
use crate::error::{Error, Reason, Result};
use crate::format::write_batch::{self, BatchEncoder};

/// A change of the application's data; without a value, the key is deleted.
pub(crate) struct ApplicationPut {
    pub family: String,
    pub key: Vec<u8>,
    pub value: Option<Vec<u8>>,
}

impl ApplicationPut {
    /// Returns the most bytes that the change takes in a batch, where it also has a tag of 1 byte
    /// and three varints of up to 5: the id of the family and the lengths of key and value.
    pub(crate) fn len_max(&self) -> usize {
        16 + self.key.len() + self.value.as_ref().map_or(0, Vec::len)
    }
}

impl Records {
    /// Adds changes of the application's data to `changes`.
    pub(crate) fn put_application(
        &self,
        changes: &mut BatchEncoder,
        puts: &[ApplicationPut],
    ) -> Result<()> {
        if puts.is_empty() {
            return Ok(());
        }

        let bytes: usize = puts.iter().map(ApplicationPut::len_max).sum();
        let mut batch = WriteBatch::with_capacity_bytes(write_batch::HEADER_LEN + bytes);
        for ApplicationPut { family, key, value } in puts {
            if self.families.is_reserved(family) {
                let family = family.clone();
                return Err(Error(Reason::ColumnFamily { family }));
            }
            let handle = self.application_family(family)?;
            check_len(
                "key or value",
                key.len().max(value.as_ref().map_or(0, Vec::len)),
            )?;

            match value {
                Some(value) => batch.put_cf(&handle, key, value),
                None => batch.delete_cf(&handle, key),
            }
        }

        changes.append(batch.data());
        Ok(())
    }
}
