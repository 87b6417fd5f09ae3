//! The body of the fuzz target for the decoder of exports of rows.

use std::io::Cursor;

use super::rows::{self, Decoder, Encoder};
use crate::error::Result;

/// The families that an input may name.
const FAMILIES: [&str; 2] = ["a", "b"];

/// The name of a family, and its keys with their values.
type Family = (String, Vec<(Vec<u8>, Vec<u8>)>);

/// Checks that the decoder never panics, that its check agrees with its read, and that the rows
/// which it accepts survive another export. Returns whether the input is valid.
///
/// # Panics
/// If one of these properties is violated.
pub fn fuzz_export(input: &[u8]) -> bool {
    let known = FAMILIES.map(String::from);
    let is_valid = rows::verify(&mut &*input, &known).is_ok();
    let sizes = rows::read_sizes(&mut Cursor::new(input));

    let mut families = Vec::new();
    assert_eq!(decode(input, &known, &mut families).is_ok(), is_valid);
    if is_valid {
        let row_count: usize = families.iter().map(|(_, rows)| rows.len()).sum();
        let stated = sizes.ok().map(|sizes| (sizes.export_bytes, sizes.rows));
        assert_eq!(stated, Some((input.len() as u64, row_count as u64)));
    }

    // A mutation rarely keeps the sums at the end valid, so the rows before an error count too.
    let mut again = Vec::new();
    let result = encode(&families).and_then(|export| decode(&export, &known, &mut again));
    assert!(result.is_ok(), "{result:?}");
    assert_eq!(again, families);
    is_valid
}

/// Adds the rows to `families`, up to the first error.
fn decode(mut input: &[u8], known: &[String], families: &mut Vec<Family>) -> Result<()> {
    let (mut decoder, names) = Decoder::begin(&mut input, known)?;
    for name in names {
        let (_, rows) = families.push_mut((name.to_owned(), Vec::new()));
        while decoder.read_rows(|key, value| rows.push((key.to_vec(), value.to_vec())))? {}
    }
    decoder.finish()
}

fn encode(families: &[Family]) -> Result<Vec<u8>> {
    let names = Vec::from_iter(families.iter().map(|(name, _)| name.as_str()));
    let mut export = Vec::new();

    let mut encoder = Encoder::begin(&mut export, &names)?;
    for (_, rows) in families {
        for (key, value) in rows {
            encoder.add_row(key, value)?;
        }
        encoder.end_family()?;
    }
    encoder.finish()?;
    Ok(export)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_valid_unless_their_last_byte_is_missing() {
        let seeds = concat!(env!("CARGO_MANIFEST_DIR"), "/fuzz/seeds/export");
        for seed in std::fs::read_dir(seeds).unwrap().flatten() {
            let bytes = std::fs::read(seed.path()).unwrap();
            assert!(fuzz_export(&bytes), "{seed:?}");
            assert!(!fuzz_export(&bytes[..bytes.len() - 1]), "{seed:?}");
        }
    }
}
