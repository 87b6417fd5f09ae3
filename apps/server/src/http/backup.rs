//! Backups as tar streams.
//!
//! The store is copied to a directory next to it, mostly with hard links. That copy is sent, then
//! removed.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::body::Body;
use axum::http::StatusCode;
use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use raft_rocks::RaftStore;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;

use super::error::ApiError;

/// Size of a chunk.
const CHUNK_BYTES: usize = 64 << 10;
/// Chunks that are buffered for the client.
const BUFFERED_CHUNKS_MAX: usize = 8;
/// Name of the directory in the archive, and the start of the archive's file name.
pub const ARCHIVE_NAME: &str = "raft-rocks-backup";

/// Creates backups of a store, one at a time.
pub struct Backups {
    store: Mutex<Option<RaftStore>>,
    scratch: PathBuf,
    permit: Arc<Semaphore>,
}

impl Backups {
    /// Creates the copies below `dir`.
    pub fn new(store: RaftStore, dir: &Path) -> Self {
        let scratch = dir.join(".backup-under-way");
        // A crash may have left a copy. If it cannot be removed, the next backup reports the error.
        let _ = remove(&scratch);
        Backups {
            store: Mutex::new(Some(store)),
            scratch,
            permit: Arc::new(Semaphore::new(1)),
        }
    }

    /// Returns the error that has poisoned the store.
    pub fn store_failure(&self) -> Option<raft_rocks::Error> {
        self.store.lock().as_ref()?.health().failure
    }

    /// Releases the store, after a backup in progress.
    pub async fn close(&self) {
        self.store.lock().take();
        let _ = self.permit.acquire().await;
    }

    /// Creates a backup and returns it as the stream of a tar archive.
    pub async fn create(&self) -> Result<Body, ApiError> {
        let copy = self.copy().await?;
        let (sender, chunks) = mpsc::channel(BUFFERED_CHUNKS_MAX);
        tokio::task::spawn_blocking(move || {
            let writer = ChunkWriter {
                buffer: BytesMut::with_capacity(CHUNK_BYTES),
                sender: sender.clone(),
            };
            if let Err(e) = copy.write(writer) {
                tracing::warn!("backup failed: {e}");
                // The error breaks the response, so that the client does not accept a partial
                // archive.
                let _ = sender.blocking_send(Err(e));
            }
        });
        Ok(Body::from_stream(ReceiverStream::new(chunks)))
    }

    /// Copies the store into the scratch directory, unless another backup is in progress.
    async fn copy(&self) -> Result<StoreCopy, ApiError> {
        let permit = Arc::clone(&self.permit).try_acquire_owned();
        let permit = permit.map_err(|_| {
            let message = "another backup is in progress; retry when it has ended";
            ApiError::new(StatusCode::CONFLICT, message)
        })?;
        let store = self.store.lock().clone();
        let store = store.ok_or_else(|| ApiError::unavailable("the node is shutting down"))?;

        let copy = StoreCopy {
            dir: self.scratch.clone(),
            _permit: permit,
        };
        let copied = tokio::task::spawn_blocking(move || {
            create_empty(&copy.dir)?;
            store.backup(copy.store()).map_err(io::Error::other)?;
            Ok(copy)
        });

        let copied = copied.await.map_err(io::Error::other).flatten();
        copied.map_err(|e| {
            let message = format!("cannot create a backup: {e}");
            tracing::error!("{message}");
            ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, message)
        })
    }
}

/// A copy of the store, removed when it is dropped.
struct StoreCopy {
    dir: PathBuf,
    _permit: OwnedSemaphorePermit,
}

impl StoreCopy {
    fn store(&self) -> PathBuf {
        self.dir.join("store")
    }

    fn write(&self, writer: ChunkWriter) -> io::Result<()> {
        let mut archive = tar::Builder::new(writer);
        archive.mode(tar::HeaderMode::Deterministic);
        archive.follow_symlinks(false);
        archive.append_dir_all(ARCHIVE_NAME, self.store())?;
        archive.into_inner()?.flush()
    }
}

impl Drop for StoreCopy {
    fn drop(&mut self) {
        if let Err(e) = remove(&self.dir) {
            tracing::warn!("cannot remove {}: {e}", self.dir.display());
        }
    }
}

fn create_empty(dir: &Path) -> io::Result<()> {
    remove(dir)?;
    fs::DirBuilder::new().mode(0o700).create(dir)
}

/// Removes a directory with its contents, if it exists.
fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}

/// Sends written bytes in chunks.
struct ChunkWriter {
    buffer: BytesMut,
    sender: mpsc::Sender<io::Result<Bytes>>,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let free_bytes = CHUNK_BYTES - self.buffer.len().min(CHUNK_BYTES);
        let (accepted, _) = bytes.split_at(bytes.len().min(free_bytes));
        self.buffer.put(accepted);
        if self.buffer.len() >= CHUNK_BYTES {
            self.flush()?;
        }
        Ok(accepted.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let chunk = self.buffer.split().freeze();
        let sent = self.sender.blocking_send(Ok(chunk));
        sent.map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the client disconnected"))
    }
}
