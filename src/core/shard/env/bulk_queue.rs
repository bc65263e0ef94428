//! The queues in which large requests wait for room on their links: I36 (congestion is not failure).
//!
//! ```text
//!   outbox --commit--> waiting --room on the link--> in the transport --`LinkEvent::Sent`--> departed
//!                         |                                                                     ^
//!                         +--queue full, or too late for its deadline: dropped------------------+
//! ```
//!
//! Every request above `BULK_FRAME_BYTES` takes this path, whichever state machine sends it. The transport holds only
//! enough to keep the link busy, so most of a backlog can still be dropped. A state machine asks
//! [`ShardEnv::is_in_transit`] before it acts on a timeout.
//!
//! Smaller requests are too many to track. They wait in the transport, which reports only that it has a backlog
//! of them ([`ShardEnv::is_saturated`]).
//!
//! A dropped frame is not reported as a failure, which would make its sender try another node and add more load. The
//! sender's deadline ends the wait.
//!
//! A frame that has waited gets its remaining time as its budget, and is otherwise unchanged. It keeps the replica
//! configuration and the purge epoch in which it was encoded, so to H1 (configurations must match) and to the frame
//! fence, the queue is a delay of the network.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_protocol::latency::{BACKLOG_AFTER, Congestion, LinkEvent, LinkStats, QueueTime};
use quorate_protocol::types::limits::BULK_FRAME_BYTES;
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{BulkRepair, Frame, Header, Kind};

use super::deadline::budget_of;
use super::{ANNOUNCE_INTERVAL, InjectedBug, Now, Output, ShardEnv};
use crate::anti_entropy::ExchangePair;

/// The transport is given as much as a link sends in this time, which outlasts a long turn of the shard.
const HANDOVER_TIME: Duration = Duration::from_millis(50);
/// Bounds on those bytes. One more frame may exceed them.
const HANDOVER_BYTES_MIN: usize = 256 * 1024;
const HANDOVER_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The waiting bytes that a peer may always have, even if other peers have filled the shard's queues.
const PEER_BYTES_RESERVED: usize = 4 * 1024 * 1024;
/// Interval at which frames are checked for their deadlines.
const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which a queued copy is announced as a bulk repair. An exchange compares its leaves again after 500 ms.
const ANNOUNCE_AFTER: Duration = Duration::from_millis(100);
/// Time after which the reply to a background request is given up even if other replies keep arriving.
const RECEIVE_TIME_MAX: Duration = Duration::from_secs(60);
/// Number of departed frames that are remembered per peer. The reply to an older one is long overdue.
const DEPARTED_MAX: usize = 1024;

/// The large requests of one shard that have not left yet.
#[derive(Debug)]
pub(crate) struct BulkQueues {
    peers: BTreeMap<PeerIndex, PeerQueue>,
    /// The peers whose links have a backlog of small requests, and the partitions of the copies since the last tick.
    saturated: BTreeMap<PeerIndex, BTreeSet<PartitionId>>,
    /// The limit on the waiting bytes for one peer. All peers together may have twice as many.
    bytes_max: usize,
    /// The time of the next check of the deadlines, or `None` if no frame is queued.
    tick_at: Option<Instant>,
}

/// The large requests for one peer, oldest first.
#[derive(Debug, Default)]
struct PeerQueue {
    waiting: VecDeque<QueuedFrame>,
    waiting_bytes: usize,
    in_transport: Vec<QueuedFrame>,
    departed: VecDeque<DepartedFrame>,
    /// The time from which the delayed copies of a partition may be announced again.
    announce_at: BTreeMap<PartitionId, Instant>,
}

/// A large request that has not left yet.
#[derive(Debug)]
struct QueuedFrame {
    header: Header,
    partition: PartitionId,
    bytes: Bytes,
    queued_at: Instant,
    deadline: Instant,
}

/// A large request that has left or was dropped.
#[derive(Debug)]
struct DepartedFrame {
    correlation: u64,
    /// The time from which its sender waits for the reply. For a dropped frame, this is its deadline.
    wait_from: Instant,
    is_dropped: bool,
}

impl BulkQueues {
    pub(crate) const fn new(bytes_max: usize) -> Self {
        Self { peers: BTreeMap::new(), saturated: BTreeMap::new(), bytes_max, tick_at: None }
    }

    pub(crate) const fn next_wake(&self) -> Option<Instant> {
        self.tick_at
    }

