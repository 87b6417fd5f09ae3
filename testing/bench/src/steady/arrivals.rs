//! Synced appends that arrive when they like, also during a sync.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, value_parser};
use raft_rocks_bench::disk;
use serde::{Deserialize, Serialize};

use super::figures::Figures;
use super::starts::age;
use crate::child::ENTRY_BYTES;
use crate::clients::{Client, Shape};
use crate::contenders::{self, Contender, Setup, Store};
use crate::entries::{Noise, Source};

/// The measurement begins after its duration divided by this number.
const WARM_UP_DIVISOR: u32 = 8;

#[derive(Args, Serialize, Deserialize)]
pub struct Arrivals {
    /// Mean rate of appends that arrive at random times
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = value_parser!(u32).range(..=1_000_000))]
    per_second: u32,
    /// Number of clients, each of which appends again after its last append is durable
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = value_parser!(u32).range(..=1_000_000))]
    clients: u32,
    /// Mean time until a client returns, as over a network; each delay is a half to one and a half times that
    #[arg(long, value_name = "US", default_value_t = 300)]
    delay_us: u32,
    /// Number of groups; each append has one entry of 256 bytes for any of them
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = value_parser!(u64).range(1..=1 << 20))]
    groups: u64,
    /// Duration of the measurement
    #[arg(long, value_name = "MS", default_value_t = 2000, value_parser = value_parser!(u64).range(1..=600_000))]
    duration_ms: u64,
    /// Size of the entries that are appended and compacted before, so that the contenders reuse their files
    #[arg(long, value_name = "MIB", default_value_t = 100)]
    aged_mib: u64,
}

/// An append, by its planned time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Arrival {
    time: Instant,
    sender: Sender,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Sender {
    /// The next append follows at a random time, whatever happens to this one.
    Stranger,
    /// The next append follows the acknowledgement of this one.
    Client,
}

impl Arrivals {
    pub fn run(&self, store: Store, dir: &Path) -> Result<Figures> {
        ensure!(
            self.per_second > 0 || self.clients > 0,
            "nothing would arrive; pass --per-second, --clients or both"
        );

        // Group 0 only ages the files.
        let contender = contenders::open(store, dir, Setup::sliding(self.groups + 1, 1 << 20))?;
        let noise = Noise::new(1);
        age(
            &*contender,
            &mut Source::new(noise.clone(), 0),
            self.aged_mib,
        )?;
        let mut logs = Vec::from_iter((1..=self.groups).map(|group| Client::new(group, &noise)));

        // Linux would otherwise let each arrival come up to 50 us late.
        #[cfg(target_os = "linux")]
        nix::sys::prctl::set_timerslack(1000)?;

        let requests_before = disk::requests(dir);
        let duration = Duration::from_millis(self.duration_ms);
        let latencies = self.append_for(&*contender, &mut logs, duration)?;

        let mut figures = Figures::default();
        let count = latencies.len() as f64;
        figures.add("appends per second", count / duration.as_secs_f64());
        figures.add_latencies(latencies);

        let seconds = (duration + duration / WARM_UP_DIVISOR).as_secs_f64();
        figures.add_requests("requests per second", dir, requests_before, seconds);
        Ok(figures)
    }

    /// Submits each append at its planned time. Returns the latencies of those that were planned
    /// for the `duration` after the warm-up. Each counts from that planned time.
    fn append_for(
        &self,
        contender: &dyn Contender,
        logs: &mut [Client],
        duration: Duration,
    ) -> Result<Vec<Duration>> {
        let mut random = fastrand::Rng::with_seed(1);
        let start = Instant::now();
        let measured =
            start + duration / WARM_UP_DIVISOR..start + duration / WARM_UP_DIVISOR + duration;

        let mut planned = BinaryHeap::new();
        let clients = std::iter::repeat_n(Sender::Client, self.clients as usize);
        for sender in clients.chain((self.per_second > 0).then_some(Sender::Stranger)) {
            planned.push(Reverse(self.next_arrival(sender, start, &mut random)));
        }

        let (acknowledge, acknowledgements) = mpsc::channel::<(Arrival, Instant, Result<()>)>();
        let mut in_flight = 0_usize;
        let mut latencies = Vec::new();
        loop {
            let next = planned
                .peek()
                .map(|Reverse(arrival): &Reverse<Arrival>| *arrival);
            let next = next.filter(|arrival| arrival.time < measured.end);
            let timeout = match next {
                Some(arrival) => arrival.time.saturating_duration_since(Instant::now()),
                None if in_flight == 0 => return Ok(latencies),
                None => Duration::MAX,
            };

            if let Ok((arrival, end, result)) = acknowledgements.recv_timeout(timeout) {
                result?;
                in_flight -= 1;
                if measured.contains(&arrival.time) {
                    latencies.push(end - arrival.time);
                }
                if arrival.sender == Sender::Client {
                    planned.push(Reverse(self.next_arrival(Sender::Client, end, &mut random)));
                }
            } else if let Some(Reverse(arrival)) = planned.pop() {
                if arrival.sender == Sender::Stranger {
                    let next = self.next_arrival(Sender::Stranger, arrival.time, &mut random);
                    planned.push(Reverse(next));
                }

                let log = random.choice(&mut *logs).context("no group")?;
                let (group, entries, hard_state) = log.next(Shape::ready(1, ENTRY_BYTES, 1));
                let acknowledge = acknowledge.clone();
                let done = move |result| drop(acknowledge.send((arrival, Instant::now(), result)));
                contender.submit(group, entries, hard_state, Box::new(done))?;
                in_flight += 1;
            }
        }
    }

    /// Plans the append of a sender whose delay begins at `from`.
    fn next_arrival(&self, sender: Sender, from: Instant, random: &mut fastrand::Rng) -> Arrival {
        let seconds = match sender {
            // Exponential gaps make the arrivals independent of each other.
            Sender::Stranger => -(1.0 - random.f64()).ln() / f64::from(self.per_second),
            Sender::Client => (0.5 + random.f64()) * f64::from(self.delay_us) / 1e6,
        };
        Arrival {
            time: from + Duration::from_secs_f64(seconds),
            sender,
        }
    }
}
