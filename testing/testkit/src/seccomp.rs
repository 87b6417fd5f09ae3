//! Filters for the system calls of one thread.

use std::io;

use libc::{
    BPF_ABS, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, c_long, c_ulong, sock_filter,
};

/// The actions of a filter, each of which is one of the constants `SECCOMP_RET_*`.
pub(crate) struct Filter<'a> {
    pub calls: &'a [c_long],
    pub for_calls: u32,
    pub for_others: u32,
}

impl Filter<'_> {
    /// Installs the filter for this thread, and for the threads and processes that it starts.
    /// Returns the kernel's result, whose meaning depends on the `flags`.
    pub(crate) fn install(&self, flags: c_ulong) -> io::Result<c_long> {
        let instruction = |code: u32, skips_if_false, k| sock_filter {
            code: code as u16,
            jt: 0,
            jf: skips_if_false,
            k,
        };

        // The number of the system call is at offset 0 of the filter's input.
        let mut filter = vec![instruction(BPF_LD | BPF_W | BPF_ABS, 0, 0)];
        for call in self.calls {
            filter.push(instruction(BPF_JMP | BPF_JEQ | BPF_K, 1, *call as u32));
            filter.push(instruction(BPF_RET | BPF_K, 0, self.for_calls));
        }
        filter.push(instruction(BPF_RET | BPF_K, 0, self.for_others));

        let program = libc::sock_fprog {
            len: filter.len() as u16,
            filter: filter.as_mut_ptr(),
        };
        let [on, unused]: [c_ulong; 2] = [1, 0];
        let operation = c_ulong::from(libc::SECCOMP_SET_MODE_FILTER);

        #[expect(unsafe_code, reason = "the kernel copies the program during the call")]
        let result = unsafe {
            if libc::prctl(libc::PR_SET_NO_NEW_PRIVS, on, unused, unused, unused) != 0 {
                return Err(io::Error::last_os_error());
            }
            libc::syscall(libc::SYS_seccomp, operation, flags, &raw const program)
        };
        if result < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(result)
    }
}
