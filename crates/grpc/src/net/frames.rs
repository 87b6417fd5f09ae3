//! The frames of a [link](super::link), and the receipts for them. This module does no I/O.
//!
//! A sender that gets no receipts replaces its connection. A slow connection must not look like a
//! dead one, so large envelopes travel in parts, and the receiver confirms bytes as well as pings.

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::generated::peer::Frame;
use crate::generated::peer::frame::Kind;

/// The most bytes of an envelope in one frame. Ordinary appends and chunks of snapshots fit in one.
const PART_BYTES_MAX: usize = 320 << 10;
/// The size of the largest envelope, which is gRPC's limit for a message.
const ENVELOPE_BYTES_MAX: usize = 4 << 20;
/// The received bytes after which a receipt is due.
const BYTES_PER_RECEIPT: usize = 64 << 10;

impl From<Kind> for Frame {
    fn from(kind: Kind) -> Self {
        Frame { kind: Some(kind) }
    }
}

/// Returns the frames that carry an encoded envelope, without copying it.
pub(super) fn split(mut envelope: Bytes) -> Vec<Frame> {
    let mut frames = Vec::new();
    while envelope.len() > PART_BYTES_MAX {
        frames.push(Kind::Part(envelope.split_to(PART_BYTES_MAX)).into());
    }
    frames.push(Kind::Envelope(envelope).into());
    frames
}

/// Joins the frames after the header of a stream into envelopes, and decides when to confirm them.
///
/// Invariant: `parts` has at most [`ENVELOPE_BYTES_MAX`].
#[derive(Default)]
pub(crate) struct FrameReader {
    parts: Vec<u8>,
    unconfirmed_bytes: usize,
    is_pinged: bool,
}

impl FrameReader {
    /// Takes the next frame, and returns the encoded envelope that it completes, if any.
    pub(crate) fn push(&mut self, frame: Frame) -> Result<Option<Bytes>> {
        match frame.kind {
            Some(Kind::Ping(_)) => {
                self.is_pinged = true;
                Ok(None)
            }
            Some(Kind::Envelope(envelope)) if self.parts.is_empty() => {
                self.unconfirmed_bytes += envelope.len();
                Ok(Some(envelope))
            }
            Some(Kind::Envelope(last_part)) => {
                self.add_part(&last_part)?;
                Ok(Some(std::mem::take(&mut self.parts).into()))
            }
            Some(Kind::Part(part)) => {
                self.add_part(&part)?;
                Ok(None)
            }
            Some(Kind::Header(_)) | None => Err(Error::invalid(
                "the stream has a frame of an unexpected kind; upgrade the older node",
            )),
        }
    }

    /// Returns whether a receipt is due, which the caller then has to send.
    pub(crate) fn take_receipt(&mut self) -> bool {
        let is_due = self.is_pinged || self.unconfirmed_bytes >= BYTES_PER_RECEIPT;
        if is_due {
            self.is_pinged = false;
            self.unconfirmed_bytes = 0;
        }
        is_due
    }

    fn add_part(&mut self, part: &[u8]) -> Result<()> {
        if self.parts.len() + part.len() > ENVELOPE_BYTES_MAX {
            return Err(Error::invalid(format!(
                "the parts of a message are too large; send at most {ENVELOPE_BYTES_MAX} bytes"
            )));
        }

        self.parts.extend_from_slice(part);
        self.unconfirmed_bytes += part.len();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generated::peer::Empty;

    #[test]
    fn each_part_of_a_large_envelope_gets_a_receipt() {
        let envelope = Bytes::from_iter((0..3 * PART_BYTES_MAX).map(|at| (at % 251) as u8));
        let mut reader = FrameReader::default();

        let mut results = Vec::new();
        for frame in split(envelope.clone()) {
            results.push(reader.push(frame).unwrap());
            assert!(reader.take_receipt());

            assert_eq!(reader.push(Kind::Ping(Empty {}).into()).unwrap(), None);
            assert!(reader.take_receipt());
        }
        assert!(results == [None, None, Some(envelope)]);

        let small = Kind::Envelope("x".into());
        assert_eq!(reader.push(small.into()).unwrap().unwrap(), "x");
        assert!(!reader.take_receipt());
    }
}
