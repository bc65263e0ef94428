//! The queue in which writes wait while the storage's flushes or compactions are behind.
//!
//! RocksDB would delay or stop them within the commit, which blocks the shard and thus its reads. The shard therefore
//! starts writes no faster than [`Shard::set_write_limit`](crate::Shard::set_write_limit) allows. To the protocols,
//! the wait is a delay of the network, because nothing of a waiting frame has been handled.
//!
//! The copies and votes for other coordinators go first, since they finish writes that have begun. If they leave no
//! room for new writes, those go to the other owners: I23 (a healthy majority serves).

use core::time::Duration;
use std::collections::VecDeque;

use quorate_protocol::ring::partition_of;
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Body as _, Failure, Frame, Kind, Request, encode_control};

use crate::env::{Correlation, RETRY_AFTER, Source, Verb, deadline_of};
use crate::local::{ShardContext, ShardEvent};

/// The interval at which waiting writes are checked. Those of one interval start together.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The time for which no new write must have started before new writes are forwarded.
const FORWARD_AFTER: Duration = Duration::from_millis(50);
/// The time for which any admitted number of writes may wait. Most stalls are shorter.
const BURST_TIME: Duration = Duration::from_millis(100);
/// The number of writes of each priority that may wait longer. More would use up the slots of their client's reads.
const WAITING_MAX: usize = 192;
/// The same for their total size.
const WAITING_BYTES_MAX: usize = 4 << 20;
/// The time after which the reply to a background request is dropped.
const REPLY_WAIT_MAX: Duration = Duration::from_secs(1);
/// The bytes per second at which the queue is emptied after a stall. It bounds the size of those commits.
const DRAIN_RATE: u64 = 256 << 20;
/// The estimated size of the index and log rows of a write.
const WRITE_OVERHEAD_BYTES: usize = 256;

/// A waiting frame.
#[derive(Debug)]
pub(crate) enum Write {
    /// A request for an item in this partition.
    Request(Source, PartitionId, Request),
    /// A reply with the items of a transfer or a repair.
    Reply(PeerIndex, Frame),
}

#[derive(Debug)]
struct WaitingWrite {
    write: Write,
    /// The size of the frame's body.
    body_bytes: usize,
    /// The size of the rows that the write adds to the database.
    bytes: usize,
    queued_at: Instant,
    expires_at: Instant,
}

/// The waiting writes of one shard.
#[derive(Debug, Default)]
pub(crate) struct WriteQueue {
    /// The bytes per second that the shard may start, or `None` for any number.
    pub(crate) limit: Option<u64>,
    /// The copies and votes for other coordinators.
    replicated: VecDeque<WaitingWrite>,
    /// The writes of clients, transfers and repairs.
    new: VecDeque<WaitingWrite>,
    /// The time up to which the started writes have used the rate.
    busy_until: Instant,
    /// The same for `replicated` alone, so that a large new write delays no vote.
    replicated_until: Instant,
    /// The time since which new writes have waited without one starting.
    blocked_since: Option<Instant>,
    /// The time of the next check, which is no later than any request's expiry.
    poll_at: Instant,
}

impl WriteQueue {
    fn is_empty(&self) -> bool {
        self.replicated.is_empty() && self.new.is_empty()
    }

    /// Fails as overloaded if no write can start at all.
    pub(crate) fn check_progress(&self) -> Result<(), Failure> {
        if self.limit == Some(0) { Err(stall_failure()) } else { Ok(()) }
    }

    /// Returns the request unless it now waits.
    pub(crate) fn push_request(&mut self, cx: &ShardContext<'_>, source: Source, frame: Request) -> Option<Request> {
        if self.limit.is_none() && self.is_empty() {
            self.blocked_since = None;
            return Some(frame);
        }
        let Some(address) = frame.written_address() else { return Some(frame) };
        let env = cx.env();
        let partition = partition_of(env.key_hash(&address), env.view.layout.partition_bits());
        let is_new = frame.kind().is_some_and(Kind::is_write);
        if env.other_shard(partition).is_some() || is_new && !env.owns(partition) {
            return Some(frame);
        }
        let queued_at = cx.now().instant;
        let body_bytes = frame.body.body_bytes();
        let is_file = cx.needs_file(address.table().as_bytes(), body_bytes);
        let write = WaitingWrite {
            body_bytes,
            bytes: WRITE_OVERHEAD_BYTES + if is_file { 0 } else { body_bytes },
            queued_at,
            // The sender needs time for another node.
            expires_at: queued_at.after(deadline_of(source, &frame.header).since(queued_at) / 2),
            write: Write::Request(source, partition, frame),
        };
        self.poll_at = self.poll_at.min(write.expires_at);
        if is_new { &mut self.new } else { &mut self.replicated }.push_back(write);
        None
    }

