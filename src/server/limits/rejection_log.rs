//! Rate-limited logging of rejected and aborted connections.
//!
//! Unauthenticated peers can cause any number of rejections. The first is logged immediately. After that, one line per
//! second gives the count and the latest reason. Authenticated peers get a separate line, so that a flood cannot hide
//! why a member was rejected.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_transport::SessionError;
use tokio::sync::Notify;

/// Minimum interval between log lines for each category of rejected connections.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// A shared, rate-limited log of rejected connections.
#[derive(Debug, Clone, Default)]
pub(crate) struct RejectionLog(Arc<RejectionLogState>);

/// The connection rejections that are waiting to be logged, by category.
#[derive(Debug, Default)]
struct RejectionLogState {
    /// Rejections of peers that may not have presented a trusted certificate.
    unauthenticated: Mutex<PendingRejections>,
    /// Rejections of peers with a trusted certificate.
    authenticated: Mutex<PendingRejections>,
    notify: Notify,
}

/// The count and latest example of the connection rejections since the last log line.
#[derive(Debug, Default)]
struct PendingRejections {
    count: u64,
    /// The peer and the reason of the latest rejection.
    newest: Option<(String, String)>,
}

impl RejectionLog {
    /// Records a rejected or aborted connection for the next log line.
    pub(crate) fn record(&self, peer: String, error: &SessionError) {
        let kind = if error.may_be_unauthenticated() { &self.0.unauthenticated } else { &self.0.authenticated };
        let mut pending = kind.lock();
        pending.count += 1;
        pending.newest = Some((peer, error.to_string()));
        drop(pending);
        self.0.notify.notify_one();
    }

    /// Logs recorded rejections at most once per [`LOG_INTERVAL`]. Never returns.
    pub(crate) async fn run(self) {
        loop {
            self.0.notify.notified().await;
            for (peer, error, count) in self.take() {
                if count == 1 {
                    tracing::warn!(peer, error, "connection rejected or aborted");
                } else {
                    tracing::warn!(count, peer, error, "connections rejected or aborted; showing the latest");
                }
            }
            tokio::time::sleep(LOG_INTERVAL).await;
        }
    }

    /// Returns the latest peer, the latest error and the count for each category of rejections, and resets them.
    fn take(&self) -> Vec<(String, String, u64)> {
        let take = |kind: &Mutex<PendingRejections>| {
            let pending = std::mem::take(&mut *kind.lock());
            pending.newest.map(|(peer, error)| (peer, error, pending.count))
        };
        [&self.0.authenticated, &self.0.unauthenticated].into_iter().filter_map(take).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unauthenticated_flood_does_not_hide_a_member_rejection() {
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
