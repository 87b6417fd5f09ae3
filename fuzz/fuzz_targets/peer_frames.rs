//! Packets of other nodes: any bytes are a packet or an error, and a decoded packet can be encoded
//! again.
#![no_main]

use libfuzzer_sys::fuzz_target;
use raft_rocks_driver::Packet;

fuzz_target!(|bytes: &[u8]| {
    let Ok(packet) = Packet::decode(bytes) else {
        return;
    };
    // The choice of the lane must not panic, whatever its result is.
    let _ = packet.lane();
    match packet.clone().encode() {
        Ok(written) => {
            assert!(written.len() <= Packet::BYTES_MAX);
            assert_eq!(Packet::decode(&written), Ok(packet));
        }
        // Encoded defaults may be longer than omitted ones.
        Err(_) => assert!(bytes.len() > Packet::BYTES_MAX / 2),
    }
});
