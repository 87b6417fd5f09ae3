//! The operator's side of a backup.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Component, Path, PathBuf};

use raft_rocks::RaftStore;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::error::{Error, ErrorKind, Result};
use crate::generated::admin::backup_part::Kind;

/// The parts that wait for the disk.
const QUEUE_LEN: usize = 8;

/// The progress of [`AdminClient::backup`](crate::AdminClient::backup).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupProgress {
    /// The bytes that have arrived.
    pub received_bytes: u64,
    /// The size of the backup, or `None` while the node is still preparing it.
    pub total_bytes: Option<u64>,
}

impl BackupProgress {
    pub(crate) fn count(&mut self, part: &Kind) {
        match part {
            Kind::TotalBytes(bytes) => self.total_bytes = Some(*bytes),
            Kind::Data(data) => self.received_bytes += data.len() as u64,
            Kind::File(_) | Kind::End(_) => {}
        }
    }
}

/// Writes the parts of a backup on a blocking thread.
///
/// Invariant: the destination is created only after the part `End`, and after the verification.
/// Otherwise the thread deletes its files, also if this value is dropped.
pub(crate) struct Receiver {
    queue: mpsc::Sender<Kind>,
    thread: JoinHandle<Result<()>>,
}

impl Receiver {
    pub(crate) fn start(dir: PathBuf) -> Receiver {
        let (queue, parts) = mpsc::channel(QUEUE_LEN);
        let thread = tokio::task::spawn_blocking(|| {
            RaftStore::receive_backup(dir, |partial| write_files(partial, parts))
        });
        Receiver { queue, thread }
    }

    /// Queues a part. After a failure of the thread, [`finish`](Self::finish) has the error.
    pub(crate) async fn push(&self, part: Kind) {
        let _ = self.queue.send(part).await;
    }

    /// Waits until the thread takes no more parts.
    pub(crate) async fn closed(&self) {
        self.queue.closed().await;
    }

    /// Waits until the backup is complete, or its files are deleted.
    pub(crate) async fn finish(self) -> Result<()> {
        drop(self.queue);
        match self.thread.await {
            Ok(result) => result,
            Err(panic) => Err(Error::failed(panic.to_string())),
        }
    }
}

/// Writes the files below `dir`. Succeeds only at the part `End`.
fn write_files(dir: &Path, mut parts: mpsc::Receiver<Kind>) -> Result<()> {
    let cannot_write = |error: io::Error| {
        let kind = if raft_rocks::is_out_of_space(&error) {
            ErrorKind::StorageFull
        } else {
            ErrorKind::Failed
        };
        Error::new(kind, format!("cannot write to {}: {error}", dir.display()))
    };

    let mut file = None;
    while let Some(part) = parts.blocking_recv() {
        match part {
            Kind::TotalBytes(_) => {}
            Kind::File(name) => {
                let path = path_below(dir, &name)?;
                file = Some(create_file(&path).map_err(cannot_write)?);
            }
            Kind::Data(data) => match &mut file {
                Some(file) => file.write_all(&data).map_err(cannot_write)?,
                None => return Err(Error::failed("the backup has data before its first file")),
            },
            Kind::End(_) => return Ok(()),
        }
    }
    Err(Error::unavailable("the backup has ended early; try again"))
}

/// Returns the path for a name from the network, unless it leads out of `dir`.
fn path_below(dir: &Path, name: &str) -> Result<PathBuf> {
    let mut components = Path::new(name).components();
    if name.is_empty() || !components.all(|part| matches!(part, Component::Normal(_))) {
        return Err(Error::failed(format!(
            "the backup has the invalid file name {name:?}"
        )));
    }
    Ok(dir.join(name))
}

fn create_file(path: &Path) -> io::Result<File> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    File::create(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generated::admin::Empty;

    #[test]
    fn name_of_a_file_has_to_stay_within_the_backup() {
        let dir = Path::new("backup");
        assert_eq!(path_below(dir, "db/1.sst").unwrap(), dir.join("db/1.sst"));

        for name in ["", "/a", "../a", "db/../../a"] {
            path_below(dir, name).unwrap_err();
        }
    }

    #[tokio::test]
    async fn files_that_are_no_backup_leave_nothing() {
        let root = tempfile::tempdir().unwrap();
        let file = || Kind::File("db/CURRENT".into());
        let data = || Kind::Data("x".into());

        for parts in [
            vec![data()],
            vec![file(), data()],
            vec![file(), data(), Kind::End(Empty {})],
            vec![Kind::End(Empty {})],
        ] {
            let receiver = Receiver::start(root.path().join("backup"));
            for part in parts {
                receiver.push(part).await;
            }

            receiver.finish().await.unwrap_err();
            assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
        }
    }
}
