//! The SST files of entries, with their live bytes.

use std::fmt;

use rocksdb::LiveFile;

use crate::db::own::Own;
use crate::db::own::segments::map::Span;
use crate::db::own::segments::span_of;
use crate::db::reclaim::plan::Usage;
use crate::error::Result;

/// An SST file of entries.
pub(crate) struct EntrySst {
    pub file: LiveFile,
    pub span: Span,
    pub usage: Usage,
}

impl fmt::Display for EntrySst {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.file.name.trim_start_matches('/');
        let contents = match &self.span {
            Span::Segments(segments) if segments.start() == segments.end() => {
                format!("segment {}", segments.start())
            }
            Span::Segments(segments) => {
                format!("segments {} to {}", segments.start(), segments.end())
            }
            Span::GroupZero(indexes) => format!(
                "entries {} to {} of group 0",
                indexes.start,
                indexes.end - 1
            ),
        };
        write!(
            f,
            "the SST file {name} ({contents}, {} bytes)",
            self.file.size
        )
    }
}

/// Returns the SST files of the segments with their live bytes, at their
/// [plain sizes](crate::db::rocks::plain_sizes).
///
/// If the store compresses no blocks, the files have their real sizes instead. A copy would keep
/// the plain size of the live entries, and could take more space than a compressed file frees.
pub(crate) fn entry_ssts(db: &Own) -> Result<Vec<EntrySst>> {
    let subsystems = &db.subsystems;
    let measure = |file: LiveFile| {
        let span = span_of(&file)?;
        let usage = Usage::of(file.size as u64, db.segments.map.lock().live_bytes(&span));
        Some(EntrySst { file, span, usage })
    };
    let mut files = subsystems.space.sst_files()?;
    if !db.compresses_blocks {
        files = subsystems.families.live_ssts()?;
    }
    Ok(files.into_iter().filter_map(measure).collect())
}
