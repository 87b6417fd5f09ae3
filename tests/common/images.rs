//! Returns a directory to an earlier state without making it a copy.

use std::fs;
use std::path::Path;

use raft_rocks_testkit::copy_dir;

/// Replaces the files below `dir` by those below `image`. The directories stay, because a store
/// takes a new one for a sign that it was copied.
pub fn put_back(image: &Path, dir: &Path) {
    remove_files(dir);
    copy_dir(image, dir).unwrap();
}

fn remove_files(dir: &Path) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            remove_files(&path);
        } else {
            fs::remove_file(path).unwrap();
        }
    }
}
