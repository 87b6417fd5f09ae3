//! Encoding of the state in memory as a snapshot.
//!
//! ```text
//! "rrkv" | format: u8 = 1 | time: u64 | count: u64 | count x row
//! row    key length: u32 | value length: u32 | expiry: u64, 0 for never | key | value
//! ```
//! Numbers are big-endian; keys ascend.

use std::io::{self, Read, Write};
use std::ops::ControlFlow;

use super::entry::VALUE_BYTES_MAX;
use super::rows::{
    META, Meta, NO_EXPIRY, RowChanges, Rows, Value, due_row, key_of_value_row, value_row,
    value_rows,
};

const MAGIC: [u8; 5] = *b"rrkv\x01";

/// Length limit of a key. No command is this large, so no valid key exceeds it.
const KEY_BYTES_MAX: usize = 4 << 20;

/// Encodes the state as a snapshot.
pub(crate) fn write(meta: Meta, rows: &dyn Rows, out: &mut dyn Write) -> io::Result<()> {
    out.write_all(&MAGIC)?;
    out.write_all(&meta.time.to_be_bytes())?;
    out.write_all(&meta.count.to_be_bytes())?;

    let (low, high) = value_rows(meta.generation);
    let mut written = 0;
    rows.scan(&low, &high, &mut |row, value| {
        let key = key_of_value_row(row)?;
        let value = Value::from_row(value.to_vec())?;
        out.write_all(&encode_length(key)?)?;
        out.write_all(&encode_length(&value.data)?)?;
        out.write_all(&value.expiry.to_be_bytes())?;
        out.write_all(key)?;
        out.write_all(&value.data)?;
        written += 1;
        Ok(ControlFlow::Continue(()))
    })?;

    if written != meta.count {
        let problem = format!("{written} values, expected {}", meta.count);
        return Err(invalid(&problem));
    }
    Ok(())
}

fn encode_length(bytes: &[u8]) -> io::Result<[u8; 4]> {
    let length = u32::try_from(bytes.len()).map_err(|_| invalid("value too long"))?;
    Ok(length.to_be_bytes())
}

/// Decodes a snapshot into rows.
pub(crate) fn read(mut source: &mut dyn Read) -> io::Result<RowChanges> {
    let magic: [u8; MAGIC.len()] = read_array(&mut source)?;
    if magic != MAGIC {
        return Err(invalid("unknown format; give all nodes the same --backend"));
    }
    let meta = Meta {
        time: u64::from_be_bytes(read_array(&mut source)?),
        generation: 0,
        count: u64::from_be_bytes(read_array(&mut source)?),
    };

    let mut rows = RowChanges::from([(META.to_vec(), Some(meta.to_row()))]);
    let mut previous_key: Option<Vec<u8>> = None;
    for _ in 0..meta.count {
        let (key, value) = read_row(&mut source)?;
        if previous_key
            .as_ref()
            .is_some_and(|previous| *previous >= key)
        {
            return Err(invalid("keys out of order"));
        }

        let row = Value::to_row(value.expiry, &value.data);
        rows.insert(value_row(meta.generation, &key), Some(row));
        if value.expiry != NO_EXPIRY {
            rows.insert(
                due_row(meta.generation, value.expiry, &key),
                Some(Vec::new()),
            );
        }
        previous_key = Some(key);
    }

    if source.read(&mut [0])? != 0 {
        return Err(invalid("data after its end"));
    }
    Ok(rows)
}

fn read_row(source: &mut impl Read) -> io::Result<(Vec<u8>, Value)> {
    let key_bytes = read_length(source, KEY_BYTES_MAX)?;
    let value_bytes = read_length(source, VALUE_BYTES_MAX)?;
    let expiry = u64::from_be_bytes(read_array(source)?);
    let key = read_bytes(source, key_bytes)?;
    let data = read_bytes(source, value_bytes)?;
    Ok((key, Value { expiry, data }))
}

fn read_length(source: &mut impl Read, max: usize) -> io::Result<usize> {
    let length = u32::from_be_bytes(read_array(source)?) as usize;
    if length > max {
        return Err(invalid("length above the limit"));
    }
    Ok(length)
}

fn read_bytes(source: &mut impl Read, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    source.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn read_array<const N: usize>(source: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    source.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn invalid(problem: &str) -> io::Error {
    let problem = format!("invalid snapshot of the key-value state: {problem}");
    io::Error::new(io::ErrorKind::InvalidData, problem)
}
