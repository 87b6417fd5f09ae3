//! Finds the file in which RocksDB has last recorded its options.

use std::path::{Path, PathBuf};

use crate::error::Result;
use crate::files::listing::list_if_present;

/// Returns the `OPTIONS` file with the highest number.
pub(crate) fn newest_options(path: &Path) -> Result<Option<PathBuf>> {
    let number = |file: &PathBuf| -> Option<u64> {
        let name = file.file_name()?.to_str()?;
        name.strip_prefix("OPTIONS-")?.parse().ok()
    };

    let files = list_if_present(path)?.into_iter();
    let numbered = files.filter_map(|file| Some((number(&file)?, file)));
    Ok(numbered.max().map(|(_, file)| file))
}
