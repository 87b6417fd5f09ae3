//! The application's rows, and the metadata of a group.

use std::io::Cursor;
use std::ops::Range;
use std::time::Duration;

use anyhow::Result;
use raft_rocks::{RaftMachineStorage, Row};

use crate::case::{Case, case};
use crate::clock::{mean, once, refusal, repeated};
use crate::run::{ROWS, Run, VALUE_LEN, key, noise, put_rows};

pub const CASES: &[Case] = &[
    case("put N rows", 1000, |run| {
        let group = run.rows(0)?;
        once(|| put_rows(&group, 0..run.n))
    }),
    case("get one of N rows", 5000, |run| {
        let group = run.rows(run.n)?;
        let rows = group.store().database();
        repeated(|| Ok(rows.get(ROWS, any_key(run))?))
    }),
    case("scan N rows", 5000, |run| {
        let group = run.rows(run.n)?;
        let rows = group.store().database();
        repeated(|| read_all(rows.scan(ROWS, ..)?))
    }),
    case("scan_reverse N rows", 5000, |run| {
        let group = run.rows(run.n)?;
        let rows = group.store().database();
        repeated(|| read_all(rows.scan_reverse(ROWS, ..)?))
    }),
    case("scan 10 of N rows, pinned", 5000, |run| {
        let group = run.rows(run.n)?;
        repeated(|| {
            let pinned = group.pinned_reader()?;
            read_all(pinned.scan(ROWS, any_key(run)..)?.take(10))
        })
    }),
    case("scan the first row after N deleted ones", 1000, |run| {
        let group = run.rows(run.n + 1)?;
        for number in 0..run.n {
            group.batch().delete(ROWS, key(number)).write()?;
        }
        let rows = group.store().database();
        repeated(|| read_all(rows.scan(ROWS, ..)?.take(1)))
    }),
    case("delete_range of N rows", 5000, |run| {
        let group = run.rows(run.n)?;
        once(|| Ok(group.batch().delete_range(ROWS, ..key(run.n)).write()?))
    }),
    case("delete_range and get, after N such ranges", 1000, |run| {
        let group = run.rows(0)?;
        let delete = |number| {
            let range = key(2 * number)..key(2 * number + 1);
            group.batch().delete_range(ROWS, range).write()
        };
        (0..run.n).try_for_each(delete)?;
        mean(10, |number| {
            delete(run.n + number)?;
            Ok(group.store().database().get(ROWS, key(0))?)
        })
    }),
    case("N disjoint ranges in one write, and close", 1000, |run| {
        delete_ranges_and_close(run, |number| 2 * number)
    }),
    case(
        "N overlapping ranges in one write, and close",
        1000,
        |run| delete_ranges_and_close(run, |_| 0),
    ),
    case("N overlapping ranges in N writes, and close", 1000, |run| {
        let group = run.rows(run.n)?;
        once(|| {
            for number in 1..=run.n {
                group.batch().delete_range(ROWS, ..key(number)).write()?;
            }
            Ok(group.close()?)
        })
    }),
    case("refuse a key of 16 MiB and N KiB", 16_384, |run| {
        let group = run.rows(0)?;
        let key = vec![0; (16 << 20) + ((run.n as usize) << 10)];
        let batch = group.batch().put(ROWS, key, []);
        refusal(|| batch.write())
    }),
    case("compact_family of N rows", 5000, |run| {
        let group = run.rows(run.n)?;
        put_rows(&group, 0..run.n)?;
        once(|| Ok(group.store().compact_family(ROWS)?))
    }),
    case("export N rows", 5000, |run| {
        let group = run.rows(run.n)?;
        once(|| export(&group))
    }),
    case("check_import of N rows", 5000, |run| {
        let group = run.rows(run.n)?;
        let export = export(&group)?;
        let families = group.claim_families(&[ROWS])?;
        once(|| Ok(families.check_import(Cursor::new(&export))?))
    }),
    case("import N rows over as many", 5000, |run| {
        let group = run.rows(run.n)?;
        let export = export(&group)?;
        let families = group.claim_families(&[ROWS])?;
        once(|| Ok(families.import(export.as_slice())?))
    }),
    case("refuse an export whose block claims N MiB", 200, |run| {
        let group = run.rows(1)?;
        let mut export = export(&group)?;
        export.splice(FIRST_BLOCK_LEN, (run.n << 20).to_be_bytes());
        let families = group.claim_families(&[ROWS])?;
        refusal(|| families.import(export.as_slice()))
    }),
    case("put_metadata after N records", 1000, |run| {
        let group = group_with_metadata(run)?;
        repeated(|| Ok(group.batch().put_metadata("name", "value").write()?))
    }),
    case("metadata: one of N records", 1000, |run| {
        let group = group_with_metadata(run)?;
        repeated(|| Ok(group.metadata(any_key(run))?))
    }),
    case("metadata_with_prefix of N records", 1000, |run| {
        let group = group_with_metadata(run)?;
        repeated(|| Ok(group.metadata_with_prefix([])?))
    }),
];

/// The place of the length of the first block in an export.
const FIRST_BLOCK_LEN: Range<usize> = 9..17;

fn any_key(run: &Run) -> Vec<u8> {
    key(fastrand::u64(..run.n))
}

fn read_all(mut rows: impl Iterator<Item = raft_rocks::Result<Row>>) -> Result<()> {
    Ok(rows.try_for_each(|row| row.map(drop))?)
}

fn export(group: &RaftMachineStorage) -> Result<Vec<u8>> {
    let mut export = Vec::new();
    group.store().pinned_reader().export(&[ROWS], &mut export)?;
    Ok(export)
}

/// Times a write of N ranges with ascending ends, and the flush at the close.
fn delete_ranges_and_close(run: &Run, start_of: fn(u64) -> u64) -> Result<Duration> {
    let group = run.rows(0)?;
    once(|| {
        let mut batch = group.batch();
        for number in 0..run.n {
            batch = batch.delete_range(ROWS, key(start_of(number))..key(2 * number + 1));
        }
        batch.write()?;
        Ok(group.close()?)
    })
}

fn group_with_metadata(run: &Run) -> Result<RaftMachineStorage> {
    let group = run.log(0)?;
    let mut batch = group.batch();
    for number in 0..run.n {
        batch = batch.put_metadata(key(number), noise(VALUE_LEN));
    }
    batch.write()?;
    Ok(group)
}
