//! Anti-entropy (Dynamo 4.7): keeps replicas equal even if their items are never read.
//!
//! An exchange between two replicas of a partition has these steps:
//!
//! 1. Compare the Merkle roots, then the inner nodes, then the leaves below the inner nodes that differ.
//! 2. Pause and compare the differing leaves again, to ignore writes that were in flight.
//! 3. Find the differing items of the remaining leaves in one pass over both digest indexes (see the `diff` module).
//! 4. Send the differing items in both directions.
//! 5. If a leaf had no differing records, compare it a last time. Unless it has changed, a disk has lost data.
//!
//! [`Exchange`] is the state machine of the initiating replica; the peer only replies. [`ExchangeSchedule`] chooses the
//! next partition and peer: every pair periodically, and pairs that may have missed a write immediately.
//!
//! An exchange with a distant peer extends its pause while a nearer peer is being compared, whose items are cheaper.
//! The number of items in flight follows the link and the sizes of the items so far (see `env::window`).
//!
//! No state is kept between exchanges. An interrupted exchange starts over, but the items that it synced no longer
//! differ.
//!
//! [`AntiEntropy`] executes the steps: it sends requests, lists local keys, and fetches and pushes the items that
//! differ. It also drives the building and scrubbing of Merkle trees. The responding side is in `replica/compare.rs`.
//!
//! # Submodules
//!
//! This file holds the state. It handles ticks, and changes of owners, peers and purge epochs.
//!
//! | Module       | Contents                                                                 |
//! |--------------|--------------------------------------------------------------------------|
//! | `schedule`   | Choosing the next partition and peer                                     |
//! | `exchange`   | The steps of one exchange, without I/O                                   |
//! | `diff`       | Finding the differing items of two digest indexes                        |
//! | `driver`     | Starting an exchange, executing its steps and passing the replies to it  |
//! | `item_sync`  | Fetching, merging and pushing one differing item                         |
//! | `deferral`   | Waiting for a bulk repair, a nearer peer or a snapshot                   |
//! | `completion` | Ending an exchange, and counting it toward a verification, move or purge |
//! | `tree_pages` | Reading the pages that build and scrub Merkle trees                      |

mod completion;
mod deferral;
mod diff;
mod driver;
mod exchange;
mod item_sync;
mod schedule;
#[cfg(test)]
mod tests;
mod tree_pages;

#[cfg(test)]
pub(crate) use deferral::DEFERRAL_MAX;
pub(crate) use diff::{diff_range, diff_reply};
pub(crate) use schedule::ExchangePair;

use core::time::Duration;
use std::collections::BTreeMap;

use quorate_protocol::epoch::Verification;
use quorate_protocol::replica::{ItemKey, ReadId};
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::ReplicaVotes;

use self::deferral::is_suspended;
use self::exchange::{Exchange, SyncResult};
use self::item_sync::PendingMerge;
use self::schedule::{ExchangeSchedule, RUNNING_MAX};
use crate::env::{Correlation, Now, ShardEnv, TicketTable};
use crate::local::{LocalState, ShardContext, pairs_of};
use crate::transfer::is_canceled;

/// Delay before a differing Merkle leaf is compared again. It is long enough for in-flight writes to reach both
/// replicas.
const RECHECK_DELAY: Duration = Duration::from_millis(500);
/// Time without progress after which an anti-entropy exchange with another replica fails.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum interval between two checks for anti-entropy exchanges that are due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The state of one anti-entropy round in progress, in which this node and one peer compare and repair their copies of
/// a partition.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct RunningExchange {
    pair: ExchangePair,
    exchange: Exchange,
    deadline: Instant,
    pause_until: Option<Instant>,
    /// The time until which the next anti-entropy step is delayed to give priority to client requests.
    throttled_until: Option<Instant>,
    /// Whether `drive` is already executing the steps of this anti-entropy exchange. Prevents unbounded recursion when
    /// steps complete immediately.
    is_driving: bool,
    /// The generation numbers of the local and the peer's copy of the partition when this anti-entropy run began. A
    /// copy gets a new number whenever it may have lost data. The run fails if either number changes.
    incarnation: u64,
    peer_incarnation: Option<u64>,
    /// Whether anti-entropy with the peer must be repeated because the peer was behind. Either it had not entered the
    /// current purge epoch, or it was still purging tombstones.
    peer_lags: bool,
    /// Whether the other replica may lack acknowledged writes.
    peer_unverified: bool,
    /// The worst state of its votes that the other replica has reported in this exchange.
    peer_votes: ReplicaVotes,
    /// Whether only one replica is repaired, because the peer's disk is full and has rejected an item, or because the
    /// local replica's move is canceled.
    is_one_way: bool,
    /// Whether a disk failed to read one of the differing items.
    has_read_error: bool,
    /// Whether a lost item was skipped without a placeholder, so that the exchange cannot count as catching up.
    has_skipped_loss: bool,
    /// Whether the exchange was ended in order to wait for a bulk repair, a snapshot or more urgent exchanges.
    is_deferred: bool,
    /// Whether the exchange began in the second pass of a recovery of votes.
    is_second_pass: bool,
    /// The time before which the exchange lists no items, unless it is awaited. See `driver::RECONNECT_DELAY`.
    list_after: Instant,
    /// The number of differing items found so far.
    differences: u64,
    /// The number of items that have been merged, and a moving average of their sizes.
    merged: usize,
    item_bytes: usize,
    started_at: Instant,
    /// The earliest time at which the exchange next announces itself as a bulk repair.
    announce_at: Instant,
}

