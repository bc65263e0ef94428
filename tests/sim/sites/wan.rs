//! The links between sites: their distance, their rate, and the send queues in front of them.
//!
//! ```text
//!   send -> [ small frames ] --first--> connection --+
//!        -> [ bulk frames  ] --then--->              +--in turn--> pipe (rate) --> network (distance, faults)
//!                                 other connections -+
//! ```
//!
//! A pipe is one direction of a link. All connections between the two sites share it, and take turns sending one burst
//! each. As in the transport, a connection joins two shards, and has a bounded queue for each of its two streams.
//! Small frames leave in the order of a `FrameScheduler`, and late requests among them are dropped. A backlog of them
//! leaves a quarter of each burst to large frames.
//!
//! # Limitations
//!
//! Congestion control is ideal: a pipe never idles while a frame waits, and drops nothing. Gossip has the distance of
//! a link, but does not queue. Frames within a site do not queue either. Late replies are still sent.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_protocol::latency::{BACKLOG_AFTER, FrameScheduler, LinkEvent, LinkStats, PROGRESS_INTERVAL, QueueTime};
use quorate_protocol::types::limits::BULK_FRAME_BYTES;
use quorate_protocol::wire::{Frame, Header};

use super::options::{MBIT, SiteOptions};
use crate::bugs::SimBug;
use crate::cluster::SimCluster;
use crate::event::{MS, SimEvent};
use crate::input::{ShardInput, SimShardId};
use crate::network::{InFlightFrame, parse_frame};

/// The number of bytes that a connection sends in its turn, about ten packets.
const BURST_BYTES: usize = 16 * 1024;
/// The number of bytes that a connection must send without a break to measure its rate.
const RATE_SAMPLE_BYTES: u64 = 256 * 1024;
/// The capacity of a bulk stream's queue, as a multiple of the other's.
const BULK_QUEUE_FACTOR: usize = 16;
const SECOND: u64 = 1_000 * MS;

/// Identifies one direction of a connection between two shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ConnectionId {
    from: (u16, u16),
    to: (u16, u16),
    is_response: bool,
    epoch: u32,
}

impl ConnectionId {
    const fn of(frame: &InFlightFrame) -> Self {
        let InFlightFrame { from, to, from_shard, to_shard, is_response, epoch, .. } = *frame;
        Self { from: (from, from_shard), to: (to, to_shard), is_response, epoch }
    }
}

/// The send queue of a stream.
#[derive(Debug, Default)]
struct SendQueue {
    frames: VecDeque<InFlightFrame>,
    /// The number of bytes that have not been sent.
    bytes: usize,
    /// The number of bytes of the first frame that have been sent.
    offset: usize,
}

impl SendQueue {
    fn push(&mut self, frame: InFlightFrame) {
        self.bytes += frame.bytes.len();
        self.frames.push_back(frame);
    }

    /// Sends up to `limit` bytes, and returns their number. The frames that this completes are added to `sent`.
    fn take(&mut self, limit: usize, sent: &mut Vec<InFlightFrame>) -> usize {
        let taken = limit.min(self.bytes);
        self.bytes -= taken;
        self.offset += taken;
        while let Some(frame) = self.frames.pop_front_if(|frame| frame.bytes.len() <= self.offset) {
            self.offset -= frame.bytes.len();
            sent.push(frame);
        }
        taken
    }
}

/// One direction of a connection that has frames to send.
#[derive(Debug, Default)]
struct Connection {
    /// The small frames that have not been begun, each with the time at which it was queued.
    waiting: FrameScheduler<(InFlightFrame, u64)>,
    waiting_bytes: usize,
    small: SendQueue,
    bulk: SendQueue,
    /// The start of the current measurement of the rate, and the bytes sent since.
    sample_start: u64,
    sample_bytes: u64,
    /// The time of the next report of progress on the bulk stream, or `None` while that is idle.
    report_at: Option<Duration>,
}