    /// Returns the bytes that are queued for `peer`, here and in the transport.
    pub(crate) fn queued_bytes(&self, peer: PeerIndex) -> usize {
        self.peers.get(&peer).map_or(0, |queue| queue.waiting_bytes + queue.transport_bytes())
    }

    /// Forgets the frames for a peer that went down.
    pub(crate) fn clear(&mut self, peer: PeerIndex) {
        self.peers.remove(&peer);
        self.saturated.remove(&peer);
    }

    /// Withdraws a request unless the transport has it. Returns whether it was large and has never been sent.
    pub(crate) fn cancel(&mut self, peer: PeerIndex, correlation: u64) -> bool {
        let Some(queue) = self.peers.get_mut(&peer) else { return false };
        let at = queue.waiting.iter().position(|frame| frame.header.correlation == correlation);
        let Some(frame) = at.and_then(|at| queue.waiting.remove(at)) else {
            return queue.find_departed(correlation).is_some_and(|frame| frame.is_dropped);
        };
        queue.waiting_bytes -= frame.bytes.len();
        true
    }

    /// Forgets a frame that the transport has refused.
    pub(crate) fn handle_send_failed(&mut self, peer: PeerIndex, correlation: u64) {
        if let Some(queue) = self.peers.get_mut(&peer) {
            queue.take_from_transport(correlation);
        }
    }

    fn push(&mut self, peer: PeerIndex, frame: QueuedFrame) -> Result<(), QueuedFrame> {
        let total: usize = self.peers.values().map(|queue| queue.waiting_bytes).sum();
        let queue = self.peers.entry(peer).or_default();
        let is_full = queue.waiting_bytes >= self.bytes_max || total >= 2 * self.bytes_max;
        if is_full && queue.waiting_bytes >= PEER_BYTES_RESERVED {
            return Err(frame);
        }
        self.tick_at.get_or_insert(frame.queued_at.after(TICK_INTERVAL));
        queue.waiting_bytes += frame.bytes.len();
        queue.waiting.push_back(frame);
        Ok(())
    }
}

impl PeerQueue {
    fn transport_bytes(&self) -> usize {
        self.in_transport.iter().map(|frame| frame.bytes.len()).sum()
    }

    fn pending(&self) -> impl Iterator<Item = &QueuedFrame> {
        self.in_transport.iter().chain(&self.waiting)
    }

    fn find_departed(&self, correlation: u64) -> Option<&DepartedFrame> {
        self.departed.iter().rfind(|frame| frame.correlation == correlation)
    }

    fn take_from_transport(&mut self, correlation: u64) -> Option<QueuedFrame> {
        let at = self.in_transport.iter().position(|frame| frame.header.correlation == correlation)?;
        Some(self.in_transport.remove(at))
    }

    fn record_departure(&mut self, frame: DepartedFrame) {
        if self.departed.len() == DEPARTED_MAX {
            self.departed.pop_front();
        }
        self.departed.push_back(frame);
    }

    /// Records that `frame` has left. QUIC may still hold all of it.
    fn record_sent(&mut self, frame: &QueuedFrame, link: LinkStats, now: Instant) {
        let wait_from = now.after(link.transfer_time(frame.bytes.len()));
        self.record_departure(DepartedFrame { correlation: frame.header.correlation, wait_from, is_dropped: false });
    }
}

impl ShardEnv {
    /// Moves the outbox to `ready`, except for the large requests that must wait for room on their links.
    pub(crate) fn release_outbox(&mut self, now: Instant, ready: &mut Vec<Output>) {
        let is_large = |output: &Output| matches!(output, Output::Send { bytes, .. } if bytes.len() > BULK_FRAME_BYTES);
        if self.bulk.saturated.is_empty() && !self.outbox.iter().any(is_large) {
            return ready.append(&mut self.outbox);
        }
        for output in std::mem::take(&mut self.outbox) {
            match output {
                Output::Send { peer, partition, bytes, .. } if bytes.len() > BULK_FRAME_BYTES => {
                    let header = Frame::from_trusted(bytes.clone()).header;
                    let deadline = now.after(budget_of(&header));
                    let frame = QueuedFrame { header, partition, bytes, queued_at: now, deadline };
                    match self.bulk.push(peer, frame) {
                        Ok(()) => self.hand_over(peer, now, ready),
                        Err(frame) => self.drop_frame(peer, &frame, now),
                    }
                }
                Output::Send { peer, partition, ref bytes, .. } => {
                    if let Some(partitions) = self.bulk.saturated.get_mut(&peer)
                        && is_copy(&Frame::from_trusted(bytes.clone()).header)
                    {
                        partitions.insert(partition);
                    }
                    ready.push(output);
                }
                output => ready.push(output),
            }
        }
    }

