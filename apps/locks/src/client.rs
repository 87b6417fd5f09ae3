//! A client, which repeats each call on one member after another.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

use crate::proto::locks_client::LocksClient;
use crate::proto::request::Operation;
use crate::proto::{
    Changes, Empty, EnableVersion, OpenSession, Position, RenewSession, Reply, Request,
};

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The time after which a call begins no further attempt. Its outcome is then unknown.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The connections to all members. Clones share them.
#[derive(Clone)]
pub struct Client {
    members: Vec<LocksClient<Channel>>,
    /// The position of the member that has last responded.
    preferred: Arc<AtomicUsize>,
}

impl Client {
    /// Prepares connections to the members at `HOST:PORT`.
    pub fn new(addresses: &[String]) -> Result<Self, tonic::transport::Error> {
        let mut members = Vec::new();
        for address in addresses {
            let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
            let endpoint = endpoint
                .connect_timeout(ATTEMPT_TIMEOUT)
                .timeout(ATTEMPT_TIMEOUT);
            members.push(LocksClient::new(endpoint.connect_lazy()));
        }

        let preferred = Arc::default();
        Ok(Client { members, preferred })
    }

    /// Opens a session. If a repetition opens a second one, the first just expires.
    pub async fn open(&self, ttl: Duration) -> Result<Session, Status> {
        let ttl_ms = ttl.as_millis() as u64;
        let opening =
            self.retry(|mut member| async move { member.open(OpenSession { ttl_ms }).await });

        Ok(Session {
            client: self.clone(),
            id: opening.await?.value,
            numbers: Mutex::default(),
        })
    }

    /// Returns all items, and the position from which to watch.
    pub async fn list(&self) -> Result<Changes, Status> {
        self.retry(|mut member| async move { member.list(Empty {}).await })
            .await
    }

    /// Waits for the changes after a position. Fails with `OutOfRange` if the history is gone.
    pub async fn watch(&self, index: u64) -> Result<Changes, Status> {
        self.retry(|mut member| async move { member.watch(Position { index }).await })
            .await
    }

    /// Opens the operations of a version. Fails with `FailedPrecondition` while a member lacks it.
    pub async fn enable(&self, version: u32) -> Result<Reply, Status> {
        self.retry(|mut member| async move { member.enable(EnableVersion { version }).await })
            .await
    }

    /// Repeats a call, whatever its outcome may have been, until a member responds or refuses it.
    async fn retry<T, F>(&self, call: impl Fn(LocksClient<Channel>) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let started = Instant::now();
        let members = self.members.iter().enumerate().cycle();

        for (position, member) in members.skip(self.preferred.load(Ordering::Relaxed)) {
            match call(member.clone()).await {
                Ok(response) => {
                    self.preferred.store(position, Ordering::Relaxed);
                    return Ok(response.into_inner());
                }
                Err(status) if is_refusal(&status) || started.elapsed() > CALL_TIMEOUT => {
                    return Err(status);
                }
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
        Err(Status::invalid_argument("pass the address of a member"))
    }
}

/// Returns whether every member would refuse the call in the same way.
fn is_refusal(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange
    )
}

/// A session, which any number of tasks can share.
pub struct Session {
    client: Client,
    id: u64,
    numbers: Mutex<Numbers>,
}

/// The numbers of a session's requests.
#[derive(Default)]
struct Numbers {
    last: u64,
    /// The requests that the client may still repeat.
    open: BTreeSet<u64>,
}

/// Keeps the number of a request open until it is dropped, also if its caller gives up.
struct OpenNumber<'a> {
    numbers: &'a Mutex<Numbers>,
    number: u64,
}

impl Drop for OpenNumber<'_> {
    fn drop(&mut self) {
        self.numbers.lock().open.remove(&self.number);
    }
}

impl Session {
    /// Gives the session its full time to live again, counted from before this call.
    pub async fn renew(&self) -> Result<Reply, Status> {
        let session = self.id;
        let renew = |mut member: LocksClient<_>| async move {
            member.renew(RenewSession { session }).await
        };
        self.client.retry(renew).await
    }

    /// Runs an operation on a lock or a counter, at most once.
    pub async fn execute(&self, name: &str, operation: Operation) -> Result<Reply, Status> {
        let (open, answered_below) = self.next_number();
        let request = Request {
            session: self.id,
            number: open.number,
            answered_below,
            name: name.to_owned(),
            operation: Some(operation),
        };

        // Each attempt has the same number.
        let attempt = |mut member: LocksClient<_>| {
            let request = request.clone();
            async move { member.execute(request).await }
        };
        self.client.retry(attempt).await
    }

    /// Returns a new number, and the lowest one that is still open.
    fn next_number(&self) -> (OpenNumber<'_>, u64) {
        let mut numbers = self.numbers.lock();
        numbers.last += 1;
        let number = numbers.last;
        numbers.open.insert(number);

        let lowest = numbers.open.first().copied().unwrap_or(number);
        let numbers = &self.numbers;
        (OpenNumber { numbers, number }, lowest)
    }
}
