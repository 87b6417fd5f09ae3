//! A proxy between two nodes that forwards a limited number of bytes.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread;

pub struct Proxy {
    left: Arc<AtomicI64>,
}

impl Proxy {
    pub fn start(at: &str, to: &str, bytes: i64) -> Self {
        let listener = TcpListener::bind(at).unwrap();
        let left = Arc::new(AtomicI64::new(bytes));
        let to = to.to_owned();
        let shared = Arc::clone(&left);
        thread::spawn(move || {
            for client in listener.incoming() {
                let (Ok(client), Ok(server)) = (client, TcpStream::connect(&to)) else {
                    continue;
                };
                let from_server = server.try_clone().unwrap();
                let to_client = client.try_clone().unwrap();
                let left = Arc::clone(&shared);
                thread::spawn(move || pump(client, server, &left));
                thread::spawn(move || pump(from_server, to_client, &AtomicI64::new(i64::MAX)));
            }
        });
        Proxy { left }
    }

    pub fn is_exhausted(&self) -> bool {
        self.left.load(Ordering::Relaxed) <= 0
    }

    pub fn remove_limit(&self) {
        self.left.store(i64::MAX, Ordering::Relaxed);
    }
}

/// Discards bytes beyond the limit and keeps the connection open.
fn pump(mut from: TcpStream, mut to: TcpStream, left: &AtomicI64) {
    let mut bytes = [0; 16 << 10];
    let mut is_cut = false;
    while let Ok(read @ 1..) = from.read(&mut bytes) {
        is_cut |= left.fetch_sub(read as i64, Ordering::Relaxed) <= 0;
        if !is_cut && to.write_all(&bytes[..read]).is_err() {
            break;
        }
    }
    // The shutdown fails if the receiver has closed the connection already.
    let _ = to.shutdown(Shutdown::Both);
}
