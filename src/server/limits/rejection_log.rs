//! Connections that were refused or cut off, as the log tells of them: at most a line a second of each kind.
//!
//! Strangers decide how many there are, so the log may not grow with each. The first is told of at once with its
//! reason; those of the next second are counted, and the newest of them is named. What somebody does who has a
//! certificate has a line of its own, so that a flood does not hide why a member is refused.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_transport::SessionError;
use tokio::sync::Notify;

/// Between two lines of one kind.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// What was refused and is not told of yet. Clones are the same.
#[derive(Debug, Clone, Default)]
pub(crate) struct RejectionLog(Arc<RejectionLogState>);

#[derive(Debug, Default)]
struct RejectionLogState {
    /// Of those who have shown no certificate that is believed.
    unauthenticated: Mutex<PendingRejections>,
    /// Of the others.
    authenticated: Mutex<PendingRejections>,
    notify: Notify,
}

#[derive(Debug, Default)]
struct PendingRejections {
    count: u64,
    /// Who it was, and why.
    newest: Option<(String, String)>,
}

impl RejectionLog {
    /// Notes why a connection is over that should not have been, or not have ended so.
    pub(crate) fn record(&self, peer: String, error: &SessionError) {
        let kind = if error.may_be_unauthenticated() { &self.0.unauthenticated } else { &self.0.authenticated };
        let mut pending = kind.lock().unwrap_or_else(PoisonError::into_inner);
        pending.count += 1;
        pending.newest = Some((peer, error.to_string()));
        drop(pending);
        self.0.notify.notify_one();
    }

    /// Tells of them for as long as it is polled.
    pub(crate) async fn run(self) {
        loop {
            self.0.notify.notified().await;
            for (peer, error, count) in self.take() {
                if count == 1 {
                    tracing::warn!(peer, error, "a connection was refused or cut off");
                } else {
                    tracing::warn!(count, peer, error, "connections were refused or cut off, this one last");
                }
            }
            tokio::time::sleep(LOG_INTERVAL).await;
        }
    }

    /// The newest of each kind, and how many there were.
    fn take(&self) -> Vec<(String, String, u64)> {
        let take = |kind: &Mutex<PendingRejections>| {
            let pending = std::mem::take(&mut *kind.lock().unwrap_or_else(PoisonError::into_inner));
            pending.newest.map(|(peer, error)| (peer, error, pending.count))
        };
        [&self.0.authenticated, &self.0.unauthenticated].into_iter().filter_map(take).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_strangers_is_one_line_and_does_not_hide_why_a_member_is_refused() {
        let rejections = RejectionLog::default();
        rejections.record("1".to_owned(), &SessionError::Unauthorized("node 7 is not on the roster".to_owned()));
        for peer in 2..1_000 {
            rejections.record(peer.to_string(), &SessionError::Unreachable(Duration::from_secs(5)));
        }
        let logged = rejections.take();
        let unreachable = SessionError::Unreachable(Duration::from_secs(5)).to_string();
        let member = ("1".to_owned(), "node 7 is not on the roster".to_owned(), 1);
        assert_eq!(logged, [member, ("999".to_owned(), unreachable, 998)]);
        assert!(rejections.take().is_empty());
    }
}
