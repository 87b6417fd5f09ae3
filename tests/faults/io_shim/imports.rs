//! A check that the shim covers every function which can change files.

use std::path::Path;
use std::process::Command;

/// A function may change files if its name contains one of these strings.
const SUSPECT: [&str; 22] = [
    "write",
    "sync",
    "rename",
    "link",
    "trunc",
    "falloc",
    "open",
    "creat",
    "mkdir",
    "rmdir",
    "mknod",
    "mkstemp",
    "mkdtemp",
    "mkostemp",
    "mmap",
    "mremap",
    "printf",
    "fput",
    "splice",
    "sendfile",
    "syscall",
    "copy_file",
];

/// The complete names of further functions that may change files.
const SUSPECT_WHOLE: [&str; 9] = [
    "remove", "putc", "puts", "ioctl", "fcntl", "fcntl64", "chmod", "fchmod", "tmpfile",
];

/// Suspect functions that need no shim, each with the reason.
const HARMLESS: &[(&str, &str)] = &[
    ("readlink", "reads only"),
    ("readlinkat", "reads only"),
    ("opendir", "reads only"),
    ("fdopendir", "reads only"),
    ("symlink", "only tools call it, in their scratch directory"),
    ("dlopen", "loads code"),
    ("catopen", "reads only"),
    ("snprintf", "writes to memory"),
    ("vsnprintf", "writes to memory"),
    ("sprintf", "writes to memory"),
    ("__snprintf_chk", "writes to memory"),
    ("__vsnprintf_chk", "writes to memory"),
    ("printf", "writes to the standard output"),
    ("puts", "writes to the standard output"),
    ("msync", "the shim refuses writable mappings"),
    ("chmod", "permissions"),
    ("fchmod", "permissions"),
    ("ioctl", "reads the version of an inode"),
    ("fcntl", "locks, flags and lifetime hints"),
    ("fcntl64", "locks, flags and lifetime hints"),
];

/// Imports of the shared library for compression, and for its command line tools, which a static
/// build omits.
const UNUSED_FOR_FILES: [&str; 4] = ["LZ4_", "ZSTD_", "ofstream", "fputs"];

/// Returns the functions that `program` imports, that can change files, and that `shim` does not
/// cover.
///
/// # Errors
///
/// Names what the machine lacks.
pub fn unknown_to(shim: &Path, program: &Path) -> Result<Vec<String>, String> {
    let known = symbols(shim, "--defined-only")?;
    let mut imported = symbols(program, "--undefined-only")?;

    // A prebuilt RocksDB has imports of its own.
    let maps = std::fs::read_to_string("/proc/self/maps").map_err(|e| e.to_string())?;
    let mut paths = maps.lines().filter_map(|line| line.get(line.find('/')?..));
    if let Some(library) = paths.find(|path| path.contains("/librocksdb.so")) {
        let mut own = symbols(Path::new(library), "--undefined-only")?;
        own.retain(|name| !UNUSED_FOR_FILES.iter().any(|part| name.contains(part)));
        imported.extend(own);
        imported.retain(|name| !name.starts_with("rocksdb_"));
    }

    // The store needs `fdatasync`. If that is not imported, the imports say nothing about its I/O.
    if !imported.iter().any(|name| name == "fdatasync") {
        return Err(format!("{}: not linked with libc", program.display()));
    }
    let unknown = imported.into_iter().filter(|name| {
        is_suspect(name)
            && !known.contains(name)
            && !HARMLESS.iter().any(|(harmless, _)| harmless == name)
    });
    Ok(unknown.collect())
}

fn is_suspect(name: &str) -> bool {
    // `_Z` begins a C++ name. Only the file streams that can write are suspect among those.
    if name.starts_with("_Z") {
        return name.contains("ofstream") || name.contains("basic_fstream");
    }
    // Names such as `pthread_create` match `SUSPECT`, but do not concern files.
    let is_thread = name.contains("pthread_");
    !is_thread && (SUSPECT.iter().any(|part| name.contains(part)) || SUSPECT_WHOLE.contains(&name))
}

fn symbols(file: &Path, which: &str) -> Result<Vec<String>, String> {
    let mut nm = Command::new("nm");
    nm.args(["-D", "--format=just-symbols", which]).arg(file);
    let output = nm.output().map_err(|e| format!("nm: {e}"))?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let name = |line: &str| line.split('@').next().unwrap_or(line).to_owned();
    Ok(text.lines().map(name).collect())
}
