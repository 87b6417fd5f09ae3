//! The state after a power cut, reconstructed from the records of the shim.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The last synced bytes of each inode, and the last synced names of each directory.
pub struct Durable {
    /// The directory of the records, whose format `durable.c` describes.
    records: PathBuf,
    root_inode: u64,
}

impl Durable {
    /// Records the existing files in `root` as durable. Call it before the process starts; the shim
    /// then updates the `records` at each sync.
    pub fn new(root: &Path, records: PathBuf) -> Durable {
        let durable = Durable {
            records,
            root_inode: fs::metadata(root).unwrap().ino(),
        };
        durable.take(root);
        durable
    }

    /// Records `dir` and everything below it as synced.
    fn take(&self, dir: &Path) {
        let mut names = String::new();
        for file in fs::read_dir(dir).unwrap() {
            let file = file.unwrap();
            let path = file.path();
            let info = file.metadata().unwrap();
            let name = file.file_name().into_string().unwrap();
            let letter = if info.is_dir() { 'd' } else { 'f' };
            names.push_str(&format!("{letter} {} {name}\n", info.ino()));
            if info.is_dir() {
                self.take(&path);
            } else {
                fs::copy(&path, self.records.join(info.ino().to_string())).unwrap();
            }
        }

        let inode = fs::metadata(dir).unwrap().ino();
        fs::write(self.records.join(format!("{inode}.dir")), names).unwrap();
    }

    /// Builds in `to` the files that a power cut would leave of `root`.
    ///
    /// Calls `kept` once per file. If it returns true, the file keeps its unsynced data, as if the
    /// kernel had written it back in time.
    pub fn restore(&self, root: &Path, to: &Path, mut kept: impl FnMut() -> bool) {
        let mut written_back = BTreeMap::new();
        list(root, &mut |path, inode| {
            if kept() {
                written_back.insert(inode, path);
            }
        });
        self.restore_dir(self.root_inode, to, &written_back);
    }

    fn restore_dir(&self, inode: u64, to: &Path, written_back: &BTreeMap<u64, PathBuf>) {
        fs::create_dir_all(to).unwrap();
        let names =
            fs::read_to_string(self.records.join(format!("{inode}.dir"))).unwrap_or_default();
        for line in names.lines() {
            let mut parts = line.splitn(3, ' ');
            let mut part = || parts.next().unwrap();
            let letter = part();
            let inode = part();
            let path = to.join(part());
            let inode = inode.parse().unwrap();
            if letter == "d" {
                self.restore_dir(inode, &path, written_back);
                continue;
            }

            let synced = self.records.join(inode.to_string());
            let bytes = match written_back.get(&inode) {
                Some(now) => fs::read(now).unwrap(),
                // A file that was never synced is empty.
                None => fs::read(synced).unwrap_or_default(),
            };
            fs::write(path, bytes).unwrap();
        }
    }
}

/// Visits the files below `dir`, in the order of their names.
fn list(dir: &Path, found: &mut impl FnMut(PathBuf, u64)) {
    let mut paths: Vec<PathBuf> = fs::read_dir(dir)
        .unwrap()
        .map(|file| file.unwrap().path())
        .collect();
    paths.sort();
    for path in paths {
        let info = fs::metadata(&path).unwrap();
        if info.is_dir() {
            list(&path, found);
        } else {
            found(path, info.ino());
        }
    }
}
