//! Overload and slow links at their real sizes, with the default ticks and timeouts.
//! `make fullsize` runs these tests, which print their figures.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raft_rocks_grpc::{Consistency, Machine, Node, Options};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::admission::{Results, Slow, applied_count};
use crate::cluster::{Cluster, new_address, prepared_of};
use crate::operator::noise;
use crate::own_server::serve_at;

const MIB: usize = 1 << 20;
const LOAD_TIME: Duration = Duration::from_secs(25);

fn with_default_ticks(options: Options) -> Options {
    options.tick(Duration::from_millis(100))
}

/// Lets clients on `nodes` send `command` again and again. Returns their results, and the rate of
/// their successes per second.
async fn run_clients(
    nodes: &[&Node<Slow>],
    clients: usize,
    command: &[u8],
    time: Duration,
) -> (Results, f64) {
    let started = Instant::now();
    let results = Arc::new(Mutex::new(Results::default()));

    let mut tasks = JoinSet::new();
    for node in nodes.iter().cycle().take(clients) {
        let node = (*node).clone();
        let command = command.to_vec();
        let results = Arc::clone(&results);
        tasks.spawn(async move {
            while started.elapsed() < time {
                let result = node.propose(command.clone()).await;
                results.lock().count(result);
            }
        });
    }

    sleep_until(started + time).await;
    let rate = results.lock().succeeded as f64 / time.as_secs_f64();
    tasks.join_all().await;
    (std::mem::take(&mut *results.lock()), rate)
}

