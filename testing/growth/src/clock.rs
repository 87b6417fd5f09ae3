//! The CPU time of all threads, which other programs on the machine hardly change.

use std::hint::black_box;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::time::{ClockId, clock_gettime};

/// The time from which [`repeated`] stops. It lies far above the cost of reading the clock.
const MEASURED_TIME_MIN: Duration = Duration::from_millis(2);

/// Returns the time of one call. Its result is dropped afterwards, so an open is timed without its
/// close.
pub fn once<T>(call: impl FnOnce() -> Result<T>) -> Result<Duration> {
    let start = cpu_time()?;
    let _result = black_box(call()?);
    Ok(cpu_time()? - start)
}

/// Returns the mean time of `calls` calls, which get their number from 0 on.
pub fn mean<T>(calls: u32, mut call: impl FnMut(u64) -> Result<T>) -> Result<Duration> {
    let total = once(|| {
        for number in 0..calls {
            black_box(call(number.into())?);
        }
        Ok(())
    })?;
    Ok(total / calls)
}

/// Returns the mean time of a call that can be repeated any number of times.
pub fn repeated<T>(mut call: impl FnMut() -> Result<T>) -> Result<Duration> {
    let mut calls = 1;
    loop {
        let time = mean(calls, |_| call())?;
        if time * calls >= MEASURED_TIME_MIN || calls >= 1 << 20 {
            return Ok(time);
        }
        calls *= 4;
    }
}

/// Returns the time of a call that has to fail.
pub fn refusal<T, E>(call: impl FnOnce() -> Result<T, E>) -> Result<Duration> {
    once(|| {
        ensure!(call().is_err(), "the call has succeeded");
        Ok(())
    })
}

fn cpu_time() -> Result<Duration> {
    Ok(clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID)?.into())
}
