//! Poisons a store whose files have disappeared, because their syncs would still succeed.

use super::Wal;
use crate::error::Result;
use crate::files::presence::Presence;

/// Poisons the store if its WAL or one of the watched `files` is no longer at its path.
///
/// # Errors
/// The store is poisoned, also after any other failure.
pub(crate) fn check(wal: &Wal, files: &Presence) -> Result<()> {
    wal.check_poison()?;

    let lost = files.lost().map(|path| path.display().to_string());
    let Some(lost) = lost.or_else(|| wal.keeper.detect_lost_wal()) else {
        return Ok(());
    };

    let cause = format!(
        "{lost} was deleted, moved or replaced while the store was open, and unless the same files \
             return, the node needs a new id"
    );
    log::error!("the store refuses all further writes: {cause}");
    wal.poison_with(cause.as_str().into());
    Err(wal.poisoned())
}
