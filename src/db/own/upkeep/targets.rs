//! The targets among the SST files of entries.

use super::drops::drop_sst;
use super::entry_sst::EntrySst;
use super::entry_sst::entry_ssts;
use super::moves::move_entries;
use crate::config::GROUP_ZERO_COLUMN_FAMILY;
use crate::db::own::Own;
use crate::db::own::segments::map::Span;
use crate::db::reclaim::plan::{Candidate, Method, Usage};
use crate::db::reclaim::rewrite::{Rewrite, Rewriter};
use crate::db::reclaim::stop::cancellable;
use crate::db::reclaim::target::Target;
use crate::error::Result;
/// The way in which the dead bytes of an SST file return.
enum Remedy {
    Drop,
    Move,
    /// They count towards the rewrite of group 0.
    RewriteGroupZero,
    /// RocksDB first has to move the file out of level 0, from which it cannot drop a file.
    Wait,
}

/// Chooses the remedy for a file. Unless RocksDB's compactions `are_deferred`, a new file soon
/// leaves level 0.
fn remedy_for(sst: &EntrySst, are_deferred: bool) -> Remedy {
    let has_left_level_zero = sst.file.level > 0;
    let is_live = sst.usage.live > 0;

    match sst.span {
        _ if has_left_level_zero && !is_live => Remedy::Drop,
        Span::Segments(_) if has_left_level_zero => Remedy::Move,
        Span::GroupZero(_) if is_live || are_deferred => Remedy::RewriteGroupZero,
        _ => Remedy::Wait,
    }
}

/// The SST files of entries, by their remedies.
struct Survey<'a> {
    /// A target for each file that can be dropped or moved.
    files: Vec<Target<'a>>,
    /// The usage of the other files of group 0.
    group_zero: Usage,
}

impl<'a> Survey<'a> {
    fn of(db: &'a Own) -> Result<Self> {
        let are_deferred = db.subsystems.health.defers_compactions();
        let mut files = Vec::new();
        let mut group_zero = Usage::default();

        for sst in entry_ssts(db)? {
            match remedy_for(&sst, are_deferred) {
                Remedy::Drop => files.push(file_target(db, sst, Method::Drop, drop_sst)),
                Remedy::Move => files.push(file_target(db, sst, Method::Move, move_entries)),
                Remedy::RewriteGroupZero => group_zero.dead += sst.usage.dead,
                Remedy::Wait => {}
            }
        }

        if group_zero.dead > 0 {
            // Count the whole log, because the rewrite also copies the entries of the memtable.
            let group = 0;
            group_zero.live = db.subsystems.layout.entry_bytes(group, 0..u64::MAX)?;
        }
        Ok(Survey { files, group_zero })
    }
}

/// Returns a target for each SST file that can be dropped or moved, and the rewrite of group 0.
pub(crate) fn entry_targets(db: &Own) -> Result<Vec<Target<'_>>> {
    let survey = Survey::of(db)?;
    let usage = survey.group_zero;
    let method = Method::RewriteGroupZero;

    let mut targets = survey.files;
    targets.push(Target {
        candidate: Candidate { usage, method },
        name: None,
        step: Box::new(move || rewrite_group_zero(db, usage)),
    });
    Ok(targets)
}

fn file_target(
    db: &Own,
    sst: EntrySst,
    method: Method,
    step: fn(&Own, &EntrySst) -> Result<bool>,
) -> Target<'_> {
    let usage = sst.usage;
    Target {
        candidate: Candidate { usage, method },
        name: Some(sst.file.name.clone()),
        step: Box::new(move || step(db, &sst)),
    }
}

/// Rewrites the log of group 0, and returns whether that has freed over half of its dead bytes.
fn rewrite_group_zero(db: &Own, usage: Usage) -> Result<bool> {
    let rewrite = Rewrite::of_family(GROUP_ZERO_COLUMN_FAMILY, usage.live);
    cancellable(&db.subsystems, || db.rewrite(&rewrite))?;
    Ok(Survey::of(db)?.group_zero.dead < usage.dead / 2)
}
