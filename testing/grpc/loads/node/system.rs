//! The counters of this process.

use std::fs;

use nix::libc::{self, c_int, socklen_t};
use nix::time::ClockId;
use raft_rocks_testkit::proc_counter;

use crate::Result;
use crate::load::{Costs, Usage};

/// The words of `struct tcp_info` up to `tcpi_data_segs_out`, which the crate `libc` lacks.
const TCP_INFO_WORDS: usize = 40;

/// Returns the CPU time of the process, and the packets that its open sockets have sent.
pub fn costs() -> Result<Costs> {
    let mut packets = 0;
    for file in fs::read_dir("/proc/self/fd")? {
        let descriptor = file?.file_name().to_string_lossy().parse()?;
        packets += u64::from(sent_packets(descriptor));
    }

    let cpu_time = ClockId::CLOCK_PROCESS_CPUTIME_ID.now()?.into();
    Ok(Costs { cpu_time, packets })
}

pub fn usage() -> Result<Usage> {
    Ok(Usage {
        cpu_time: ClockId::CLOCK_PROCESS_CPUTIME_ID.now()?.into(),
        written_bytes: proc_counter("/proc/self/io", "wchar:")?,
        memory_bytes: proc_counter("/proc/self/status", "VmRSS:")? << 10,
        peak_memory_bytes: proc_counter("/proc/self/status", "VmHWM:")? << 10,
    })
}

/// Lowers the peak of the memory to its present size.
pub fn reset_peak_memory() -> Result<()> {
    Ok(fs::write("/proc/self/clear_refs", "5")?)
}

/// Returns 0 unless the descriptor is a TCP socket.
#[expect(unsafe_code, reason = "the call writes at most `len` bytes")]
fn sent_packets(descriptor: c_int) -> u32 {
    let mut words = [0; TCP_INFO_WORDS];
    let mut len = size_of_val(&words) as socklen_t;
    let info = words.as_mut_ptr().cast();
    unsafe {
        libc::getsockopt(
            descriptor,
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            info,
            &mut len,
        )
    };

    let [.., data_segments] = words;
    data_segments
}
