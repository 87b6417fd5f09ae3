//! The entries of SST files that prevent an open.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::Db;
use crate::error::Result;
use crate::rocks::segments::span_of;

/// The most groups that are named for one SST file.
const GROUPS_MAX: usize = 8;

impl Db {
    /// Names the groups and indexes in the SST files that RocksDB cannot read.
    pub(in crate::rocks) fn describe_lost_ssts(&self) -> Result<String> {
        let mut text = String::new();
        for table in self.families.live_ssts()? {
            let (Some(segments), Some(span), Some(key)) =
                (&self.records.segments, span_of(&table), &table.start_key)
            else {
                continue;
            };
            if self
                .families
                .rocks
                .get_cf(&self.families.handle(&table.column_family_name)?, key)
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
}