/// An outstanding request of an anti-entropy exchange, with the state needed to handle the reply.
#[derive(Debug)]
enum ExchangeRpc {
    Compare { exchange: u64 },
    Diff { exchange: u64 },
    Fetch { exchange: u64, key: ItemKey },
    Push { exchange: u64, key: ItemKey, on_success: SyncResult },
}

impl ExchangeRpc {
    /// Returns the ID of the anti-entropy exchange that sent the request.
    const fn exchange(&self) -> u64 {
        match self {
            Self::Compare { exchange }
            | Self::Diff { exchange }
            | Self::Fetch { exchange, .. }
            | Self::Push { exchange, .. } => *exchange,
        }
    }
}

/// The state machine that keeps a shard's partitions in sync with their other replicas, by scheduling Merkle tree
/// comparisons and repairing the items that differ.
#[derive(Debug, Default)]
pub(crate) struct AntiEntropy {
    pub(crate) schedule: ExchangeSchedule,
    running: BTreeMap<u64, RunningExchange>,
    rpcs: BTreeMap<u64, ExchangeRpc>,
    pending_merges: TicketTable<PendingMerge>,
    /// The ID of the anti-entropy exchange that is waiting for each outstanding listing of items from disk.
    pages: BTreeMap<ReadId, u64>,
    /// The outstanding item listing for the Merkle tree that is being built or scrubbed.
    tree_page: Option<ReadId>,
    wake_at: Option<Instant>,
    /// For each partition-peer pair whose anti-entropy exchanges encounter unreadable items, the time of the first such
    /// exchange.
    unreadable_since: BTreeMap<ExchangePair, Instant>,
    /// The time at which each pair first waited for a bulk repair since its last completed exchange.
    deferred_since: BTreeMap<ExchangePair, Instant>,
    /// The time at which each peer last came up.
    up_since: BTreeMap<u16, Instant>,
}

impl AntiEntropy {
    /// Creates a shard's anti-entropy state machine and schedules a comparison of every local partition with each of
    /// its other owners.
    pub(crate) fn new(env: &ShardEnv, local: &mut LocalState) -> Self {
        let now = Instant::from_nanos(0);
        let mut anti_entropy = Self { wake_at: Some(now), ..Self::default() };
        for pair in local.pairs(env) {
            // The node may have missed writes while it was down.
            anti_entropy.schedule.add(pair, now, true);
        }
        local.schedule_tree_builds();
        if env.config.verification != Verification::Verified {
            local.mark_all_unverified(env);
        }
        anti_entropy
    }

