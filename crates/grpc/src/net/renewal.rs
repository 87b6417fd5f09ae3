//! The task that follows the files of a node's certificates, and warns before they expire.

use std::convert::Infallible;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use tokio::time::sleep;

use super::rate_limited_log::RateLimitedLog;
use super::tls::Tls;

const WARNING_INTERVAL: Duration = Duration::from_secs(600);
/// The warnings begin when this fraction of the validity is left.
const LAST_PART_DIVISOR: u32 = 10;

/// Checks the certificates of the node at `address` once per `interval`.
pub(crate) async fn run(tls: &Tls, address: &str, interval: Duration) -> Infallible {
    let expiring_log = RateLimitedLog::new(WARNING_INTERVAL);
    let expired_log = RateLimitedLog::new(WARNING_INTERVAL);
    let mut last_problem = None;

    loop {
        let result = tls.reload().await;
        if let Ok(true) = result {
            log::info!("the node at {address} uses its new certificates");
        }

        // A problem is logged once, because it usually lasts until an operator acts.
        let problem = result.err().map(|error| error.to_string());
        if let Some(text) = &problem
            && problem != last_problem
        {
            log::warn!("the node at {address} keeps its old certificates: {text}");
        }
        last_problem = problem;

        let validity = tls.validity();
        let now = SystemTime::now();
        let log = if now > validity.end {
            &expired_log
        } else {
            &expiring_log
        };
        if let Some(state) = near_expiry(validity, now) {
            log.warn(|| {
                format!(
                    "the certificate of the node at {address} {state}; renew it, because new \
                     connections need a valid one"
                )
            });
        }
        sleep(interval).await;
    }
}

/// Describes the expiry of a certificate, once it is in the last part of its validity.
fn near_expiry(validity: Range<SystemTime>, now: SystemTime) -> Option<String> {
    let Ok(left) = validity.end.duration_since(now) else {
        return Some("has expired".to_owned());
    };

    let whole = validity.end.duration_since(validity.start).ok()?;
    if left > whole / LAST_PART_DIVISOR {
        return None;
    }
    Some(format!(
        "expires in {:.1} hours",
        left.as_secs_f64() / 3600.0
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_begins_in_the_last_tenth_of_the_validity() {
        let hour = |hours: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(hours * 3600);
        let warning_at = |hours| near_expiry(hour(100)..hour(200), hour(hours));

        assert_eq!(warning_at(189), None);
        assert_eq!(warning_at(191).unwrap(), "expires in 9.0 hours");
        assert_eq!(warning_at(201).unwrap(), "has expired");
    }
}
