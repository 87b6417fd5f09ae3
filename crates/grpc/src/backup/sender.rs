//! The node's side of a backup.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raft_rocks_node::Backup;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::error::{Error, Result};
use crate::generated::admin::backup_part::Kind;
use crate::generated::admin::{BackupPart, Empty};
use crate::outgoing_backup::OutgoingBackup;
use crate::shared::Shared;

const CHUNK_BYTES: u64 = 64 << 10;
/// The parts that wait for the network.
const QUEUE_LEN: usize = 8;
/// The interval of the parts that show a receiver that the node is still preparing.
const PREPARING_INTERVAL: Duration = Duration::from_millis(250);
/// The time after which the node gives up a receiver that takes no data, and frees the disk space.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) type Parts = ReceiverStream<Result<BackupPart, Status>>;

/// Writes a backup in the background, and returns its parts. It ends early if the result
/// is dropped or the node stops.
pub(crate) fn send(shared: &Arc<Shared>, backup: Backup, outgoing: OutgoingBackup) -> Parts {
    let (queue, parts) = mpsc::channel(QUEUE_LEN);
    let sender = Sender {
        shared: Arc::clone(shared),
        queue,
    };

    shared
        .tasks
        .runtime
        .spawn_blocking(move || sender.run(backup, outgoing));
    ReceiverStream::new(parts)
}

struct Sender {
    shared: Arc<Shared>,
    queue: mpsc::Sender<Result<BackupPart, Status>>,
}

impl Sender {
    /// Blocks until the backup is sent and deleted.
    fn run(self, backup: Backup, outgoing: OutgoingBackup) {
        let dir = outgoing.backup_dir();
        let result = self
            .prepare(backup, &dir)
            .and_then(|()| self.send_files(&dir));

        // A receiver that sees the end finds no files on the node.
        drop(outgoing);

        if let Err(error) = result.and_then(|()| self.send_part(Kind::End(Empty {}))) {
            log::warn!("a backup has failed: {error}");
            let _ = self.enqueue(Err(error.into()));
        }
    }

    /// Writes the backup to `dir`, and meanwhile keeps the receiver from timing out.
    fn prepare(&self, backup: Backup, dir: &Path) -> Result<()> {
        let queue = self.queue.clone();
        let signs_of_life = self.shared.tasks.runtime.spawn(async move {
            loop {
                sleep(PREPARING_INTERVAL).await;
                let _ = queue.try_send(Ok(BackupPart::default()));
            }
        });

        let runtime = &self.shared.tasks.runtime;
        let result = runtime
            .block_on(self.shared.wait_for_backup(&backup))
            .and_then(|()| Ok(backup.write(dir)?));
        signs_of_life.abort();
        result
    }

    fn send_files(&self, dir: &Path) -> Result<()> {
        let mut files = Vec::new();
        list_files(dir, "", &mut files).map_err(|error| cannot_read(dir, &error))?;

        let total_bytes = files.iter().map(|file| file.len).sum();
        self.send_part(Kind::TotalBytes(total_bytes))?;

        for file in files {
            let path = dir.join(&file.name);
            self.send_part(Kind::File(file.name))?;
            self.send_data(&path)?;
        }
        Ok(())
    }

    fn send_data(&self, path: &Path) -> Result<()> {
        let file = File::open(path).map_err(|error| cannot_read(path, &error))?;
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES as usize);
            let result = (&file).take(CHUNK_BYTES).read_to_end(&mut chunk);
            if result.map_err(|error| cannot_read(path, &error))? == 0 {
                return Ok(());
            }
            self.send_part(Kind::Data(chunk.into()))?;
        }
    }

    fn send_part(&self, kind: Kind) -> Result<()> {
        if self.shared.tasks.stopping.is_cancelled() {
            return Err(self.shared.mailbox.stopped_error());
        }
        self.enqueue(Ok(BackupPart { kind: Some(kind) }))
    }

    /// Blocks while the queue is full.
    fn enqueue(&self, part: Result<BackupPart, Status>) -> Result<()> {
        let shared = &self.shared;
        shared.tasks.runtime.block_on(async {
            tokio::select! {
                biased;
                result = self.queue.send(part) => {
                    result.map_err(|_| Error::unavailable("its receiver has left"))
                }
                () = shared.tasks.stopping.cancelled() => Err(shared.mailbox.stopped_error()),
                // The timer is created only when it is needed, because a runtime that is shutting
                // down refuses it.
                () = async { sleep(STALL_TIMEOUT).await } => Err(Error::unavailable(format!(
                    "its receiver has taken no data for {STALL_TIMEOUT:?}"
                ))),
            }
        })
    }
}

struct ListedFile {
    /// The path within the backup.
    name: String,
    len: u64,
}

/// Adds the files below `dir` to `files`, with `prefix` before their names.
fn list_files(dir: &Path, prefix: &str, files: &mut Vec<ListedFile>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
        let metadata = entry.metadata()?;

        if metadata.is_dir() {
            list_files(&entry.path(), &format!("{name}/"), files)?;
        } else {
            let len = metadata.len();
            files.push(ListedFile { name, len });
        }
    }
    Ok(())
}

fn cannot_read(path: &Path, error: &io::Error) -> Error {
    Error::failed(format!("cannot read {}: {error}", path.display()))
}