/// Reads on all nodes until it is cancelled, and keeps the longest time in `slowest`.
async fn keep_reading(cluster: &Cluster<Slow>, slowest: &mut Duration) {
    for node in cluster.nodes().values().cycle() {
        let started = Instant::now();
        node.rows(Consistency::Linearizable).await.unwrap();
        *slowest = started.elapsed().max(*slowest);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn overload_fails_without_an_effect_at_full_size() {
    for (millis, clients) in [(5, 3000), (50, 300)] {
        for (callers, numbers) in [
            ("all nodes", &[1, 2, 3][..]),
            ("leader", &[1]),
            ("follower", &[2]),
        ] {
            let mut cluster = prepared_of::<Slow>(3);
            cluster.set_options(with_default_ticks);
            let cluster = cluster.formed().await;
            let nodes = Vec::from_iter(numbers.iter().map(|number| cluster.node(*number)));
            let term = cluster.node(1).status().leading_term;

            // The overload comes first, so that it meets nodes without measurements.
            let mut slowest_read = Duration::ZERO;
            let command = [millis];
            let (results, rate) = tokio::select! {
                result = run_clients(&nodes, clients, &command, LOAD_TIME) => result,
                () = keep_reading(&cluster, &mut slowest_read) => unreachable!(),
            };
            let applied = applied_count(cluster.node(1)).await;
            let (_, usual_rate) = run_clients(&nodes, 50, &command, LOAD_TIME / 5).await;

            println!(
                "apply of {millis} ms, {clients} clients on {callers}: {applied} applied, \
                 {results:?}, {rate:.0}/s against {usual_rate:.0}/s with 50 clients, slowest read \
                 {slowest_read:.2?}"
            );
            assert!(results.succeeded * 100 >= applied * 95);
            assert_eq!(cluster.node(1).status().leading_term, term);
        }
    }
}

/// The way into one node, which all its connections share.
#[derive(Clone)]
struct Path {
    bytes_per_second: f64,
    delay: Duration,
    /// The time at which the bytes so far have passed.
    busy_until: Arc<Mutex<Instant>>,
}

impl Path {
    fn new(bytes_per_second: f64, delay: Duration) -> Path {
        Path {
            bytes_per_second,
            delay,
            busy_until: Arc::new(Mutex::new(Instant::now())),
        }
    }

    async fn relay(self, listener: TcpListener, target: String) {
        while let Ok((client, _)) = listener.accept().await {
            let Ok(server) = TcpStream::connect(&target).await else {
                continue;
            };
            client.set_nodelay(true).unwrap();
            server.set_nodelay(true).unwrap();

            let (from_client, to_client) = client.into_split();
            let (from_server, to_server) = server.into_split();
            tokio::spawn(self.clone().carry(from_client, to_server));
            tokio::spawn(Path::new(f64::INFINITY, self.delay).carry(from_server, to_client));
        }
    }

    async fn carry(self, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
        let (queue, mut in_flight) = mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
        tokio::spawn(async move {
            while let Some((arrival, bytes)) = in_flight.recv().await {
                sleep_until(arrival).await;
                if to.write_all(&bytes).await.is_err() {
                    return;
                }
            }
        });

        let mut buffer = vec![0; 64 << 10];
        while let Ok(len @ 1..) = from.read(&mut buffer).await {
            let passed = self.occupy(len);
            if queue
                .send((passed + self.delay, buffer[..len].to_vec()))
                .is_err()
            {
                return;
            }
            if passed > Instant::now() {
                sleep_until(passed).await;
            }
        }
    }

    /// Returns the time at which `len` further bytes have passed.
    fn occupy(&self, len: usize) -> Instant {
        let mut busy_until = self.busy_until.lock();
        let time = Duration::from_secs_f64(len as f64 / self.bytes_per_second);
        *busy_until = Instant::now().max(*busy_until) + time;
        *busy_until
    }
}

/// Forms a cluster of three in separate tonic servers, each behind a path.
async fn form_behind<M: Machine + Default>(bytes_per_second: f64, delay: Duration) -> Cluster<M> {
    let mut cluster = prepared_of(3);
    cluster.set_options(|options| with_default_ticks(options).without_listener());

    for number in 1..=3 {
        let listen = new_address();
        let listener = TcpListener::bind(cluster.address(number)).await.unwrap();
        tokio::spawn(Path::new(bytes_per_second, delay).relay(listener, listen.clone()));
        serve_at(&cluster.start(number).await, &listen, None);
    }
    cluster.formed().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn large_commands_on_slow_links_cause_no_election_at_full_size() {
    let cluster = form_behind::<Slow>(10e6 / 8.0, Duration::ZERO).await;
    let term = cluster.node(1).status().leading_term;
    let command = |seed| [vec![0], noise(seed, 7 * MIB / 2)].concat();

    for number in [1, 2] {
        let started = Instant::now();
        for seed in 0..5 {
            cluster.node(number).propose(command(seed)).await.unwrap();
        }
        println!("node {number}, one by one: {:.1?}", started.elapsed());

        // The link alone needs 15 s for these, which exceeds the default timeout.
        let started = Instant::now();
        let mut calls = JoinSet::new();
        for seed in 0..5 {
            let node = cluster.node(number).with_timeout(Duration::from_secs(120));
            calls.spawn(async move { node.propose(command(seed)).await.unwrap() });
        }
        calls.join_all().await;
        println!("node {number}, all at once: {:.1?}", started.elapsed());
    }

    assert_eq!(cluster.node(1).status().leading_term, term);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn long_round_trip_carries_the_window_at_full_size() {
    let cluster = form_behind::<Slow>(f64::INFINITY, Duration::from_millis(100)).await;

    for (len, clients) in [(16 << 10, 1024), (256 << 10, 64), (MIB, 16)] {
        let command = [vec![0], noise(1, len - 1)].concat();
        let (results, rate) = run_clients(&[cluster.node(1)], clients, &command, LOAD_TIME).await;

        let mib_per_second = rate * len as f64 / MIB as f64;
        println!("{clients} clients, {len} bytes: {mib_per_second:.1} of 40 MiB/s, {results:?}");
        assert_eq!(results.unknown + results.without_effect, 0);
    }
}

/// Regression: with the shorter timeout, one command ran at a time.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes half a minute"]
async fn short_timeout_keeps_the_rate_of_a_long_round_trip_at_full_size() {
    let mut rates = Vec::new();
    for timeout in [1, 2].map(Duration::from_secs) {
        let cluster = form_behind::<Slow>(f64::INFINITY, Duration::from_millis(100)).await;
        let node = cluster.node(1).with_timeout(timeout);
        cluster.node(1).propose([0]).await.unwrap();

        let (results, rate) = run_clients(&[&node], 32, &[0], Duration::from_secs(10)).await;
        println!("timeout of {timeout:?}: {rate:.0}/s, {results:?}");
        rates.push(rate);
    }

    assert!(rates[0] >= 0.9 * rates[1]);
}
