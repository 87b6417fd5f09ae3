//! Measures the live records of a range by reading them.

use std::ops::ControlFlow;

use super::raw::RawRecords;
use crate::db::rocks::families::{ScanLength, scan_options};
use crate::db::signals::closing::Closing;
use crate::error::Result;

/// Reads the records of any family in `[low, high)`, and returns an upper bound of their size
/// in SST files. The bound is `u64::MAX` if a close cancels the scan.
pub(crate) fn scan_live_bytes(
    records: &RawRecords,
    closing: &Closing,
    family: &str,
    low: &[u8],
    high: Option<&[u8]>,
) -> Result<u64> {
    // An SST file stores a sequence number and three lengths with each record.
    const RECORD_OVERHEAD_BYTES: usize = 12;

    if high.is_some_and(|high| high <= low) {
        return Ok(0);
    }

    let mut bytes = 0;
    let _ = records.scan_in(
        family,
        scan_options(ScanLength::Long),
        low,
        high,
        |key, value| {
            bytes += (key.len() + value.len() + RECORD_OVERHEAD_BYTES) as u64;
            if closing.is_cancelled() {
                bytes = u64::MAX;
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        },
    )?;
    Ok(bytes)
}
