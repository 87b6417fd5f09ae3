//! Latency histograms that can be read in intervals.

use std::sync::{Arc, Weak};
use std::time::Duration;

use hdrhistogram::Histogram;
use parking_lot::Mutex;

/// Upper bound in microseconds; longer latencies count as this.
const LONGEST_US: u64 = 60_000_000;
/// Precision of the histograms.
const SIGNIFICANT_DIGITS: u8 = 2;

/// The latencies of one kind of event.
pub struct Latencies {
    /// The current interval of each reader.
    intervals: Mutex<Vec<Weak<Mutex<Histogram<u64>>>>>,
    /// All latencies since the start, for `/metrics`.
    exported: ::metrics::Histogram,
}

impl Latencies {
    /// Creates an empty histogram.
    pub fn new(exported: ::metrics::Histogram) -> Self {
        Latencies {
            intervals: Mutex::default(),
            exported,
        }
    }

    /// Adds one latency.
    pub fn observe(&self, latency: Duration) {
        let us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        for interval in self.intervals.lock().iter().filter_map(Weak::upgrade) {
            // Recording cannot fail, because the histogram grows.
            let _ = interval.lock().record(us.min(LONGEST_US));
        }
        self.exported.record(latency.as_secs_f64());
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
    interval: Arc<Mutex<Histogram<u64>>>,
}

impl IntervalReader {
    /// Starts the first interval now.
    pub fn new(latencies: &Latencies) -> Self {
        let interval = Arc::new(Mutex::new(empty()));
        let mut intervals = latencies.intervals.lock();
        intervals.retain(|other| other.strong_count() > 0);
        intervals.push(Arc::downgrade(&interval));
        IntervalReader { interval }
    }

    /// Returns the latencies since the last call.
    pub fn take(&mut self) -> Window {
        let histogram = std::mem::replace(&mut *self.interval.lock(), empty());
        if histogram.is_empty() {
            return Window::default();
        }

        let ms = |quantile| Some(histogram.value_at_quantile(quantile) as f64 / 1_000.0);
        Window {
            count: histogram.len(),
            p50_ms: ms(0.5),
            p99_ms: ms(0.99),
        }
    }
}

/// Returns a histogram that grows with its values.
#[expect(clippy::expect_used, reason = "the precision is a constant that fits")]
fn empty() -> Histogram<u64> {
    Histogram::new(SIGNIFICANT_DIGITS).expect("precision")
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
        assert_eq!(reader.take(), Window::default());

        for ms in 1..=100 {
            latencies.observe(Duration::from_millis(ms));
        }
        let window = reader.take();
        assert_eq!(window.count, 100);
        assert!(
            (49.0..=51.0).contains(&window.p50_ms.unwrap()),
            "{window:?}"
        );
        assert!(
            (98.0..=100.0).contains(&window.p99_ms.unwrap()),
            "{window:?}"
        );

        // A latency above `LONGEST_US` counts as that limit of one minute.
        latencies.observe(Duration::from_secs(600));
        let window = reader.take();
        assert_eq!(window.count, 1);
        assert!(
            (59_000.0..=61_000.0).contains(&window.p50_ms.unwrap()),
            "{window:?}"
        );
        assert_eq!(reader.take().count, 0);
    }

    #[test]
    fn readers_have_separate_intervals() {
        let latencies = Latencies::new(::metrics::Histogram::noop());
        let mut first = IntervalReader::new(&latencies);
        let mut second = IntervalReader::new(&latencies);
        latencies.observe(Duration::ZERO);
        assert_eq!(first.take().count, 1);

        drop(first);
        latencies.observe(Duration::from_millis(1));
        assert_eq!(second.take().count, 2);
    }
}