/// One direction of the link between two sites.
#[derive(Debug, Default)]
struct Pipe {
    delay: u64,
    bytes_per_second: u64,
    /// The connections that have frames to send, in the order of their turns.
    turns: VecDeque<ConnectionId>,
    /// The frames that the current burst completes, or `None` if the pipe is idle.
    burst: Option<Vec<InFlightFrame>>,
}

/// The links between all sites.
#[derive(Debug)]
pub(crate) struct Wan {
    options: SiteOptions,
    pipes: Vec<Pipe>,
    connections: BTreeMap<ConnectionId, Connection>,
    /// The rate that a shard has last measured, by its node, its index and the peer.
    rates: BTreeMap<(u16, u16, u16), u64>,
}

impl Wan {
    pub(crate) fn new(options: &SiteOptions) -> Self {
        let pipes = (0..options.count * options.count).map(|_| Pipe::default()).collect();
        let mut wan = Self { options: options.clone(), pipes, connections: BTreeMap::new(), rates: BTreeMap::new() };
        for (at, sites) in [[0, 1], [0, 2], [1, 2]].into_iter().enumerate() {
            if sites[1] < options.count {
                wan.set_link(sites, options.rtt_ms[at], options.mbit[at]);
            }
        }
        wan
    }

    /// Sets the round-trip time and the rate of the link between two sites.
    pub(crate) fn set_link(&mut self, [one, other]: [u16; 2], rtt_ms: u64, mbit: u64) {
        for at in [one * self.options.count + other, other * self.options.count + one] {
            let pipe = &mut self.pipes[usize::from(at)];
            pipe.delay = rtt_ms * MS / 2;
            pipe.bytes_per_second = mbit * MBIT;
        }
    }

    pub(crate) fn set_all_rates(&mut self, mbit: u64) {
        self.pipes.iter_mut().for_each(|pipe| pipe.bytes_per_second = mbit * MBIT);
    }

    /// Returns the index of the pipe from one node to another, or `None` if they are in the same site.
    fn pipe_between(&self, from: u16, to: u16) -> Option<usize> {
        let [from, to] = [from, to].map(|node| self.options.site_of(node));
        (from != to).then(|| usize::from(from * self.options.count + to))
    }

    /// Returns the one-way delay between the sites of two nodes.
    pub(crate) fn delay(&self, from: u16, to: u16) -> u64 {
        self.pipe_between(from, to).map_or(0, |at| self.pipes[at].delay)
    }

    /// Returns whether the queue of a frame's stream has room for it. An empty queue takes a frame of any size.
    pub(crate) fn has_room(&self, frame: &InFlightFrame) -> bool {
        let Some(connection) = self.connections.get(&ConnectionId::of(frame)) else { return true };
        let is_large = frame.bytes.len() > BULK_FRAME_BYTES;
        let queued = if is_large { connection.bulk.bytes } else { connection.small.bytes + connection.waiting_bytes };
        let capacity = self.options.queue_bytes * if is_large { BULK_QUEUE_FACTOR } else { 1 };
        queued == 0 || queued + frame.bytes.len() <= capacity
    }

    /// Returns whether no frame is waiting for a pipe.
    pub(crate) fn is_idle(&self) -> bool {
        self.connections.is_empty()
    }
}

/// Queues a frame if it goes to another site, and returns whether it does.
pub(crate) fn enqueue(sim: &mut SimCluster, frame: &InFlightFrame) -> bool {
    let wan = &mut sim.network.wan;
    let Some(at) = wan.pipe_between(frame.from, frame.to) else { return false };
    let id = ConnectionId::of(frame);
    let connection = wan.connections.entry(id).or_insert_with(|| {
        wan.pipes[at].turns.push_back(id);
        Connection { sample_start: sim.now, ..Connection::default() }
    });
    if frame.bytes.len() > BULK_FRAME_BYTES {
        connection.bulk.push(frame.clone());
    } else if sim.options.bug == Some(SimBug::QueueLateFrames) {
        connection.small.push(frame.clone());
    } else {
        connection.waiting_bytes += frame.bytes.len();
        connection.waiting.push(frame.bytes.len(), (frame.clone(), sim.now));
    }
    if wan.pipes[at].burst.is_none() {
        start_burst(sim, at);
    }
    true
}

