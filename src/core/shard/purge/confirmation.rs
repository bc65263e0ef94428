//! The confirmation of a purge epoch by one shard, which implements the repair and drain rules.

use quorate_protocol::purge::{PurgeBlocker, PurgeEpoch};
use quorate_protocol::types::Instant;
use quorate_protocol::view::PeerIndex;

use crate::anti_entropy::ExchangePair;
use crate::env::{InjectedBug, Ticket};
use crate::local::ShardContext;
use crate::rebalance::Rebalancer;
use crate::requests::RequestCoordinator;

/// The state machine that decides when a shard has finished its part of a purge epoch. The shard must have repaired its
/// partitions, drained the hints and requests of earlier epochs, and fsynced the result.
#[derive(Debug)]
pub(crate) struct EpochConfirmation {
    /// The condition that keeps the shard from completing the current purge epoch, or `None` once it has completed the
    /// epoch.
    pub(crate) blocker: Option<PurgeBlocker>,
    check_at: Option<Instant>,
}

impl EpochConfirmation {
    pub(crate) const fn new() -> Self {
        Self { blocker: Some(PurgeBlocker::NotAdmitted), check_at: None }
    }

    /// Restarts the completion checks for the purge epoch that the shard has just entered.
    pub(crate) fn handle_new_epoch(&mut self, now: Instant) {
        *self = Self { blocker: Some(PurgeBlocker::Pending), check_at: Some(now) };
    }

    pub(crate) const fn next_wake(&self) -> Option<Instant> {
        self.check_at
    }

    pub(crate) fn handle_tick(
        &mut self,
        cx: &mut ShardContext<'_>,
        requests: &RequestCoordinator,
        rebalancer: &Rebalancer,
    ) {
        if self.check_at.take_if(|at| *at <= cx.now().instant).is_none() {
            return;
        }
        let blocker = find_blocker(cx, requests, rebalancer);
        self.blocker = blocker.or(Some(PurgeBlocker::Pending));
        match blocker {
            Some(_) => self.check_at = Some(cx.env().purge_retry_at(cx.now().instant)),
            None => cx.notify_when_fsynced(Ticket::PurgeEpoch(cx.env().purge.epoch)),
        }
    }

    /// Marks `epoch` as complete on this shard, unless another epoch has begun. Called once the anti-entropy repairs
    /// and hint deletions that the epoch requires are fsynced.
    pub(crate) fn handle_durable(&mut self, cx: &ShardContext<'_>, epoch: PurgeEpoch) {
        if epoch == cx.env().purge.epoch {
            self.blocker = None;
        }
    }
}

fn find_blocker(cx: &ShardContext<'_>, requests: &RequestCoordinator, rebalancer: &Rebalancer) -> Option<PurgeBlocker> {
    let env = cx.env();
    let local = cx.local();
    if let Some(partition) = rebalancer.first_move() {
        return Some(PurgeBlocker::Rebalancing(partition));
    }
    if local.has_unverified(env) {
        return Some(PurgeBlocker::Unverified);
    }
    let pairs_of = |partition| env.remaining_owners(partition).map(move |peer| ExchangePair { partition, peer });
    let mut unrepaired = local.partitions().flat_map(pairs_of).find(|pair| !local.is_repaired(*pair));
    if env.has_bug(InjectedBug::ReportUnrepaired) {
        unrepaired = None;
    }
    if let Some(ExchangePair { partition, peer }) = unrepaired {
        let node = env.view.node_of(PeerIndex::new(peer)).expect("an owner has a peer index");
        return Some(PurgeBlocker::Exchange(partition, node));
    }
    if env.has_bug(InjectedBug::ReportUndrained) {
        return None;
    }
    let is_old = |epoch: PurgeEpoch| epoch < env.purge.epoch;
    if local.hints().epochs().any(is_old) {
        return Some(PurgeBlocker::Hints);
    }
    requests.replicator.in_flight.purge_epochs().any(is_old).then_some(PurgeBlocker::Requests)
}
