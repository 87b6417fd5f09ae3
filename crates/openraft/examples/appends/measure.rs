//! Measures durable appends of one entry each.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::Poll;
use std::time::{Duration, Instant};

/// The duration of a measurement. It is short, because many disks slow down after a few seconds of
/// syncs.
const BURST: Duration = Duration::from_millis(300);
const BURSTS: usize = 9;

/// Prints the median of durable appends per second, with 1, 8 and 64 at a time. `append` gets the
/// index of its entry, and ends once it is durable.
pub async fn measure<F: Future<Output = ()> + 'static>(append: impl Fn(u64) -> F) {
    let mut next = 0;
    for in_flight in [1, 8, 64] {
        let mut rates = Vec::new();
        for _ in 0..BURSTS {
            let first = next;
            let start = Instant::now();
            run(&append, &mut next, in_flight).await;
            rates.push((next - first) as f64 / start.elapsed().as_secs_f64());
            tokio::time::sleep(BURST).await;
        }
        rates.sort_by(f64::total_cmp);
        let median = rates.get(BURSTS / 2).copied().unwrap_or_default();
        println!("{in_flight} {median:.0}");
    }
}

async fn run<F: Future<Output = ()> + 'static>(
    append: &impl Fn(u64) -> F,
    next: &mut u64,
    in_flight: usize,
) {
    let start = Instant::now();
    let mut waiting: VecDeque<Pin<Box<F>>> = VecDeque::new();
    while start.elapsed() < BURST {
        if waiting.len() == in_flight
            && let Some(oldest) = waiting.pop_front()
        {
            oldest.await;
        }
        let mut appending = Box::pin(append(*next));
        *next += 1;
        // The first poll submits the entry.
        let polled = poll_fn(|context| Poll::Ready(appending.as_mut().poll(context))).await;
        if polled.is_pending() {
            waiting.push_back(appending);
        }
    }
    for appending in waiting {
        appending.await;
    }
}
