//! Latency histograms that can be read in intervals.

use std::time::Duration;

use ::metrics::HistogramFn;
use hdrhistogram::Histogram;
use parking_lot::Mutex;

/// Upper bound in microseconds; longer latencies count as this.
const LONGEST_US: u64 = 60_000_000;

/// A histogram of all latencies since the start.
pub struct Latencies {
    all: Mutex<Histogram<u64>>,
    /// The same for `/metrics`.
    exported: ::metrics::Histogram,
}

impl Latencies {
    /// Creates an empty histogram.
    pub fn new(exported: ::metrics::Histogram) -> Self {
        let all = Mutex::new(empty());
        Latencies { all, exported }
    }

    /// Adds one latency.
    pub fn observe(&self, latency: Duration) {
        let us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        self.all.lock().saturating_record(us);
        self.exported.record(latency.as_secs_f64());
    }
}

impl HistogramFn for Latencies {
    fn record(&self, seconds: f64) {
        self.observe(Duration::try_from_secs_f64(seconds).unwrap_or_default());
    }
}

/// Latencies of one interval.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Window {
    /// Number of events.
    pub count: u64,
    /// Median in milliseconds.
    pub p50_ms: Option<f64>,
    /// 99th percentile in milliseconds.
    pub p99_ms: Option<f64>,
}

/// Reads a histogram in intervals.
pub struct IntervalReader {
    seen: Histogram<u64>,
}

impl IntervalReader {
    /// Starts the first interval now.
    pub fn new(latencies: &Latencies) -> Self {
        let seen = latencies.all.lock().clone();
        IntervalReader { seen }
    }

    /// Returns the latencies since the last call.
    pub fn next(&mut self, latencies: &Latencies) -> Window {
        let now = latencies.all.lock().clone();
        let mut new = now.clone();
        // Cannot fail, because counts only grow.
        let is_part = new.subtract(&self.seen).is_ok();
        self.seen = now;
        if !is_part || new.is_empty() {
            return Window::default();
        }
        let ms = |quantile| Some(new.value_at_quantile(quantile) as f64 / 1_000.0);
        Window {
            count: new.len(),
            p50_ms: ms(0.5),
            p99_ms: ms(0.99),
        }
    }
}

#[expect(clippy::expect_used, reason = "the bounds are constants that fit")]
fn empty() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LONGEST_US, 2).expect("bounds")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a failed test may panic")]

    use super::*;

    #[test]
    fn reader_returns_latencies_since_last_call() {
        let latencies = Latencies::new(::metrics::Histogram::noop());
        latencies.observe(Duration::from_secs(5));
        let mut reader = IntervalReader::new(&latencies);
        assert_eq!(reader.next(&latencies), Window::default());
        for ms in 1..=100 {
            latencies.observe(Duration::from_millis(ms));
        }
        let window = reader.next(&latencies);
        assert_eq!(window.count, 100);
        assert!(
            (49.0..=51.0).contains(&window.p50_ms.unwrap()),
            "{window:?}"
        );
        assert!(
            (98.0..=100.0).contains(&window.p99_ms.unwrap()),
            "{window:?}"
        );
        latencies.observe(Duration::from_secs(600));
        let window = reader.next(&latencies);
        assert_eq!(window.count, 1);
        assert!(
            (59_000.0..=61_000.0).contains(&window.p50_ms.unwrap()),
            "{window:?}"
        );
        assert_eq!(reader.next(&latencies).count, 0);
    }
}
