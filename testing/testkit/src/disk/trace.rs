//! The requests that a disk has received, and the images that a power cut can leave of them.
//!
//! A trace file is a sequence of events, each with a header of four little-endian `u64`:
//!
//! ```text
//! write:  1 | offset | length | 0 | the bytes before the write | the bytes after it
//! flush:  2 | 0      | 0      | 0
//! mark:   3 | key    | value  | 0
//! ```
//!
//! The last field aligns the headers so that none crosses a page. A kill could otherwise leave half
//! of a mark in the file.

use std::fs::File;
use std::io::{self, BufRead, Read, Write as _};
use std::path::Path;

/// The number of bytes that the disk writes atomically.
const SECTOR_BYTES: usize = 512;

const WRITE: u64 = 1;
const FLUSH: u64 = 2;
const MARK: u64 = 3;

/// A request to the disk, or a mark between two requests.
pub enum Event {
    /// A write to the disk's cache.
    Write(Write),
    /// A flush, which makes all earlier writes durable.
    Flush,
    /// A key and a value from [`Marker::mark`], whose meaning the test defines.
    Mark(u64, u64),
}

/// A write of whole sectors.
pub struct Write {
    pub(super) offset: u64,
    pub(super) before: Vec<u8>,
    pub(super) after: Vec<u8>,
}

/// Appends marks to a trace, from any process.
pub struct Marker(File);

impl Marker {
    /// Opens the trace file at `path`.
    pub fn open(path: &Path) -> io::Result<Marker> {
        File::options().append(true).open(path).map(Marker)
    }

    /// Appends a mark, which follows all requests that have completed.
    pub fn mark(&self, key: u64, value: u64) -> io::Result<()> {
        let header = [MARK, key, value, 0].map(u64::to_le_bytes);
        (&self.0).write_all(header.as_flattened())
    }
}

/// Reads all events of a trace file.
pub(super) fn read(mut file: impl BufRead) -> io::Result<Vec<Event>> {
    let mut events = Vec::new();
    while !file.fill_buf()?.is_empty() {
        let mut header = [[0; 8]; 4];
        file.read_exact(header.as_flattened_mut())?;

        events.push(match header.map(u64::from_le_bytes) {
            [WRITE, offset, len, 0] => Event::Write(Write {
                offset,
                before: read_bytes(&mut file, len)?,
                after: read_bytes(&mut file, len)?,
            }),
            [FLUSH, 0, 0, 0] => Event::Flush,
            [MARK, key, value, 0] => Event::Mark(key, value),
            other => return Err(io::Error::other(format!("unknown event {other:?}"))),
        });
    }
    Ok(events)
}

fn read_bytes(file: &mut impl Read, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len as usize];
    file.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Returns the writes among `events`.
pub(super) fn writes(events: &[Event]) -> impl DoubleEndedIterator<Item = &Write> {
    events.iter().filter_map(|event| match event {
        Event::Write(write) => Some(write),
        Event::Flush | Event::Mark(..) => None,
    })
}

/// A version of a sector in the disk's cache.
#[derive(Clone, Copy)]
pub struct Sector<'a> {
    /// The position on the disk, in bytes.
    pub offset: u64,
    /// The new contents.
    pub bytes: &'a [u8],
    /// The number of its write since the last flush.
    request: usize,
}

/// The contents of a disk after a power cut.
///
/// Invariants:
/// 1. The image has every write before the last flush, and no write after the cut.
/// 2. Each sector has its contents at that flush, or those of one later write.
pub struct Image<'a> {
    /// The events before the cut.
    pub(super) events: &'a [Event],
    /// The events before the last flush.
    pub(super) flushed: &'a [Event],
    /// The later sectors that survive, in the order of their writes. Sectors that a write has not
    /// changed are left out, so that each removal from this list loses data.
    pub cached: Vec<Sector<'a>>,
}

impl<'a> Image<'a> {
    /// Returns the image of a cut after `events` in which the whole cache survives.
    pub fn after(events: &'a [Event]) -> Image<'a> {
        let last_flush = events
            .iter()
            .rposition(|event| matches!(event, Event::Flush));
        let (flushed, unflushed) = events.split_at(last_flush.unwrap_or(0));

        let mut cached = Vec::new();
        for (request, write) in writes(unflushed).enumerate() {
            let offsets = (write.offset..).step_by(SECTOR_BYTES);
            let before = write.before.chunks(SECTOR_BYTES);
            let after = write.after.chunks(SECTOR_BYTES);
            for (offset, (old_bytes, bytes)) in offsets.zip(before.zip(after)) {
                if bytes != old_bytes {
                    cached.push(Sector {
                        offset,
                        bytes,
                        request,
                    });
                }
            }
        }

        Image {
            events,
            flushed,
            cached,
        }
    }

    /// Loses random sectors, pages or requests of the cache.
    ///
    /// Independent choices for each sector would almost never leave a long write nearly intact, so
    /// most patterns lose a single part or a run of parts.
    pub fn lose_some(&mut self, random: &mut fastrand::Rng) {
        let share_a_part: fn(&Sector, &Sector) -> bool = match random.u8(..4) {
            0 => |left, right| left.request == right.request,
            1 => |left, right| left.offset / super::PAGE == right.offset / super::PAGE,
            _ => |_, _| false,
        };
        let mut parts: Vec<_> = self.cached.chunk_by(share_a_part).collect();
        if parts.is_empty() {
            return;
        }

        let chosen = random.usize(..parts.len());
        match random.u8(..8) {
            0 => parts.clear(),
            1 => parts.truncate(chosen),
            2 => parts = parts.split_off(chosen),
            3 | 4 => {
                parts.remove(chosen);
            }
            5 => parts.retain(|_| random.u8(..10) > 0),
            _ => parts.retain(|_| random.bool()),
        }
        self.cached = parts.concat();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn write(offset: u64, sectors: usize) -> Event {
        Event::Write(Write {
            offset,
            before: vec![0; sectors * SECTOR_BYTES],
            after: vec![1; sectors * SECTOR_BYTES],
        })
    }

    #[test]
    fn image_keeps_flushed_writes_and_any_subset_of_later_sectors() {
        let events = [write(0, 1), Event::Flush, write(4096, 3), write(8192, 1)];
        let mut random = fastrand::Rng::with_seed(crate::environment::seed());

        let mut subsets = BTreeSet::new();
        for _ in 0..5_000 {
            let mut image = Image::after(&events);
            image.lose_some(&mut random);

            assert_eq!(writes(image.flushed).count(), 1);
            subsets.insert(Vec::from_iter(
                image.cached.iter().map(|sector| sector.offset),
            ));
        }

        assert_eq!(subsets.len(), 16);
        assert!(subsets.contains(&vec![4096, 4608, 5120, 8192]));
    }
}
