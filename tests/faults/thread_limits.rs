//! An open under a limit on threads.

use std::os::unix::fs::chown;
use std::path::Path;

use raft_rocks::{ErrorKind, RaftMachineStorage};
use raft_rocks_testkit::environment::skip;
use raft_rocks_testkit::scratch;

use crate::common::{entries, unsynced};
use crate::process::{test_name, test_process};

const LIMIT: &str = "THREAD_LIMIT";
const DIR: &str = "THREAD_LIMIT_DIR";

/// The exit code of a child whose open was refused.
const REFUSED: i32 = 3;

/// More threads than a store with two column families needs.
const ENOUGH: u64 = 100;

#[expect(unsafe_code, reason = "the pointer is valid during the call")]
fn limit_threads(max: u64) {
    let limit = libc::rlimit {
        rlim_cur: max,
        rlim_max: ENOUGH,
    };
    assert_eq!(unsafe { libc::setrlimit(libc::RLIMIT_NPROC, &limit) }, 0);
}

/// Opens the store and appends to it. Returns whether the limit has refused the open.
fn is_refused(dir: &Path) -> bool {
    let options = unsynced().with_column_families(["a", "b"]);
    match RaftMachineStorage::open_or_create(dir, options) {
        Ok(storage) => {
            let next = storage.log_range().end;
            storage.append(&entries(next..next + 1, 1)).unwrap();
            storage.close().unwrap();
            false
        }
        Err(error) => {
            assert_eq!(error.kind(), ErrorKind::Io, "{error}");
            true
        }
    }
}

/// The child's part. The limit counts all threads of a user and spares root, so the child becomes
/// a user without other processes.
#[expect(unsafe_code, reason = "the calls take no pointers")]
fn open_under_limit(dir: &Path, user: u32, limit: u64) -> ! {
    assert_eq!(unsafe { libc::setuid(user) }, 0);
    limit_threads(limit);
    let was_refused = is_refused(dir);

    limit_threads(ENOUGH);
    assert!(!is_refused(dir));
    unsafe { libc::_exit(if was_refused { REFUSED } else { 0 }) }
}

/// Raises the limit by one thread at a time until the open succeeds, for a new store and for an
/// existing one. Each refusal must be an error, after which an open without the limit succeeds.
///
/// Regression: RocksDB aborted the process.
#[test]
fn open_fails_with_io_at_each_limit_on_threads() {
    let user_of = |test_process_id| (1 << 30) + test_process_id;
    if let (Ok(limit), Some(dir)) = (std::env::var(LIMIT), std::env::var_os(DIR)) {
        let user = user_of(std::os::unix::process::parent_id());
        open_under_limit(Path::new(&dir), user, limit.parse().unwrap());
    }

    let root = scratch().unwrap();
    if let Err(error) = chown(root.path(), Some(user_of(std::process::id())), None) {
        return skip("another user needs root", error);
    }

    let name = test_name!();
    let child_is_refused = |limit: u64, store: &str| {
        let mut child = test_process(name);
        child
            .env(LIMIT, limit.to_string())
            .env(DIR, root.path().join(store));
        let output = child.output().unwrap();
        let code = output.status.code();
        assert!(
            matches!(code, Some(0 | REFUSED)),
            "limit {limit}: {output:?}"
        );
        code == Some(REFUSED)
    };

    let sufficient = (1..ENOUGH).find(|limit| {
        let store = limit.to_string();
        let [new, existing] = [(); 2].map(|()| child_is_refused(*limit, &store));
        std::fs::remove_dir_all(root.path().join(store)).unwrap();
        !new && !existing
    });
    eprintln!("an open needs a limit of {sufficient:?}");
    assert!(sufficient.unwrap() > 10);
}
