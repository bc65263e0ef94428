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
const TELL_EVERY: Duration = Duration::from_secs(1);

/// What was refused and is not told of yet. Clones are the same.
#[derive(Debug, Clone, Default)]
pub(crate) struct Refusals(Arc<State>);

#[derive(Debug, Default)]
struct State {
    /// Of those who have shown no certificate that is believed.
    strangers: Mutex<Untold>,
    /// Of the others.
    known: Mutex<Untold>,
    noted: Notify,
}

#[derive(Debug, Default)]
struct Untold {
    count: u64,
    /// Who it was, and why.
    newest: Option<(String, String)>,
}

impl Refusals {
    /// Notes why a connection is over that should not have been, or not have ended so.
    pub(crate) fn note(&self, peer: String, error: &SessionError) {
        let kind = if error.may_be_of_stranger() { &self.0.strangers } else { &self.0.known };
        let mut untold = kind.lock().unwrap_or_else(PoisonError::into_inner);
        untold.count += 1;
        untold.newest = Some((peer, error.to_string()));
        drop(untold);
        self.0.noted.notify_one();
    }

    /// Tells of them for as long as it is polled.
    pub(crate) async fn tell(self) {
        loop {
            self.0.noted.notified().await;
            for (peer, error, count) in self.take() {
                if count == 1 {
                    tracing::warn!(peer, error, "a connection was refused or cut off");
                } else {
                    tracing::warn!(count, peer, error, "connections were refused or cut off, this one last");
                }
            }
            tokio::time::sleep(TELL_EVERY).await;
        }
    }

    /// The newest of each kind, and how many there were.
    fn take(&self) -> Vec<(String, String, u64)> {
        let take = |kind: &Mutex<Untold>| {
            let untold = std::mem::take(&mut *kind.lock().unwrap_or_else(PoisonError::into_inner));
            untold.newest.map(|(peer, error)| (peer, error, untold.count))
        };
        [&self.0.known, &self.0.strangers].into_iter().filter_map(take).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_of_strangers_is_one_line_and_does_not_hide_why_a_member_is_refused() {
        let refusals = Refusals::default();
        refusals.note("1".to_owned(), &SessionError::NotBelieved("node 7 is not on the roster".to_owned()));
        for stranger in 2..1_000 {
            refusals.note(stranger.to_string(), &SessionError::Unreachable(Duration::from_secs(5)));
        }
        let told = refusals.take();
        let unreachable = SessionError::Unreachable(Duration::from_secs(5)).to_string();
        let member = ("1".to_owned(), "node 7 is not on the roster".to_owned(), 1);
        assert_eq!(told, [member, ("999".to_owned(), unreachable, 998)]);
        assert!(refusals.take().is_empty());
    }
}
