//! A thread for which every file system refuses `chmod`, as FAT and many network mounts do.

use std::io;

use libc::c_long;

use crate::seccomp::Filter;

/// The system calls that change a mode.
const CALLS: &[c_long] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chmod,
    libc::SYS_fchmod,
    libc::SYS_fchmodat,
];

/// Runs `work` on a new thread, in which each change of a mode fails with `EPERM`. The threads and
/// processes that `work` starts inherit this.
///
/// # Errors
/// The kernel has no seccomp filters, so `work` has not run.
pub fn without_chmod<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| install_filter().map(|()| work()));
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn install_filter() -> io::Result<()> {
    let filter = Filter {
        calls: CALLS,
        for_calls: libc::SECCOMP_RET_ERRNO | libc::EPERM as u32,
        for_others: libc::SECCOMP_RET_ALLOW,
    };
    let no_flags = 0;
    filter.install(no_flags).map(drop)
}
