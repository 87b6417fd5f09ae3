//! Counts the system calls of one thread.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use libc::{c_int, c_long};

use crate::seccomp::Filter;

/// The calls of locks, of the allocator and of the clock. Their number depends on other threads and
/// on the machine.
const IGNORED_CALLS: &[c_long] = &[
    libc::SYS_futex,
    libc::SYS_sched_yield,
    libc::SYS_brk,
    libc::SYS_madvise,
    libc::SYS_mmap,
    libc::SYS_mprotect,
    libc::SYS_munmap,
    libc::SYS_clock_gettime,
];

/// Runs `work` on a new thread, and returns how often it has made each system call, by the call's
/// number. The calls of locks, of the allocator and of the clock do not count. `work` must start no
/// thread that outlives it.
///
/// # Errors
/// The kernel cannot report system calls, so `work` has not run.
pub fn count_system_calls(work: impl FnOnce() + Send) -> io::Result<BTreeMap<c_int, u64>> {
    let has_ended = AtomicBool::new(false);
    let (send_listener, listener) = mpsc::channel();

    std::thread::scope(|scope| {
        let worker = scope.spawn(|| {
            let listener = listen();
            let is_observed = listener.is_ok();
            let _ = send_listener.send(listener);
            if is_observed {
                work();
            }
            has_ended.store(true, Ordering::SeqCst);
        });

        // The thread also makes calls while it ends, and each of them waits for the observer.
        let listener = listener.recv().map_err(io::Error::other)??;
        let mut counts = BTreeMap::new();
        while let Some(call) = next_call(&listener) {
            if !has_ended.load(Ordering::SeqCst) {
                *counts.entry(call.data.nr).or_default() += 1;
            }
            resume(&listener, &call);
        }

        if let Err(panic) = worker.join() {
            std::panic::resume_unwind(panic);
        }
        Ok(counts)
    })
}

/// Makes each further call of this thread wait until it is resumed through the result.
fn listen() -> io::Result<OwnedFd> {
    let filter = Filter {
        calls: IGNORED_CALLS,
        for_calls: libc::SECCOMP_RET_ALLOW,
        for_others: libc::SECCOMP_RET_USER_NOTIF,
    };
    let descriptor = filter.install(libc::SECCOMP_FILTER_FLAG_NEW_LISTENER)?;

    #[expect(unsafe_code, reason = "the kernel has just created the descriptor")]
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor as c_int) })
}

/// Waits for the next call. Returns `None` once the thread has ended.
#[expect(unsafe_code, reason = "each call gets the structure that it expects")]
fn next_call(listener: &OwnedFd) -> Option<libc::seccomp_notif> {
    let mut poll = libc::pollfd {
        fd: listener.as_raw_fd(),
        events: libc::POLLIN,
        revents: 0,
    };
    let no_timeout = -1;

    // A signal can interrupt either call, which is then repeated.
    loop {
        unsafe { libc::poll(&raw mut poll, 1, no_timeout) };
        if poll.revents & libc::POLLHUP != 0 {
            return None;
        }

        let mut call: libc::seccomp_notif = unsafe { std::mem::zeroed() };
        let has_call = poll.revents & libc::POLLIN != 0;
        if has_call
            && unsafe { libc::ioctl(poll.fd, libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call) } == 0
        {
            return Some(call);
        }
    }
}

/// Lets the kernel carry out a call. A failure means that a signal has interrupted it.
fn resume(listener: &OwnedFd, call: &libc::seccomp_notif) {
    let mut response = libc::seccomp_notif_resp {
        id: call.id,
        val: 0,
        error: 0,
        flags: libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32,
    };
    let request = libc::SECCOMP_IOCTL_NOTIF_SEND;

    #[expect(unsafe_code, reason = "the call gets the structure that it expects")]
    unsafe {
        libc::ioctl(listener.as_raw_fd(), request, &raw mut response);
    }
}
