//! The rule under simulated loads, with a simulated clock.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use super::{Gathering, SPIN_TIME_MAX, Step};

const SYNC_TIME: Duration = Duration::from_millis(2);

/// The syncs of one measurement.
const SYNCS: u32 = 2000;

/// A source of entries.
#[derive(Clone, Copy)]
enum Load {
    /// Single entries at random times, with this mean rate per second.
    Random(f64),
    /// This many clients, each of which sends its next entry 0.15 to 0.45 ms after the last one is
    /// acknowledged.
    Clients(usize),
    /// One caller that sends its next Ready of 1 to 100 entries after each acknowledgement.
    Readies,
}

/// The means over the syncs of a measurement.
struct Means {
    delay: Duration,
    entries: f64,
}

/// A committer whose writes take no time.
struct Committer {
    gathering: Gathering,
    now: Duration,
    /// The time and the entries of each future request.
    arrivals: BinaryHeap<Reverse<(Duration, usize)>>,
    queued_entries: usize,
    load: Load,
    random: fastrand::Rng,
}

impl Committer {
    fn new() -> Self {
        Committer {
            gathering: Gathering::default(),
            now: Duration::ZERO,
            arrivals: BinaryHeap::new(),
            queued_entries: 0,
            load: Load::Readies,
            random: fastrand::Rng::with_seed(1),
        }
    }

    /// Replaces the load, and measures it. Clients begin at random times within two syncs.
    fn run(&mut self, load: Load) -> Means {
        self.load = load;
        self.arrivals.clear();
        self.queued_entries = 0;
        let sources = match load {
            Load::Clients(count) => count,
            Load::Random(_) | Load::Readies => 1,
        };
        for _ in 0..sources {
            let delay = 2 * SYNC_TIME.mul_f64(self.random.f64());
            self.arrivals.push(Reverse((self.now + delay, 1)));
        }

        let mut delay = Duration::ZERO;
        let mut entries = 0;
        for _ in 0..SYNCS {
            delay += self.wait();
            entries += self.sync();
        }
        Means {
            delay: delay / SYNCS,
            entries: entries as f64 / f64::from(SYNCS),
        }
    }

    /// Waits for a request, and then as the rule says. Returns the time of the second wait.
    fn wait(&mut self) -> Duration {
        if self.queued_entries == 0 {
            self.arrive_by(Duration::MAX);
        }

        let start = self.now;
        while self.gathering.is_incomplete() {
            let end = match self.gathering.next_step(self.now, SYNC_TIME) {
                Step::SpinUntil(end) => end,
                Step::SleepFor(time) => self.now + time,
                Step::Sync => break,
            };
            while self.arrive_by(end) == Some(false) {}
        }

        let delay = self.now - start;
        assert!(delay <= SYNC_TIME / 2, "{delay:?}");
        delay
    }

    /// Syncs and acknowledges the queued entries, and returns their number.
    fn sync(&mut self) -> usize {
        let entries = std::mem::take(&mut self.queued_entries);
        let end = self.now + SYNC_TIME;
        while self.arrive_by(end).is_some() {}

        self.gathering.expect(entries);
        match self.load {
            Load::Random(_) => {}
            Load::Clients(_) => {
                for _ in 0..entries {
                    let delay = Duration::from_micros(self.random.u64(150..450));
                    self.arrivals.push(Reverse((end + delay, 1)));
                }
            }
            Load::Readies => {
                let next = self.random.usize(1..=100);
                self.arrivals.push(Reverse((end, next)));
            }
        }
        entries
    }

    /// Advances the clock to the next request, and returns whether that wakes the committer.
    /// Advances it to `end` and returns `None` if no request comes by then.
    fn arrive_by(&mut self, end: Duration) -> Option<bool> {
        let next = self.arrivals.peek().map(|Reverse(arrival)| *arrival);
        let Some((time, entries)) = next.filter(|(time, _)| *time <= end) else {
            self.now = end;
            return None;
        };

        self.arrivals.pop();
        self.now = time;
        self.queued_entries += entries;
        if let Load::Random(rate) = self.load {
            let gap = Duration::from_secs_f64(-(1.0 - self.random.f64()).ln() / rate);
            self.arrivals.push(Reverse((time + gap, 1)));
        }
        Some(self.gathering.count_arrival(entries))
    }
}

/// Without the back-off, most syncs would be late by a half.
#[test]
fn wait_ends_under_random_arrivals() {
    for rate in [100.0, 500.0, 1000.0, 4000.0, 100_000.0] {
        let delay = Committer::new().run(Load::Random(rate)).delay;
        assert!(delay < SYNC_TIME / 25, "{delay:?} at {rate} per second");
    }
}

/// Without a wait, a sync would cover half of the clients.
#[test]
fn wait_returns_when_the_clients_do() {
    for clients in [2, 8, 32, 1000] {
        let mut committer = Committer::new();
        committer.run(Load::Random(4000.0));

        let entries = committer.run(Load::Clients(clients)).entries;
        assert!(entries > 0.95 * clients as f64, "{entries} of {clients}");

        let delay = committer.run(Load::Random(4000.0)).delay;
        assert!(delay < SYNC_TIME / 25, "{delay:?} after {clients} clients");
    }
}

/// Half of these Readies have the expected entries, which must not count as a successful wait.
#[test]
fn lone_caller_with_readies_of_any_size_is_hardly_delayed() {
    let delay = Committer::new().run(Load::Readies).delay;
    assert!(delay < SYNC_TIME / 25, "{delay:?}");
}

#[test]
fn stragglers_get_a_sixteenth_of_a_sync() {
    let mut gathering = Gathering::default();
    gathering.expect(32);
    gathering.next_step(Duration::ZERO, SYNC_TIME);

    let now = SYNC_TIME / 10;
    assert!(gathering.count_arrival(28));

    let grace = SYNC_TIME / 16;
    assert_eq!(gathering.next_step(now, SYNC_TIME), Step::SleepFor(grace));
    assert_eq!(gathering.next_step(now + grace, SYNC_TIME), Step::Sync);
}

/// Regression: the committer spun for half of each sync, which took a third of a core on a slow
/// disk.
#[test]
fn spinning_does_not_grow_with_the_time_of_a_sync() {
    for limit in [1, 100].map(Duration::from_millis) {
        let mut gathering = Gathering::default();
        gathering.expect(2);
        let mut step_at = |now| gathering.next_step(now, 2 * limit);

        let rest = limit - SPIN_TIME_MAX;
        assert_eq!(step_at(Duration::ZERO), Step::SpinUntil(SPIN_TIME_MAX));
        assert_eq!(step_at(SPIN_TIME_MAX), Step::SleepFor(rest));
        assert_eq!(step_at(limit), Step::Sync);
    }
}
