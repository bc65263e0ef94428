//! The time limit of `quorate cluster create`, and its reports of what it is waiting for.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::output;

/// The default of `--timeout`. A node with 4,096 partitions has taken 40 seconds to join.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
/// The time limit of one request without `--timeout`. It is short, so that a wrong address is reported soon.
const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after which a wait is reported, and again if its subject has changed. A healthy step takes less.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// A step that has not finished by the deadline. Requests that it has sent may still take effect.
#[derive(Debug, thiserror::Error)]
#[error("--timeout expired while waiting for {0}")]
pub(super) struct Expired(String);

/// The time by which the command must end.
#[derive(Debug, Clone, Copy)]
pub(super) struct Deadline {
    started: Instant,
    limit: Duration,
    request_timeout: Duration,
}

impl Deadline {
    /// Starts the time limit for the given `--wait` and `--timeout`.
    pub(super) fn start(wait: Duration, timeout: Option<Duration>) -> Self {
        Self {
            started: Instant::now(),
            limit: wait.saturating_add(timeout.unwrap_or(DEFAULT_TIMEOUT)),
            request_timeout: timeout.map_or(DEFAULT_REQUEST_TIMEOUT, |timeout| timeout / 2),
        }
    }

    /// Returns the time limit of one request. It expires first, because the request's own error is more specific.
    pub(super) const fn request_timeout(self) -> Duration {
        self.request_timeout
    }

    /// Returns an earlier deadline, which leaves time for a short step after it.
    pub(super) fn with_reserve(self) -> Self {
        Self { limit: self.limit.saturating_sub(self.request_timeout / 4), ..self }
    }

    /// Runs `step` until the deadline. `subject` completes the phrase "waiting for".
    pub(super) async fn wait_for<T>(
        self,
        subject: impl Fn() -> String,
        step: impl Future<Output = T>,
    ) -> Result<T, Expired> {
        let mut step = Box::pin(step);
        let mut reported = String::new();
        loop {
            let left = self.limit.saturating_sub(self.started.elapsed());
            if let Ok(result) = timeout(left.min(REPORT_INTERVAL), &mut step).await {
                return Ok(result);
            }
            let subject = subject();
            if left <= REPORT_INTERVAL {
                return Err(Expired(subject));
            }
            if subject != reported {
                output::print_stderr(&format!("waiting for {subject}"));
                reported = subject;
            }
        }
    }
}
