//! The messages of `DurableNode`: decoding never panics, and an accepted one survives its encoding.
#![no_main]

use raft_rocks_node::Envelope;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    decode(bytes);

    // Random input almost never has a valid checksum, so try it with one too.
    if let Some((body, _checksum)) = bytes.split_last_chunk::<4>() {
        decode(&[body, &crc32c::crc32c(body).to_be_bytes()].concat());
    }
});

fn decode(bytes: &[u8]) {
    if let Ok(envelope) = Envelope::from_bytes(bytes) {
        let encoded = envelope.to_bytes().unwrap();
        assert_eq!(Envelope::from_bytes(&encoded).unwrap(), envelope);
    }
}
