//! A thread for which every file system refuses `chmod`, as FAT and many network mounts do.

use std::io;

use libc::{
    BPF_ABS, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, c_long, c_ulong, sock_filter,
};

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
    let instruction = |code: u32, skips_if_false, k| sock_filter {
        code: code as u16,
        jt: 0,
        jf: skips_if_false,
        k,
    };
    let refusal = libc::SECCOMP_RET_ERRNO | libc::EPERM as u32;

    // The number of the system call is at offset 0 of the filter's input.
    let mut filter = vec![instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0)];
    for call in CALLS {
        filter.push(instruction(BPF_JMP | BPF_JEQ | BPF_K, 1, *call as u32));
        filter.push(instruction(BPF_RET | BPF_K, 0, refusal));
    }
    filter.push(instruction(BPF_RET | BPF_K, 0, libc::SECCOMP_RET_ALLOW));

    let program = libc::sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_mut_ptr(),
    };
    let [on, unused]: [c_ulong; 2] = [1, 0];
    let mode = c_ulong::from(libc::SECCOMP_MODE_FILTER);

    #[expect(unsafe_code, reason = "the kernel copies the program during the call")]
    let is_installed = unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, on, unused, unused, unused) == 0
            && libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) == 0
    };
    if !is_installed {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
