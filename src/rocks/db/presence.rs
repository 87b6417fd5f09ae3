//! Poisons a store whose files have left their paths.

use super::Db;
use crate::error::Result;
use crate::rocks::check::min_log_number;
use crate::rocks::live_logs;

impl Db {
    /// Poisons the store if its files are no longer at their paths.
    ///
    /// # Errors
    /// [`Error::Poisoned`](crate::Error::Poisoned), also after any other failure.
    pub(crate) fn check_presence(&self) -> Result<()> {
        self.poison.check()?;
        let lost = self.presence.lost().map(|path| path.display().to_string());
        let Some(lost) = lost.or_else(|| self.lost_logs()) else {
            return Ok(());
        };
        let cause = format!(
            "{lost} was deleted, moved or replaced while the store was open, and unless the same files \
             return, the node needs a new id"
        );
        let cause: std::sync::Arc<str> = cause.into();
        log::error!("the store refuses all further writes: {cause}");
        self.poison_with(cause);
        Err(self.poisoned())
    }

    /// Describes the WAL if all its live files are missing, as after a cleanup of `*.log`, or if a copy has
    /// replaced the newest since the last call.
    pub(super) fn lost_logs(&self) -> Option<String> {
        let dir = self.logs_dir.as_ref()?;
        let first = min_log_number(&self.rocks).ok()?;
        let newest = live_logs::list(dir).ok()?.pop();
        if let Some((_, wal)) = newest
            .as_ref()
            .filter(|(_, wal)| self.presence.is_replaced(wal))
        {
            return Some(wal.display().to_string());
        }
        let newest = newest.map(|(number, _)| number);
        // RocksDB deletes or recycles a file only after it has raised this number.
        let is_lost = newest < Some(first) && min_log_number(&self.rocks).ok()? == first;
        is_lost.then(|| format!("the write-ahead log in {}", dir.display()))
    }
}
