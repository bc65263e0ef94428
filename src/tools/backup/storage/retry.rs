//! The decision whether a failed call to a storage is made again.

use std::time::Duration;

use quorate_protocol::types::backoff;

/// The time for which a call is retried. It exceeds the time limit of a request, so a stalled one is retried too.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_mins(10);
const DELAY_MIN: Duration = Duration::from_millis(25);
const DELAY_MAX: Duration = Duration::from_secs(10);
/// The number of retries while the server has never responded. They take about six seconds, so that a wrong endpoint is
/// reported quickly.
const RETRIES_WITHOUT_RESPONSE: u32 = 8;

/// The meaning of a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// The server has not responded to any call yet.
    Unreachable,
    /// Waiting can help.
    Transient,
    NotFound,
    /// There is no space for a file.
    Full,
    Permanent,
}

/// The failed attempts of one call.
#[derive(Debug, Default)]
pub(super) struct Retries {
    count: u32,
    /// The failures so far that waiting cannot change.
    answers: Vec<FailureKind>,
}

impl Retries {
    /// Records a failure at `elapsed` since the first attempt. Returns the delay before the next attempt, or `None` if
    /// the failure is the result of the call.
    pub(super) fn next_delay(&mut self, kind: FailureKind, elapsed: Duration) -> Option<Duration> {
        match kind {
            FailureKind::Unreachable if self.count >= RETRIES_WITHOUT_RESPONSE => return None,
            FailureKind::Unreachable | FailureKind::Transient if elapsed >= RETRY_TIMEOUT => return None,
            FailureKind::Unreachable | FailureKind::Transient => {}
            _ if self.answers.contains(&kind) => return None,
            _ => self.answers.push(kind),
        }
        self.count += 1;
        Some(backoff(DELAY_MIN, self.count - 1, DELAY_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::FailureKind::{Full, NotFound, Permanent, Transient, Unreachable};
    use super::*;

    /// Fails a call with `kinds`, and then with the last one forever. Returns the attempts and the elapsed seconds.
    fn fail_with(kinds: &[FailureKind]) -> (usize, u64) {
        let mut retries = Retries::default();
        let mut elapsed = Duration::ZERO;
        let mut attempts = 1;
        while let Some(delay) = retries.next_delay(kinds[attempts.min(kinds.len()) - 1], elapsed) {
            elapsed += delay;
            attempts += 1;
        }
        (attempts, elapsed.as_secs())
    }

    #[test]
    fn answer_counts_the_second_time_and_an_outage_after_ten_minutes() {
        assert_eq!(fail_with(&[NotFound]), (2, 0));
        assert_eq!(fail_with(&[Transient, NotFound]), (3, 0));
        assert_eq!(fail_with(&[Permanent, Full]), (3, 0));
        for kinds in [&[Transient][..], &[NotFound, Transient], &[Unreachable, Full, Transient]] {
            assert!((600..=610).contains(&fail_with(kinds).1), "{kinds:?}");
        }
        assert_eq!(fail_with(&[Unreachable]), (9, 6));
    }
}
