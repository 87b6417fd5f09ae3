//! Turns of contenders, and statistics of their samples.

use std::sync::mpsc;
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use crate::results::Spread;
use crate::statistics::{median, percentile};

/// The samples of one contender in one scenario.
#[derive(Debug, Default)]
pub struct Samples {
    micros: Vec<f64>,
    /// The median of each turn.
    medians: Vec<f64>,
    rates: Vec<f64>,
}

impl Samples {
    /// Adds a turn with its latencies and its rate in entries or requests per second.
    pub fn add(&mut self, nanos: impl IntoIterator<Item = f64>, per_s: Option<f64>) {
        let micros = Vec::from_iter(nanos.into_iter().map(|nanos| nanos / 1e3));
        self.micros.extend(&micros);
        self.medians.push(median(micros));
        self.rates.extend(per_s);
    }

    /// Returns the median of all latencies, with the range of the medians of the turns.
    pub fn p50_us(&self) -> Spread {
        Spread {
            value: self.percentile_us(50),
            ..Spread::of(self.medians.clone())
        }
    }

    /// Returns the 99th percentile of all latencies.
    pub fn p99_us(&self) -> Spread {
        Spread::pooled(self.percentile_us(99), self.medians.len())
    }

    /// Returns both percentiles, and the rate of the median turn if the turns have rates.
    pub fn figures(&self) -> Vec<(&'static str, Spread)> {
        let mut figures = vec![("p50, us", self.p50_us()), ("p99, us", self.p99_us())];
        if !self.rates.is_empty() {
            figures.push(("per second", Spread::of(self.rates.clone())));
        }
        figures
    }

    fn percentile_us(&self, percent: usize) -> f64 {
        let mut ordered = self.micros.clone();
        ordered.sort_unstable_by(f64::total_cmp);
        percentile(&ordered, percent)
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
    use std::collections::BTreeMap;

    use super::*;

    /// The median latencies of the three turns are 1.5, 0.5 and 1 microseconds.
    #[test]
    fn figures_have_rate_of_median_turn() {
        let mut samples = Samples::default();
        for rate in [30.0, 10.0, 20.0] {
            samples.add([0.0, 50.0 * rate, 9000.0], Some(rate));
        }

        let figures = BTreeMap::from_iter(samples.figures());
        let (rate, p50) = (figures["per second"], figures["p50, us"]);
        assert_eq!((rate.value, rate.rounds), (20.0, 3));
        assert_eq!((p50.value, p50.range), (1.0, [0.5, 1.5]));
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