    /// Records the progress of the link to `peer`, and adds the frames for which it now has room to `ready`.
    pub(crate) fn handle_link_event(
        &mut self,
        peer: PeerIndex,
        event: LinkEvent,
        now: Instant,
        ready: &mut Vec<Output>,
    ) {
        self.peers.latency.record_link_event(peer, event, now);
        if let LinkEvent::Saturated { dropped } = event {
            self.counters.late_frames_dropped += u64::from(dropped);
            self.bulk.saturated.entry(peer).or_default();
            self.bulk.tick_at.get_or_insert(now.after(TICK_INTERVAL));
        }
        if let LinkEvent::Sent(correlation) = event
            && let Some(queue) = self.bulk.peers.get_mut(&peer)
            && let Some(frame) = queue.take_from_transport(correlation)
        {
            queue.record_sent(&frame, self.peers.latency.link(peer), now);
            self.hand_over(peer, now, ready);
        }
    }

    /// Adds the waiting frames for `peer` to `ready` until the transport has enough.
    fn hand_over(&mut self, peer: PeerIndex, now: Instant, ready: &mut Vec<Output>) {
        let link = self.peers.latency.link(peer);
        let enough = link.bytes_in(HANDOVER_TIME).clamp(HANDOVER_BYTES_MIN, HANDOVER_BYTES_MAX);
        while let Some(queue) = self.bulk.peers.get_mut(&peer) {
            let ahead = queue.transport_bytes();
            let Some(frame) = queue.waiting.pop_front_if(|_| ahead < enough) else { return };
            queue.waiting_bytes -= frame.bytes.len();
            let time = QueueTime { waited: now.since(frame.queued_at), remaining: frame.deadline.since(now) };
            if time.is_too_late(link, ahead + frame.bytes.len()) {
                self.drop_frame(peer, &frame, now);
                continue;
            }
            let bytes = time.new_budget_ms().map_or(frame.bytes.clone(), |budget_ms| {
                Frame::new(Header { budget_ms, ..frame.header }, Frame::from_trusted(frame.bytes.clone()).body)
                    .to_bytes()
            });
            ready.push(Output::Send { peer, partition: frame.partition, correlation: frame.header.correlation, bytes });
            queue.in_transport.push(frame);
        }
    }

    /// Drops a frame. If the link has stopped delivering, its sender need not wait for the deadline.
    fn drop_frame(&mut self, peer: PeerIndex, frame: &QueuedFrame, now: Instant) {
        self.counters.late_frames_dropped += 1;
        let is_delivering = self.peers.latency.is_congested(peer, Congestion::Outbound, now);
        let wait_from = if is_delivering { frame.deadline } else { frame.queued_at };
        let departed = DepartedFrame { correlation: frame.header.correlation, wait_from, is_dropped: true };
        self.bulk.peers.entry(peer).or_default().record_departure(departed);
    }

    /// Drops the frames whose deadline has passed, and announces the copies that are delayed.
    pub(crate) fn poll_bulk_queues(&mut self, now: Now, ready: &mut Vec<Output>) {
        if self.bulk.tick_at.take_if(|at| *at <= now.instant).is_none() {
            return;
        }
        for peer in self.bulk.peers.keys().copied().collect::<Vec<_>>() {
            self.expire_frames(peer, now.instant);
            self.hand_over(peer, now.instant, ready);
            self.announce_copies(peer, self.delayed_partitions(peer, now.instant), now);
        }
        for (peer, partitions) in std::mem::take(&mut self.bulk.saturated) {
            if self.peers.latency.is_congested(peer, Congestion::Saturated, now.instant) {
                self.bulk.saturated.insert(peer, BTreeSet::new());
                self.announce_copies(peer, partitions, now);
            }
        }
        let has_frames =
            !self.bulk.saturated.is_empty() || self.bulk.peers.values().any(|queue| queue.pending().next().is_some());
        self.bulk.tick_at = has_frames.then(|| now.instant.after(TICK_INTERVAL));
    }

