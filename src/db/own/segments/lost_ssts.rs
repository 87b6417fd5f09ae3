//! Describes which entries were in missing or unreadable SST files, for the error of an open.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::{Segments, span_of};
use crate::error::Result;

/// The most groups that are named for one SST file.
const GROUPS_MAX: usize = 8;

impl Segments {
    /// Returns a text that names the groups and indexes of the live entries in unreadable SST
    /// files. The part for each file begins with `; `, so that the caller can append the text to an
    /// error.
    pub(crate) fn describe_lost_ssts(&self) -> Result<String> {
        let mut text = String::new();
        for sst in self.families.live_ssts()? {
            // Skip the files that contain no entries.
            let Some(span) = span_of(&sst) else {
                continue;
            };
            let Some(first_key) = &sst.start_key else {
                continue;
            };

            // A file counts as lost if the read of its first key fails.
            let family = self.families.handle(&sst.column_family_name)?;
            if self.families.rocks.get_cf(&family, first_key).is_ok() {
                continue;
            }

            // Join the ascending extents of each group into one range.
            let mut lost_indexes = BTreeMap::new();
            for (group, extent) in self.map.lock().live_in(&span) {
                let indexes = lost_indexes
                    .entry(group)
                    .or_insert(extent.first..extent.end);
                indexes.end = extent.end;
            }

            let groups = if lost_indexes.len() == 1 {
                "group"
            } else {
                "groups"
            };
            let _ = write!(
                text,
                "; {} had live entries of {} {groups}",
                sst.name.trim_start_matches('/'),
                lost_indexes.len()
            );
            for (group, indexes) in lost_indexes.iter().take(GROUPS_MAX) {
                let _ = write!(text, ", {indexes:?} of group {group}");
            }
        }
        Ok(text)
    }
}
