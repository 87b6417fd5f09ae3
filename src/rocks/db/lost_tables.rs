//! The entries of tables that prevent an open.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use super::Db;
use super::segments::span_of;
use crate::config::StoreOptions;
use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::rocks::check::list_families;
use crate::rocks::live_logs;
use crate::rocks::options::{database_options, open_read_only};

/// The most groups that are named for one table.
const GROUPS_MAX: usize = 8;

/// Adds groups and indexes to the error of an open, if RocksDB cannot open some tables of entries.
pub(super) fn explain(path: &Path, logs: &Path, mut error: Error) -> Error {
    if let Error(Reason::Corruption {
        kind: CorruptionKind::Database,
        found,
        ..
    }) = &mut error
    {
        *found += &describe(path, logs).unwrap_or_default();
    }
    error
}

fn describe(path: &Path, logs: &Path) -> Result<String> {
    // Both refuse files on which RocksDB would not return.
    let (families, _) = (list_families(path)?, live_logs::scan(logs, 0)?);
    let options = StoreOptions::default();
    let mut lenient = database_options(&options, logs);
    lenient.create_if_missing(false);
    lenient.set_paranoid_checks(false);
    let db = Db::read_only(open_read_only(path, &lenient, &options, &families)?)?;
    let mut text = String::new();
    for table in db.families.tables()? {
        let (Some(segments), Some(span), Some(key)) =
            (&db.tables.segments, span_of(&table), &table.start_key)
        else {
            continue;
        };
        if db
            .families
            .rocks
            .get_cf(&db.families.handle(&table.column_family_name)?, key)
            .is_ok()
        {
            continue;
        }
        let mut logs = BTreeMap::new();
        for (group, extent) in segments.map.lock().live_in(&span) {
            logs.entry(group).or_insert(extent.first..extent.end).end = extent.end;
        }
        let groups = if logs.len() == 1 { "group" } else { "groups" };
        let _ = write!(
            text,
            "; {} had live entries of {} {groups}",
            table.name.trim_start_matches('/'),
            logs.len()
        );
        for (group, indexes) in logs.iter().take(GROUPS_MAX) {
            let _ = write!(text, ", {indexes:?} of group {group}");
        }
    }
    Ok(text)
}
