//! Turns of contenders, and statistics of their samples.

use std::sync::mpsc;
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use crate::statistics::{median, percentile, range};

/// The samples of one contender in one scenario.
#[derive(Debug, Default)]
pub struct Samples {
    nanos: Vec<f64>,
    /// The median of each turn.
    medians: Vec<f64>,
    rates: Vec<f64>,
    rounds: u32,
}

/// Statistics of samples.
#[derive(Clone, Debug)]
pub struct Summary {
    /// Median latency in microseconds.
    pub p50_us: f64,
    /// The lowest and the highest median of a turn.
    pub p50_range_us: [f64; 2],
    /// 99th percentile of the latency in microseconds.
    pub p99_us: f64,
    /// Entries per second, the median of the turns; `None` without appends.
    pub per_s: Option<f64>,
    /// Number of turns.
    pub rounds: u32,
    /// Percentiles 0 to 99 of the latency in microseconds.
    pub percentiles: Vec<f64>,
}

impl Samples {
    /// Adds a turn with its latencies and its rate in entries per second.
    pub fn add(&mut self, nanos: impl IntoIterator<Item = f64>, per_s: Option<f64>) {
        let nanos = Vec::from_iter(nanos);
        self.nanos.extend(&nanos);
        self.medians.push(median(nanos));
        self.rates.extend(per_s);
        self.rounds += 1;
    }

    /// Computes the statistics.
    pub fn summary(mut self) -> Summary {
        self.nanos.sort_unstable_by(f64::total_cmp);
        self.rates.sort_unstable_by(f64::total_cmp);
        let micros = |percent: usize| percentile(&self.nanos, percent) / 1e3;
        Summary {
            p50_us: micros(50),
            p50_range_us: range(self.medians).map(|nanos| nanos / 1e3),
            p99_us: micros(99),
            per_s: (!self.rates.is_empty()).then(|| percentile(&self.rates, 50)),
            rounds: self.rounds,
            percentiles: (0..100).map(micros).collect(),
        }
    }
}

/// Waits without load on the disk. The sync budget of a shared disk recovers with time alone.
pub fn idle(duration: Duration) {
    let (_sender, receiver) = mpsc::channel::<()>();
    let _ = receiver.recv_timeout(duration);
}

/// Gives each contender one turn per round. The order is random in each round, so that no contender
/// always follows one that leaves the disk busy.
pub fn take_turns<T>(
    contenders: &mut [T],
    rounds: u32,
    seed: u64,
    mut turn: impl FnMut(&mut T) -> Result<()>,
) -> Result<()> {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut order: Vec<&mut T> = contenders.iter_mut().collect();
    for _ in 0..rounds {
        random.shuffle(&mut order);
        for contender in &mut order {
            turn(contender)?;
        }
    }
    Ok(())
}

/// Measures the duration of a call.
pub fn timed<T>(run: impl FnOnce() -> Result<T>) -> Result<(T, Duration)> {
    let start = Instant::now();
    let result = run()?;
    Ok((result, start.elapsed()))
}

/// Waits for the result of a thread, and turns its panic into an error.
pub fn join<T>(thread: ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread
        .join()
        .unwrap_or_else(|_| Err(anyhow!("a thread panicked")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The median latencies of the three turns are 1.5, 0.5 and 1 microseconds.
    #[test]
    fn summary_has_rate_of_median_turn() {
        let mut samples = Samples::default();
        for rate in [30.0, 10.0, 20.0] {
            samples.add([0.0, 50.0 * rate, 9000.0], Some(rate));
        }

        let summary = samples.summary();
        assert_eq!((summary.per_s, summary.rounds), (Some(20.0), 3));
        assert_eq!((summary.p50_us, summary.p50_range_us), (1.0, [0.5, 1.5]));
    }

    #[test]
    fn take_turns_gives_equal_turns() {
        let mut contenders = [("a", 0), ("b", 0), ("c", 0)];
        let turn = |(_, turns): &mut (&str, u32)| {
            *turns += 1;
            Ok(())
        };

        take_turns(&mut contenders, 5, 1, turn).unwrap();
        assert!(contenders.iter().all(|(_, turns)| *turns == 5));
    }
}
