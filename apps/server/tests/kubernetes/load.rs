//! Clients that write new keys through the ready endpoints of the Service.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use raft_rocks_server::testing::exchange;
use raft_rocks_testkit::until_work_ends;

use crate::control_plane::{endpoints, pause, socket};

pub const WRITERS: usize = 4;
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// A client gives up on an address that has disappeared with its pod after this time.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
/// This outlasts the timeout of the server.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Load {
    next_key: AtomicUsize,
    /// The acknowledged keys, with the times of their replies in ascending order.
    acknowledged: Mutex<Vec<(String, Instant)>>,
}

impl Load {
    /// Writes until `stop` is set. After a failure, the writer turns to the next endpoint.
    pub fn write(&self, writer: usize, stop: &AtomicBool) {
        let mut choice = writer;
        while !stop.load(Ordering::Relaxed) {
            let ready = endpoints("db-clients");
            match choice.checked_rem(ready.len()) {
                Some(position) => drop(self.write_to(&ready[position].1, stop)),
                None => pause(CONNECT_TIMEOUT),
            }
            choice += 1;
        }
    }

    fn write_to(&self, ip: &str, stop: &AtomicBool) -> std::io::Result<()> {
        let address = socket(ip, 7481);
        let mut stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        let mut replies = BufReader::new(stream.try_clone()?).lines();

        while !stop.load(Ordering::Relaxed) {
            let key = format!("k{}", self.next_key.fetch_add(1, Ordering::Relaxed));
            stream.write_all(format!("SET {key} v\r\n").as_bytes())?;
            if replies.next().transpose()?.as_deref() != Some("+OK") {
                break;
            }

            self.acknowledged
                .lock()
                .unwrap()
                .push((key, Instant::now()));
            pause(WRITE_INTERVAL);
        }
        Ok(())
    }

    /// Waits for a further write, and returns the longest time without one since `start`.
    pub fn longest_pause(&self, start: Instant) -> Duration {
        let end = Instant::now();
        let times = until_work_ends("a write", || {
            let acknowledged = self.acknowledged.lock().unwrap();
            let times = Vec::from_iter(acknowledged.iter().map(|(_, time)| *time));
            (times.last() > Some(&end)).then_some(times)
        });

        let mut longest = Duration::ZERO;
        let mut previous = start;
        for time in times.into_iter().filter(|time| *time > start) {
            longest = longest.max(time - previous);
            previous = time;
        }
        longest
    }

    /// Asserts that each ready pod has all acknowledged keys, and returns their number.
    pub fn check(&self) -> usize {
        let acknowledged = self.acknowledged.lock().unwrap().clone();
        for (pod, ip) in endpoints("db-clients") {
            let keys = keys_at(&ip);
            let lost = acknowledged.iter().find(|(key, _)| !keys.contains(key));
            assert_eq!(lost, None, "{pod}");
        }
        acknowledged.len()
    }

    /// Forgets the keys that the pod at `ip` lacks, if they were acknowledged after `since`.
    /// Returns their number.
    pub fn accept_loss(&self, ip: &str, since: Instant) -> usize {
        let read_time = Instant::now();
        let keys = keys_at(ip);
        let mut acknowledged = self.acknowledged.lock().unwrap();

        let is_lost = |(key, time): &mut (String, Instant)| {
            (since..read_time).contains(time) && !keys.contains(key)
        };
        acknowledged.extract_if(.., is_lost).count()
    }
}

/// Returns all keys, by a linearizable read.
pub fn keys_at(ip: &str) -> BTreeSet<String> {
    until_work_ends("a read", || {
        let reply = exchange(&socket(ip, 7481).to_string(), b"KEYS *\r\nQUIT\r\n")?;
        let is_list = reply.starts_with('*');
        is_list.then(|| BTreeSet::from_iter(reply.lines().map(String::from)))
    })
}
