//! The recheck of earlier exchange partners, before a replica relies on a series of exchanges: H8 (partners are
//! rechecked).
//!
//! A new owner exchanges with enough owners that the remaining ones cannot form a quorum under the old replica
//! configuration. That argument fails if a partner loses its disk in between, and recovers from owners that still have
//! the old configuration:
//!
//! ```text
//!   m exchanges with a    a loses its disk, and recovers from b and c    m exchanges with b, and takes over
//!                                                                        a and c still acknowledge writes
//! ```
//!
//! An exchange therefore counts only after every earlier partner has confirmed that its incarnation is unchanged. If a
//! loses its disk after that, its recovery includes b, which has the new configuration by then.

use core::time::Duration;
use std::collections::BTreeMap;

use quorate_protocol::merkle::MerkleTree;
use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{CompareReply, CompareRequest, Frame, Kind};

use crate::anti_entropy::ExchangePair;
use crate::env::InjectedBug;
use crate::local::{CompletedExchange, ShardContext, ShardEvent};

/// Timeout for asking a replica whether it has lost data since its last anti-entropy exchange with this node. A replica
/// that does not answer in time counts as unreachable.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Remembers the replicas from which this node has caught up on one partition by anti-entropy, so that it can check
/// that none of them has lost data since.
#[derive(Debug, Default)]
struct Partners {
    /// Each peer replica's incarnation (a number that changes on possible data loss) during its latest anti-entropy
    /// exchange.
    incarnations: BTreeMap<u16, u64>,
    /// The completed anti-entropy exchanges that cannot count toward a partition move until the peers have been checked
    /// for data loss. Maps each peer to the replica configuration ID of its exchange.
    pending: BTreeMap<u16, LayoutId>,
}

/// The state machine that keeps a node that is catching up on a partition from relying on replicas that have since lost
/// data. A completed anti-entropy exchange counts only after the replicas synced with earlier report no loss.
#[derive(Debug, Default)]
pub(crate) struct Recheck {
    partitions: BTreeMap<PartitionId, Partners>,
    /// The outstanding requests that check whether a peer has lost data, with their deadlines.
    rpcs: BTreeMap<u64, (ExchangePair, Instant)>,
}

impl Recheck {
    /// Handles an anti-entropy exchange whose results are fsynced, by checking that none of the replicas synced with so
    /// far has lost data since.
    ///
    /// That includes the peer of this exchange, whose last reply may be older than the other exchanges.
    pub(crate) fn handle_exchange(&mut self, cx: &mut ShardContext<'_>, exchange: CompletedExchange) {
        let CompletedExchange { pair, config_id, incarnation } = exchange;
        let partition = pair.partition;
        // A reply that is already in flight may predate this exchange.
        self.rpcs.retain(|_, (queried, _)| queried.partition != partition);
        let partners = self.partitions.entry(partition).or_default();
        if partners.incarnations.insert(pair.peer, incarnation).is_some_and(|earlier| earlier != incarnation) {
            cx.notify(ShardEvent::ExchangeVoided(pair));
        }
        partners.pending.insert(pair.peer, config_id);
        if cx.env().has_bug(InjectedBug::SkipRecheck) {
            return self.release_if_rechecked(cx, partition);
        }
        if partners.incarnations.len() == 1 {
            return self.release_if_rechecked(cx, partition);
        }
        for &peer in partners.incarnations.keys() {
            let pair = ExchangePair { partition, peer };
            let root = cx.local().trees().get(partition).map_or(0, MerkleTree::root);
            let rpc_id = cx.send_rpc(pair, Kind::Compare, &CompareRequest { partition, root, inner: Vec::new() });
            let timeout = if cx.env().peers.is_up(PeerIndex::new(peer)) { RECHECK_TIMEOUT } else { Duration::ZERO };
            self.rpcs.insert(rpc_id, (pair, cx.now().instant.after(timeout)));
        }
        self.release_if_rechecked(cx, partition);
    }

    pub(crate) fn has_rpc(&self, rpc_id: u64) -> bool {
        self.rpcs.contains_key(&rpc_id)
    }

    /// Handles a replica's reply to the check of whether it has lost data since this node synced with it. `frame` is
    /// `None` if there will be no reply.
    pub(crate) fn handle_response(&mut self, cx: &mut ShardContext<'_>, rpc_id: u64, frame: Option<&Frame>) {
        let Some((pair, _)) = self.rpcs.remove(&rpc_id) else { return };
        let Some(partners) = self.partitions.get_mut(&pair.partition) else { return };
        let reply = frame.filter(|frame| frame.kind() == Some(Kind::CompareReply));
        let incarnation =
            reply.and_then(|frame| CompareReply::decode(frame.body.clone()).ok()).map(|reply| reply.incarnation);
        if incarnation.as_ref() != partners.incarnations.get(&pair.peer) {
            partners.incarnations.remove(&pair.peer);
            partners.pending.remove(&pair.peer);
            // An unverified replica still counts its exchange with a partner that is now unreachable. Otherwise all
            // owners would have to be up simultaneously.
            if incarnation.is_some() {
                cx.local_mut().readiness_mut().void_comparison(pair);
            }
            cx.notify(ShardEvent::ExchangeVoided(pair));
            cx.notify(ShardEvent::ExchangeNeeded(pair));
        }
        self.release_if_rechecked(cx, pair.partition);
    }

    /// Forgets the completed anti-entropy exchanges of a partition whose owners have changed.
    pub(crate) fn handle_ownership_change(&mut self, partition: PartitionId) {
        self.partitions.remove(&partition);
        self.rpcs.retain(|_, (queried, _)| queried.partition != partition);
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.rpcs.values().map(|(_, deadline)| *deadline).min()
    }

    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        while let Some((&rpc_id, _)) = self.rpcs.iter().find(|(_, (_, deadline))| *deadline <= cx.now().instant) {
            self.handle_response(cx, rpc_id, None);
        }
    }

    fn release_if_rechecked(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        if let Some(partners) = self.partitions.get_mut(&partition)
            && self.rpcs.values().all(|(queried, _)| queried.partition != partition)
        {
            for (peer, config_id) in std::mem::take(&mut partners.pending) {
                cx.notify(ShardEvent::ExchangeConfirmed(ExchangePair { partition, peer }, config_id));
            }
        }
    }
}