    fn expire_frames(&mut self, peer: PeerIndex, now: Instant) {
        let Some(queue) = self.bulk.peers.get_mut(&peer) else { return };
        // A connection that is replaced or closed does not report its last frames.
        if !self.peers.latency.is_congested(peer, Congestion::Outbound, now) {
            queue.in_transport.retain(|frame| now < frame.deadline);
        }
        let mut waiting = Vec::from(std::mem::take(&mut queue.waiting));
        let expired: Vec<_> = waiting.extract_if(.., |frame| frame.deadline <= now).collect();
        queue.waiting = waiting.into();
        queue.waiting_bytes -= expired.iter().map(|frame| frame.bytes.len()).sum::<usize>();
        for frame in &expired {
            self.drop_frame(peer, frame, now);
        }
    }

    /// Returns the partitions of the large copies that wait for a link that delivers.
    fn delayed_partitions(&self, peer: PeerIndex, now: Instant) -> BTreeSet<PartitionId> {
        let is_delivering = self.peers.latency.is_congested(peer, Congestion::Outbound, now);
        if !is_delivering {
            return BTreeSet::new();
        }
        let frames = self.bulk.peers.get(&peer).into_iter().flat_map(PeerQueue::pending);
        let delayed = frames.filter(|frame| is_copy(&frame.header) && now.since(frame.queued_at) >= ANNOUNCE_AFTER);
        delayed.map(|frame| frame.partition).collect()
    }

    /// Announces the partitions of delayed copies as bulk repairs, so that no exchange fetches what is still queued.
    fn announce_copies(&mut self, peer: PeerIndex, partitions: BTreeSet<PartitionId>, now: Now) {
        for partition in partitions {
            let announce_at = self.bulk.peers.entry(peer).or_default().announce_at.entry(partition).or_default();
            if *announce_at <= now.instant {
                *announce_at = now.instant.after(ANNOUNCE_INTERVAL);
                let pair = ExchangePair { partition, peer: peer.as_u16() };
                self.send_rpc(now, pair, Kind::BulkRepair, &BulkRepair { partition });
            }
        }
    }

    /// Returns whether the link to `peer` is delivering a backlog of small requests.
    ///
    /// Any one of them may have been dropped, so this must not postpone a timeout beyond the request's deadline.
    pub(crate) fn is_saturated(&self, peer: PeerIndex) -> bool {
        self.bulk.saturated.contains_key(&peer)
    }

    /// Returns whether a large request to `peer` is queued on a link that delivers, or has arrived less than
    /// `reply_wait` ago. Its sender must then neither repeat it nor count it as failed.
    pub(crate) fn is_in_transit(&self, peer: PeerIndex, correlation: u64, reply_wait: Duration, now: Instant) -> bool {
        if self.has_bug(InjectedBug::TimeOutQueuedFrames) {
            return false;
        }
        let Some(queue) = self.bulk.peers.get(&peer) else { return false };
        match queue.pending().find(|frame| frame.header.correlation == correlation) {
            // An idle link has had no reason to report progress.
            Some(frame) if now.since(frame.queued_at) < BACKLOG_AFTER => true,
            Some(_) => self.peers.latency.is_congested(peer, Congestion::Outbound, now),
            None => queue.find_departed(correlation).is_some_and(|frame| now < frame.wait_from.after(reply_wait)),
        }
    }

    /// Returns whether a link that delivers has a backlog of requests. The shard's pongs report that.
    pub(crate) fn has_backlog(&self, now: Instant) -> bool {
        if self.has_bug(InjectedBug::HideBacklog) {
            return false;
        }
        let has_large_backlog = |(peer, queue): (&PeerIndex, &PeerQueue)| {
            queue.pending().next().is_some_and(|oldest| now.since(oldest.queued_at) >= BACKLOG_AFTER)
                && self.peers.latency.is_congested(*peer, Congestion::Outbound, now)
        };
        self.bulk.tick_at.is_some()
            && (!self.bulk.saturated.is_empty() || self.bulk.peers.iter().any(has_large_backlog))
    }

    /// Returns whether the reply to a background request may still be part of a backlog of large replies, although its
    /// timeout has passed. `waited` is the time since the request was sent.
    pub(crate) fn may_be_receiving(&self, peer: PeerIndex, waited: Duration, now: Instant) -> bool {
        waited < RECEIVE_TIME_MAX && self.peers.latency.is_congested(peer, Congestion::Inbound, now)
    }
}

/// Returns whether a request carries a copy of an item to one of its owners.
fn is_copy(header: &Header) -> bool {
    matches!(Kind::from_u8(header.kind), Some(Kind::Merge | Kind::Offer | Kind::Accept))
}
