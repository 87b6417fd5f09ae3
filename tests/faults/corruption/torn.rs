//! A torn write.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use fastrand::Rng;

const PAGE: usize = 4096;

/// Tears a write like a power cut: some unsynced pages have their old contents or zeros, and the
/// file may be shorter.
///
/// `synced` is the contents of the WAL `log` at its last sync, and `from` the offset of the first
/// unsynced byte. Returns a description of the loss.
pub fn tear(log: &Path, synced: &[u8], from: usize, random: &mut Rng) -> String {
    let written = std::fs::read(log).unwrap();
    let mut torn = written.clone();
    let first = from / PAGE;
    let mut lost = Vec::new();
    for page in first..written.len().div_ceil(PAGE) {
        if random.u8(..3) == 0 {
            let range = page * PAGE..((page + 1) * PAGE).min(written.len());
            let before = synced.get(range.start..).unwrap_or_default();
            for (byte, old) in torn[range]
                .iter_mut()
                .zip(before.iter().copied().chain(std::iter::repeat(0)))
            {
                *byte = old;
            }
            lost.push(page);
        }
    }

    // Half of the cases also truncate the file, but never below its length at the last sync.
    let mut len = torn.len();
    if random.bool() {
        len = random.usize(from.max(synced.len().min(torn.len()))..=torn.len());
        torn.truncate(len);
    }

    let file = File::options().write(true).open(log).unwrap();
    file.set_len(len as u64).unwrap();
    file.write_all_at(&torn, 0).unwrap();
    format!("pages {lost:?} lost, {len} of {} bytes", written.len())
}