    /// Returns the reply unless it now waits.
    pub(crate) fn push_reply(&mut self, now: Instant, peer: PeerIndex, frame: Frame) -> Option<Frame> {
        let has_items = matches!(frame.kind(), Some(Kind::PageReply | Kind::ReadReply));
        let is_background = matches!(Correlation::decode(frame.header.correlation), Correlation::Rpc(_));
        if self.limit.is_none() || !has_items || !is_background {
            return Some(frame);
        }
        let body_bytes = frame.body.len();
        let bytes = WRITE_OVERHEAD_BYTES + body_bytes;
        let expires_at = now.after(REPLY_WAIT_MAX);
        self.new.push_back(WaitingWrite {
            write: Write::Reply(peer, frame),
            body_bytes,
            bytes,
            queued_at: now,
            expires_at,
        });
        None
    }

    /// Removes the next write, if it may start.
    pub(crate) fn pop(&mut self, now: Instant) -> Option<Write> {
        let rate = self.limit.unwrap_or(DRAIN_RATE);
        let horizon = now.after(POLL_INTERVAL);
        if self.limit.is_none() {
            // A large write may have used the last stall's rate far into the future.
            self.busy_until = self.busy_until.min(horizon.after(POLL_INTERVAL));
            self.replicated_until = self.replicated_until.min(self.busy_until);
        }
        let is_new = self.replicated.is_empty();
        if rate == 0 || horizon < if is_new { self.busy_until } else { self.replicated_until } {
            return None;
        }
        let write = self.replicated.pop_front().or_else(|| self.new.pop_front())?;
        let time = Duration::from_micros(write.bytes as u64 * 1_000_000 / rate);
        self.busy_until = self.busy_until.max(now).after(time);
        if is_new {
            self.blocked_since = None;
        } else {
            self.replicated_until = self.replicated_until.max(now).after(time);
        }
        Some(write.write)
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        (!self.is_empty()).then_some(self.poll_at)
    }

    /// Forwards or rejects the requests that should wait no longer. Returns an error in place of each dropped
    /// reply, after which a transfer asks the same peer again.
    pub(crate) fn shed(&mut self, cx: &mut ShardContext<'_>) -> Vec<(PeerIndex, Frame)> {
        let mut dropped = Vec::new();
        let now = cx.now().instant;
        if self.next_wake().is_none_or(|due| now < due) {
            return dropped;
        }
        self.poll_at = now.after(POLL_INTERVAL);
        let is_blocked = !self.new.is_empty() && now.since(*self.blocked_since.get_or_insert(now)) >= FORWARD_AFTER;
        for queue in [&mut self.replicated, &mut self.new] {
            let mut kept_bytes = 0;
            for write in std::mem::take(queue) {
                let is_excess = queue.len() >= WAITING_MAX || kept_bytes >= WAITING_BYTES_MAX;
                let is_over = now >= write.expires_at || is_excess && now.since(write.queued_at) >= BURST_TIME;
                match write.write {
                    Write::Request(source, partition, frame) if is_blocked && may_forward(cx, &frame, partition) => {
                        cx.notify(ShardEvent::CoordinationFailed {
                            source,
                            frame,
                            partition,
                            failure: stall_failure(),
                        });
                    }
                    Write::Request(source, _, frame) if is_over => {
                        let failure = stall_failure();
                        if let Some(verb) = frame.kind().and_then(Verb::from_kind) {
                            cx.env_mut().stats.record_failure(verb, failure.code);
                        }
                        cx.env_mut().reply_failure(source, frame.header.correlation, &failure);
                    }
                    Write::Reply(peer, frame) if is_over => {
                        let header = cx.env().response_header(Kind::Error, frame.header.correlation);
                        dropped.push((peer, Frame::new(header, encode_control(&stall_failure()))));
                    }
                    _ => {
                        self.poll_at = self.poll_at.min(write.expires_at);
                        kept_bytes += write.body_bytes;
                        queue.push_back(write);
                    }
                }
            }
        }
        dropped
    }
}

fn may_forward(cx: &ShardContext<'_>, frame: &Request, partition: PartitionId) -> bool {
    let env = cx.env();
    let is_from_client = frame.kind().is_some_and(Kind::is_write) && !frame.header.forwarded();
    is_from_client && env.admitted && env.coordinators(partition).any(|peer| env.peers.is_up(peer))
}

fn stall_failure() -> Failure {
    let text = "node overloaded: its flushes or compactions are behind, so the write was not started; retry with \
        backoff, or write more slowly";
    Failure::overloaded(text, RETRY_AFTER)
}