    /// Returns the time at which anti-entropy next needs a call to `handle_tick`.
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.wake_at
    }

    /// Schedules an early anti-entropy exchange for the given partition and peer, for example because the peer may have
    /// missed a write.
    pub(crate) fn schedule_soon(&mut self, now: Now, pair: ExchangePair) {
        self.schedule.mark_dirty(pair, now.instant);
        self.wake_by(now.instant);
    }

    /// Cancels and reschedules the anti-entropy exchanges of `partition` after its owners changed or this node dropped
    /// its copy.
    pub(crate) fn handle_ownership_change(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        let in_partition = |(exchange_id, running): (&u64, &RunningExchange)| {
            (running.pair.partition == partition).then_some(*exchange_id)
        };
        let canceled: Vec<u64> = self.running.iter().filter_map(in_partition).collect();
        for exchange_id in canceled {
            self.fail_exchange(cx, exchange_id);
        }
        self.schedule.remove(partition);
        cx.local_mut().mark_unrepaired(partition);
        self.unreadable_since.retain(|pair, _| pair.partition != partition);
        self.deferred_since.retain(|pair, _| pair.partition != partition);
        if cx.local().has_partition(partition) {
            for pair in pairs_of(cx.env(), partition) {
                self.schedule.add(pair, cx.now().instant, true);
            }
        }
        self.wake_by(cx.now().instant);
    }

    /// Restarts all anti-entropy exchanges when a new purge epoch begins, because only those that start within an epoch
    /// count toward completing it.
    pub(crate) fn handle_new_epoch(&mut self, cx: &mut ShardContext<'_>) {
        for exchange_id in self.running.keys().copied().collect::<Vec<_>>() {
            self.fail_exchange(cx, exchange_id);
        }
        cx.local_mut().mark_all_unrepaired();
        for pair in cx.local().pairs(cx.env()) {
            self.schedule_soon(cx.now(), pair);
        }
    }

    /// Schedules early anti-entropy exchanges with a peer that came up, or fails the running ones with a peer that went
    /// down.
    pub(crate) fn handle_peer(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, up: bool) {
        let peer_index = u16::try_from(peer.as_index()).unwrap_or(u16::MAX);
        if up {
            self.up_since.insert(peer_index, cx.now().instant);
            self.schedule.mark_peer_dirty(peer_index, cx.now().instant);
            return self.wake_by(cx.now().instant);
        }
        let with_peer = |(exchange_id, running): (&u64, &RunningExchange)| {
            (running.pair.peer == peer_index).then_some(*exchange_id)
        };
        let lost: Vec<u64> = self.running.iter().filter_map(with_peer).collect();
        for exchange_id in lost {
            self.fail_exchange(cx, exchange_id);
        }
    }

    pub(crate) fn wake_by(&mut self, at: Instant) {
        self.wake_at = Some(self.wake_at.map_or(at, |wake_at| wake_at.min(at)));
    }

    /// Returns whether anti-entropy needs a call to `handle_tick` now.
    pub(crate) fn is_due(&self, now: Now) -> bool {
        self.wake_at.is_some_and(|at| at <= now.instant)
    }

    /// Resumes paused anti-entropy exchanges, fails those that timed out, and starts those that are due.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        let now = cx.now().instant;
        cx.env_mut().throttle.advance(now);
        self.build_trees(cx);
        let due: Vec<u64> = self.running.keys().copied().collect();
        for exchange_id in due {
            let waits_for_nearer = self.waits_for_nearer_peer(cx, exchange_id);
            let Some(running) = self.running.get_mut(&exchange_id) else { continue };
            if running.pause_until.is_some_and(|until| until <= now) {
                // This is not decided when the pause begins, because every node is briefly unverified after a restart.
                if now < running.list_after && !cx.awaits_exchange(running.pair) {
                    running.pause_until = Some(running.list_after);
                    continue;
                }
                if waits_for_nearer {
                    running.pause_until = Some(now.after(RECHECK_DELAY));
                    running.deadline = now.after(EXCHANGE_TIMEOUT);
                    continue;
                }
                running.pause_until = None;
                running.exchange.handle_pause();
                self.drive(cx, exchange_id);
            } else if running.throttled_until.is_some_and(|until| until <= now) {
                self.drive(cx, exchange_id);
            } else if running.deadline <= now && !self.waits_for_link(cx, exchange_id) {
                self.fail_exchange(cx, exchange_id);
            }
        }
        let skip_at = cx.poll_vote_check();
        let running_max = cx.env().throttle.concurrency(RUNNING_MAX);
        while self.schedule.running() < running_max {
            let urgent = |pair| cx.awaits_exchange(pair);
            let distance = |pair: ExchangePair| cx.env().peers.distance(PeerIndex::new(pair.peer));
            let Some(pair) = self.schedule.start_next(now, |pair| can_start(cx, pair), urgent, distance) else {
                break;
            };
            self.start_exchange(cx, pair);
        }
        // At the concurrency limit no timer is needed, because finishing an exchange triggers a tick.
        let has_capacity = self.schedule.running() < running_max;
        let scheduled = if has_capacity { self.schedule.next_due(|pair| can_start(cx, pair)) } else { None };
        let wake_time = |running: &RunningExchange| {
            running.pause_until.or(running.throttled_until).or(Some(running.deadline).filter(|at| now < *at))
        };
        let running = self.running.values().filter_map(wake_time);
        let next = running.chain(scheduled).chain(skip_at).chain(cx.local().trees().next_page_at()).min();
        let latest = now.after(POLL_INTERVAL);
        self.wake_at = Some(next.map_or(latest, |next| next.min(latest)));
    }

    /// Returns whether a busy link explains why an exchange has made no progress: I36 (congestion is not failure).
    fn waits_for_link(&self, cx: &ShardContext<'_>, exchange_id: u64) -> bool {
        let Some(running) = self.running.get(&exchange_id) else { return false };
        let now = cx.now().instant;
        let peer = PeerIndex::new(running.pair.peer);
        let mut rpcs = self.rpcs.iter().filter(|(_, rpc)| rpc.exchange() == exchange_id);
        rpcs.any(|(id, _)| cx.env().is_in_transit(peer, Correlation::rpc(*id), EXCHANGE_TIMEOUT, now))
            || cx.env().may_be_receiving(peer, now.since(running.deadline) + EXCHANGE_TIMEOUT, now)
    }
}

/// Returns whether anti-entropy with a peer can start: the peer is up, and this node's copy of the partition is ready
/// to be compared.
fn can_start(cx: &ShardContext<'_>, pair: ExchangePair) -> bool {
    let ExchangePair { partition, peer } = pair;
    !cx.env().stopping
        && !is_suspended(cx, pair)
        && cx.env().peers.is_up(PeerIndex::new(peer))
        && cx.local().trees().is_ready(partition)
        && (!cx.local().readiness().is_transferring(partition) || is_canceled(cx, partition))
        && !cx.local().due_rows().is_purging(cx.now().instant, partition)
}
