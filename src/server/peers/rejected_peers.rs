//! The table of the nodes that this node keeps rejecting, from which the finding `peer_rejected` is derived.
//!
//! An entry consists of a node ID that the CA has certified, a reason and some source addresses. It has no text, so a
//! peer can only choose its addresses, and changing them adds no entry. An address expires once its peer stops trying.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{REJECTION_EXPIRY, RejectedPeer, RejectionReason};
use quorate_report::findings::CONNECT_GRACE;

/// Maximum number of entries other than clones. Those are limited by the number of members, and are never left out.
const ENTRIES_MAX: usize = 32;
/// Maximum number of addresses of an entry. The most recent ones are kept.
const ADDRESSES_MAX: usize = 4;

/// The recent rejections of peers with a node certificate.
#[derive(Debug, Default)]
pub(crate) struct RejectedPeers(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    entries: BTreeMap<(NodeId, RejectionReason), Entry>,
    /// The number of attempts that found the table full, and the time of the last one.
    unlisted: Option<(u32, Instant)>,
}

#[derive(Debug)]
struct Entry {
    first_attempt: Instant,
    /// The source addresses with the time of their last attempt, the most recent last.
    addresses: Vec<(SocketAddr, Instant)>,
    accepted: Option<SocketAddr>,
}

impl RejectedPeers {
    /// Records a rejected attempt of `node`.
    pub(crate) fn record(&self, node: NodeId, reason: RejectionReason, from: SocketAddr, now: Instant) {
        let mut table = self.unexpired(now);
        let limited = table.entries.keys().filter(|(_, reason)| *reason != RejectionReason::Clone).count();
        if reason != RejectionReason::Clone && limited >= ENTRIES_MAX && !table.entries.contains_key(&(node, reason)) {
            table.unlisted = Some((table.unlisted.map_or(1, |(count, _)| count.saturating_add(1)), now));
            return;
        }
        let entry = table.entries.entry((node, reason)).or_insert(Entry {
            first_attempt: now,
            addresses: Vec::new(),
            accepted: None,
        });
        entry.addresses.retain(|(address, _)| *address != from);
        if entry.addresses.len() == ADDRESSES_MAX {
            entry.addresses.remove(0);
        }
        entry.addresses.push((from, now));
    }

    /// Records an attempt of a clone, which was rejected in favor of the process at `accepted`.
    pub(crate) fn record_clone(&self, node: NodeId, from: SocketAddr, accepted: SocketAddr, now: Instant) {
        self.record(node, RejectionReason::Clone, from, now);
        if let Some(entry) = self.unexpired(now).entries.get_mut(&(node, RejectionReason::Clone)) {
            entry.accepted = Some(accepted);
        }
    }

    /// Forgets the attempts of `node` from an address at which it has now been accepted.
    pub(crate) fn forget(&self, node: NodeId, from: SocketAddr, now: Instant) {
        for (_, entry) in self.unexpired(now).entries.iter_mut().filter(|((rejected, _), _)| *rejected == node) {
            entry.addresses.retain(|(address, _)| *address != from);
        }
    }

    /// Returns the addresses of the clones of `node`.
    pub(crate) fn clones_of(&self, node: NodeId, now: Instant) -> Vec<SocketAddr> {
        self.unexpired(now).entries.get(&(node, RejectionReason::Clone)).map_or_default(Entry::addresses)
    }

    /// Returns the entries for the node's status. A peer other than a clone must have tried for [`CONNECT_GRACE`],
    /// because the addition or the departure of a member reaches the nodes at different times.
    pub(crate) fn report(&self, now: Instant) -> Vec<RejectedPeer> {
        let table = self.unexpired(now);
        let entries = table.entries.iter();
        entries
            .filter(|((_, reason), entry)| *reason == RejectionReason::Clone || entry.duration() >= CONNECT_GRACE)
            .map(|(&(node, reason), entry)| RejectedPeer {
                node,
                reason,
                addresses: entry.addresses(),
                accepted: entry.accepted,
            })
            .collect()
    }

    /// Returns the number of recent attempts for which the table had no room.
    pub(crate) fn unlisted(&self, now: Instant) -> u32 {
        self.unexpired(now).unlisted.map_or(0, |(count, _)| count)
    }

    /// Locks the table, and removes what has expired.
    fn unexpired(&self, now: Instant) -> MutexGuard<'_, Table> {
        let mut table = self.0.lock();
        table.unlisted.take_if(|(_, at)| now >= *at + REJECTION_EXPIRY);
        table.entries.retain(|_, entry| {
            entry.addresses.retain(|(_, at)| now < *at + REJECTION_EXPIRY);
            !entry.addresses.is_empty()
        });
        table
    }
}

impl Entry {
    fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses.iter().map(|(address, _)| *address).collect()
    }

    fn duration(&self) -> Duration {
        self.addresses.last().map_or(Duration::ZERO, |(_, at)| at.duration_since(self.first_attempt))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::new(1_000);

    fn address(port: u16) -> SocketAddr {
        ([10, 0, 0, 1], port).into()
    }

    #[test]
    fn peer_is_reported_from_the_grace_period_until_it_stops_or_is_accepted() {
        let table = RejectedPeers::default();
        let start = Instant::now();
        let later = start + CONNECT_GRACE;
        table.record(NODE, RejectionReason::NotMember, address(1), start);
        assert_eq!(table.report(later), []);
        table.record(NODE, RejectionReason::NotMember, address(2), later);
        assert_eq!(table.report(later)[0].addresses, [address(1), address(2)]);
        table.forget(NODE, address(1), later);
        assert_eq!(table.report(later)[0].addresses, [address(2)]);
        assert_eq!(table.report(later + REJECTION_EXPIRY), []);
    }

    #[test]
    fn flood_is_bounded_and_counted_and_hides_no_clone() {
        let table = RejectedPeers::default();
        let start = Instant::now();
        let later = start + CONNECT_GRACE;
        for now in [start, later] {
            for port in 0..400 {
                table.record(NodeId::new((port % 40).into()), RejectionReason::Removed, address(port), now);
            }
        }
        table.record(NODE, RejectionReason::Clone, address(1), later);
        let report = table.report(later);
        assert_eq!(report.iter().map(|peer| peer.addresses.len()).sum::<usize>(), ENTRIES_MAX * ADDRESSES_MAX + 1);
        assert_eq!(table.clones_of(NODE, later), [address(1)]);
        assert_eq!([later, later + REJECTION_EXPIRY].map(|now| table.unlisted(now)), [160, 0]);
    }
}