/// Ends the burst of a pipe and starts the next. Returns the frames whose last byte has left.
pub(crate) fn finish_burst(sim: &mut SimCluster, pipe: usize) -> Vec<InFlightFrame> {
    let sent = sim.network.wan.pipes[pipe].burst.take().expect("the pipe is sending");
    start_burst(sim, pipe);
    sent
}

/// Lets the next connection of an idle pipe send. The queues of broken connections are dropped.
fn start_burst(sim: &mut SimCluster, at: usize) {
    while let Some(id) = sim.network.wan.pipes[at].turns.pop_front() {
        let mut connection = sim.network.wan.connections.remove(&id).expect("a connection with a turn has frames");
        let first = connection.small.frames.front().or(connection.bulk.frames.front());
        let first = first.or(connection.waiting.peek().map(|(frame, _)| frame));
        if !first.is_some_and(|frame| sim.network.is_open(frame)) {
            continue;
        }
        take_waiting(sim, at, id, &mut connection);
        let mut sent = Vec::new();
        let is_delayed = |(_, queued_at): &(_, u64)| Duration::from_nanos(sim.now - queued_at) >= BACKLOG_AFTER;
        let bulk_share = if connection.waiting.peek().is_some_and(is_delayed) { BURST_BYTES / 4 } else { 0 };
        let small_bytes = connection.small.take(BURST_BYTES - bulk_share.min(connection.bulk.bytes), &mut sent);
        let bytes = (small_bytes + connection.bulk.take(BURST_BYTES - small_bytes, &mut sent)) as u64;
        if bytes > small_bytes as u64 {
            report_progress(sim, id, &mut connection);
            for frame in &sent {
                report_sent(sim, frame);
            }
        }
        let pipe = &mut sim.network.wan.pipes[at];
        let end = sim.now + (bytes * SECOND).div_ceil(pipe.bytes_per_second);
        pipe.burst = Some(sent);
        sim.events.push(end, SimEvent::BurstSent { pipe: at });
        sim.stats.sites.bytes += bytes;
        connection.sample_bytes += bytes;
        if connection.sample_bytes >= RATE_SAMPLE_BYTES && !id.is_response {
            let rate = std::mem::take(&mut connection.sample_bytes) * SECOND / (end - connection.sample_start);
            connection.sample_start = end;
            sim.network.wan.rates.insert((id.from.0, id.from.1, id.to.0), rate);
            report_to_shard(sim, SimShardId { node: id.from.0, shard: id.from.1 }, id.to.0);
        }
        if connection.waiting_bytes + connection.small.bytes + connection.bulk.bytes > 0 {
            sim.network.wan.pipes[at].turns.push_back(id);
            sim.network.wan.connections.insert(id, connection);
        }
        return;
    }
}

