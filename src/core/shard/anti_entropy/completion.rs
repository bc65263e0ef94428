//! Ends an exchange, and schedules the next one of its pair.
//!
//! The outcome decides whether the exchange counts toward the check of an unchecked copy, a verification, a move or a
//! purge epoch. An exchange that was deferred counts toward none of them.

use core::time::Duration;

use quorate_protocol::wire::ReplicaVotes;
use rand_core::Rng;

use super::exchange::ExchangeOutcome;
use super::{AntiEntropy, ExchangePair, POLL_INTERVAL, RunningExchange};
use crate::env::{ANNOUNCE_INTERVAL, Now};
use crate::local::{CheckResult, ShardContext, VoteState};

/// Time for which a verification or a move waits for a scrub to explain a Merkle leaf that differs without a reason.
///
/// After that, the leaf counts as compared, because all of its records are equal.
const UNREADABLE_GRACE: Duration = Duration::from_secs(15);
/// Delay before anti-entropy is repeated with a replica that may lack acknowledged writes. The delay applies when a
/// partition move is waiting for that replica to catch up. Polling is necessary because replicas do not announce that
/// they have caught up.
const UNVERIFIED_RETRY_DELAY: Duration = Duration::from_secs(3);

impl RunningExchange {
    /// Counts the exchange toward the check of an unchecked copy, unless it began in an earlier pass.
    pub(super) fn record_check(&self, cx: &mut ShardContext<'_>, result: CheckResult) {
        if self.is_second_pass || !cx.is_second_pass(self.pair.partition) {
            cx.record_check(self.pair, result);
        }
    }
}

impl AntiEntropy {
    pub(super) fn finish_exchange(
        &mut self,
        cx: &mut ShardContext<'_>,
        exchange_id: u64,
        mut outcome: ExchangeOutcome,
    ) {
        let Some(running) = self.running.remove(&exchange_id) else { return };
        let pair = running.pair;
        // The peer detects the mismatch in its own exchange and scrubs its own disk.
        if running.exchange.found_corruption() {
            cx.local_mut().scrubs_mut().request(pair.partition);
        }
        self.rpcs.retain(|_, rpc| rpc.exchange() != exchange_id);
        let is_incomplete = running.has_read_error || running.has_skipped_loss && cx.awaits_exchange(pair);
        if is_incomplete || running.incarnation != cx.local().incarnation(pair.partition) {
            outcome = ExchangeOutcome::Failed;
        }
        match outcome {
            ExchangeOutcome::Completed { .. } => running.record_check(cx, CheckResult::Compared),
            ExchangeOutcome::Failed if running.is_deferred => {}
            ExchangeOutcome::Failed => cx.fail_vote_check(pair, running.peer_lags),
        }
        let agrees = !running.is_one_way && matches!(outcome, ExchangeOutcome::Completed { unreadable: 0, .. });
        let jitter = u32::try_from(cx.env_mut().rng.next_u64() & 1_023).unwrap_or(0);
        self.schedule.finish(pair, agrees, cx.now().instant, jitter);
        if running.peer_lags {
            self.schedule.expedite(pair, cx.env().purge_retry_at(cx.now().instant));
        } else if agrees {
            cx.local_mut().mark_repaired(pair);
        }
        self.wake_by(cx.now().instant);
        if running.is_deferred {
            cx.env_mut().counters.exchanges_deferred += 1;
            return self.schedule.expedite(pair, cx.now().instant.after(ANNOUNCE_INTERVAL));
        }
        if outcome == ExchangeOutcome::Failed {
            cx.env_mut().counters.exchanges_failed += 1;
            return;
        }
        self.deferred_since.remove(&pair);
        if cx.awaits_exchange(pair) {
            self.handle_completed(cx, &running, outcome);
        } else if agrees && !running.peer_lags {
            self.schedule.postpone(pair, running.exchange.rows_listed_in_vain(), cx.now().instant);
        }
    }

    /// Records that anti-entropy with a peer has completed. Once the received items are durable, this counts as
    /// progress for a local replica that is catching up after possible data loss or during a partition move.
    fn handle_completed(&mut self, cx: &mut ShardContext<'_>, running: &RunningExchange, outcome: ExchangeOutcome) {
        let RunningExchange { pair, peer_unverified, peer_votes, peer_incarnation, .. } = *running;
        if peer_votes == ReplicaVotes::Unconfirmed && cx.vote_state(pair.partition) == Some(VoteState::Lost) {
            self.schedule.expedite(pair, cx.now().instant.after(POLL_INTERVAL));
        }
        if peer_unverified && cx.local().readiness().move_awaits(pair) {
            self.schedule.expedite(pair, cx.now().instant.after(UNVERIFIED_RETRY_DELAY));
        }
        if !self.waits_for_disk(cx.now(), pair, outcome) {
            let incarnation = peer_incarnation.expect("a completed exchange has received a compare reply");
            if running.is_second_pass {
                cx.local_mut().record_second_pass(pair);
            }
            cx.verify_when_durable(pair, incarnation, peer_unverified, peer_votes);
        }
    }

    /// Returns whether anti-entropy with a peer must be repeated because some records have vanished without an
    /// error, and a scrub may yet find them.
    ///
    /// An unreadable item may be the only copy of an acknowledged write. A replica that lost data therefore must not be
    /// declared caught up until the items are read or `UNREADABLE_GRACE` has passed.
    fn waits_for_disk(&mut self, now: Now, pair: ExchangePair, outcome: ExchangeOutcome) -> bool {
        if !matches!(outcome, ExchangeOutcome::Completed { unreadable: 1.., .. }) {
            self.unreadable_since.remove(&pair);
            return false;
        }
        let since = *self.unreadable_since.entry(pair).or_insert(now.instant);
        let waits = now.instant.since(since) < UNREADABLE_GRACE;
        if waits {
            // The regular backoff would double the wait, and a move incurs that wait at each of its stages.
            self.schedule.expedite(pair, since.after(UNREADABLE_GRACE));
        }
        waits
    }
}