/// Selects the small frames of a connection's next burst, and reports a backlog of requests to their shard.
fn take_waiting(sim: &mut SimCluster, pipe: usize, id: ConnectionId, connection: &mut Connection) {
    let pipe = &sim.network.wan.pipes[pipe];
    let bytes_per_second = pipe.bytes_per_second / (pipe.turns.len() as u64 + 1);
    let link = LinkStats { min_rtt: Duration::from_nanos(2 * pipe.delay), bytes_per_second };
    let mut dropped = 0;
    let mut is_backlog = false;
    while connection.small.bytes < BURST_BYTES
        && let Some((mut frame, queued_at)) = connection.waiting.pop()
    {
        connection.waiting_bytes -= frame.bytes.len();
        let waited = Duration::from_nanos(sim.now - queued_at);
        if waited >= BACKLOG_AFTER && !id.is_response && !frame.garbage {
            is_backlog = true;
            let Frame { header, body } = parse_frame(&frame.bytes);
            let remaining = Duration::from_millis(header.budget_ms.into()).saturating_sub(waited);
            let time = (header.budget_ms > 0).then_some(QueueTime { waited, remaining });
            if time.is_some_and(|time| time.is_too_late(link, connection.small.bytes + frame.bytes.len())) {
                dropped += 1;
                continue;
            }
            if let Some(budget_ms) = time.and_then(QueueTime::new_budget_ms) {
                frame.bytes = Frame::new(Header { budget_ms, ..header }, body).to_bytes();
            }
        }
        connection.waiting.record_sent(frame.bytes.len());
        connection.small.push(frame);
    }
    if is_backlog {
        let input = ShardInput::LinkEvent { peer: id.to.0, event: LinkEvent::Saturated { dropped } };
        sim.push_input(SimShardId { node: id.from.0, shard: id.from.1 }, input);
    }
}

/// Reports the progress of a bulk stream to the shard that opened its connection, as often as the transport does.
fn report_progress(sim: &mut SimCluster, id: ConnectionId, connection: &mut Connection) {
    let now = Duration::from_nanos(sim.now);
    let report_at = connection.report_at.get_or_insert(if id.is_response { now + BACKLOG_AFTER } else { now });
    if *report_at <= now {
        *report_at = now + PROGRESS_INTERVAL;
        let ((node, shard), peer, event) = match id.is_response {
            true => (id.to, id.from.0, LinkEvent::Receiving),
            false => (id.from, id.to.0, LinkEvent::Sending),
        };
        sim.push_input(SimShardId { node, shard }, ShardInput::LinkEvent { peer, event });
    }
    connection.report_at.take_if(|_| connection.bulk.bytes == 0);
}

/// Reports that a frame has left its queue, if it is a large request.
fn report_sent(sim: &mut SimCluster, frame: &InFlightFrame) {
    if frame.bytes.len() > BULK_FRAME_BYTES && !frame.is_response {
        let event = LinkEvent::Sent(parse_frame(&frame.bytes).header.correlation);
        let shard_id = SimShardId { node: frame.from, shard: frame.from_shard };
        sim.push_input(shard_id, ShardInput::LinkEvent { peer: frame.to, event });
    }
}

/// Reports that a frame within a site has left, because such frames do not queue.
pub(crate) fn report_if_local(sim: &mut SimCluster, frame: &InFlightFrame) {
    if sim.network.wan.pipe_between(frame.from, frame.to).is_none() {
        report_sent(sim, frame);
    }
}

/// Reports a new connection to the shards of `node`. Its rate is not known yet.
pub(crate) fn report_new_link(sim: &mut SimCluster, node: u16, peer: u16) {
    if sim.options.sites.count > 0 {
        sim.network.wan.rates.retain(|(from, _, to), _| (*from, *to) != (node, peer));
        report_link(sim, node, peer);
    }
}

/// Reports the measurements of the link to `peer` to the shards of `node`.
pub(crate) fn report_link(sim: &mut SimCluster, node: u16, peer: u16) {
    for shard in (0..).take(sim.nodes[usize::from(node)].shards.len()) {
        report_to_shard(sim, SimShardId { node, shard }, peer);
    }
}

fn report_to_shard(sim: &mut SimCluster, shard_id: SimShardId, peer: u16) {
    let is_ignored = sim.options.bug == Some(SimBug::IgnoreDistance);
    let min_rtt = Duration::from_nanos(if is_ignored { 0 } else { sim.network.min_rtt(shard_id.node, peer) });
    let bytes_per_second = sim.network.wan.rates.get(&(shard_id.node, shard_id.shard, peer)).copied().unwrap_or(0);
    sim.push_input(shard_id, ShardInput::LinkStats { peer, stats: LinkStats { min_rtt, bytes_per_second } });
}
