//! The network model: links, streams, latency and their faults.
//!
//! A link belongs to the requesting node and carries its requests and their replies. It models a QUIC connection: the
//! frames of a stream arrive in order or, after a reset, not at all, and packet loss appears as delay. A cut is noticed
//! only after an idle timeout, and frames sent until then are lost.
//!
//! Separate options enable faults that are *harsher than QUIC*: frames are lost, duplicated or reordered on a link that
//! stays up. The invariants must hold under these faults too, and they expose the same bugs sooner.
//!
//! Each connection has an epoch. A frame is dropped if the epoch changes while it is in flight. A node has a data
//! connection and a control connection to each peer. Gossip uses datagrams on the control connection, which can be
//! lost, delayed or reordered at any time.

use bytes::Bytes;
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::ring::LayoutId;
use quorate_protocol::wire::{Frame, HEADER_BYTES, Header, Kind};

use crate::options::{GossipOptions, NetworkOptions};
use crate::rng::SimRng;
use crate::sites::wan::Wan;

/// A frame in transit between shards of two simulated nodes.
#[derive(Debug, Clone)]
pub(crate) struct InFlightFrame {
    pub(crate) from: u16,
    pub(crate) to: u16,
    pub(crate) from_shard: u16,
    pub(crate) to_shard: u16,
    /// Whether the frame is a reply. A reply travels back on the connection that the requester opened.
    pub(crate) is_response: bool,
    pub(crate) epoch: u32,
    pub(crate) bytes: Bytes,
    /// Whether the frame is injected garbage that the receiver is not expected to understand.
    pub(crate) garbage: bool,
}

impl InFlightFrame {
    /// Returns the connection that carries the frame.
    pub(crate) fn route(&self) -> LinkId {
        if self.is_response { LinkId::data(self.to, self.from) } else { LinkId::data(self.from, self.to) }
    }
}

/// A gossip datagram or control frame in transit between two simulated nodes.
#[derive(Debug, Clone)]
pub(crate) struct ControlMessage {
    pub(crate) from: u16,
    pub(crate) to: u16,
    /// Whether the message is a reply. A reply travels back on the connection that the requester opened.
    pub(crate) is_response: bool,
    pub(crate) is_datagram: bool,
    pub(crate) epoch: u32,
    pub(crate) bytes: Bytes,
}

/// The kind of traffic that a connection between nodes carries: data or control.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkKind {
    /// Requests between shards. One simulated connection represents the connections to all shards of a peer.
    Data,
    /// Gossip datagrams and control frames, such as member table fetches.
    Control,
}

/// Identifies a connection by the node that opened it, the node that accepted it, and its kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LinkId {
    pub(crate) requester: u16,
    pub(crate) responder: u16,
    pub(crate) kind: LinkKind,
}

impl LinkId {
    pub(crate) fn data(requester: u16, responder: u16) -> Self {
        Self { requester, responder, kind: LinkKind::Data }
    }

    pub(crate) fn control(requester: u16, responder: u16) -> Self {
        Self { requester, responder, kind: LinkKind::Control }
    }

    /// Returns the IDs of the data and control connections from one node to another.
    pub(crate) fn both(requester: u16, responder: u16) -> [Self; 2] {
        [Self::data(requester, responder), Self::control(requester, responder)]
    }
}

/// The state of a simulated connection from one node to another.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SimLink {
    /// Whether the connection is actually established.
    pub(crate) alive: bool,
    /// Whether the node that opens this connection believes it to be up, as last reported to that node's shards or
    /// failure detector.
    pub(crate) reported_up: bool,
    pub(crate) epoch: u32,
}

/// The latency and active faults of the one-way path between two nodes.
#[derive(Debug, Clone, Copy, Default)]
struct NetworkPath {
    latency: u64,
    cuts: u16,
    extra_delay: u64,
}

/// The simulated network, which decides whether and when each message between nodes arrives.
#[derive(Debug)]
pub(crate) struct SimNetwork {
    nodes: usize,
    options: NetworkOptions,
    gossip: GossipOptions,
    /// The only node whose links lose frames, if there is one.
    impaired_node: Option<u16>,
    paths: Vec<NetworkPath>,
    pub(crate) wan: Wan,
    links: Vec<SimLink>,
    /// The arrival time of the latest frame on each stream, used to preserve order.
    stream_arrivals: Vec<u64>,
    /// Requests that were lost with their connection, to be resent once it is reestablished.
    resend_queue: Vec<InFlightFrame>,
    /// Earlier requests that carry a copy of an item, kept so that `Fault::Replay` can deliver them again.
    pub(crate) recorded: Vec<InFlightFrame>,
    rng: SimRng,
    /// A separate random stream for datagrams, so that their large number does not shift the draws for frames.
    datagram_rng: SimRng,
}

/// The outcome of sending a message over the simulated network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// The message arrives at the given time.
    Arrives(u64),
    /// The message is duplicated and arrives at both times.
    ArrivesTwice(u64, u64),
    /// The message never arrives.
    Lost,
}

/// The maximum one-way latency between a client and a node.
pub(crate) const CLIENT_LATENCY_NS_MAX: u64 = 300_000;
/// The maximum time until a node notices that the process at the other end of its connection has stopped.
pub(crate) const NOTICE_NS_MAX: u64 = 1_500_000_000;
/// The maximum extra delay of a frame that the simulated network holds back until long after later frames.
const STRAGGLER_DELAY_NS_MAX: u64 = 4_000_000_000;
const SHARDS_MAX: usize = 4;
const STREAMS_PER_PAIR: usize = SHARDS_MAX * SHARDS_MAX * 4;
const US: u64 = 1_000;

impl SimNetwork {
    pub(crate) fn new(nodes: u16, options: NetworkOptions, gossip: GossipOptions, wan: Wan, seed: u64) -> Self {
        let mut rng = SimRng::new(seed, "network");
        let nodes = usize::from(nodes);
        let mut path = || {
            let latency = rng.between(options.latency_us_min, options.latency_us_max) * US;
            NetworkPath { latency, cuts: 0, extra_delay: 0 }
        };
        let paths = (0..nodes * nodes).map(|_| path()).collect();
        Self {
            nodes,
            options,
            gossip,
            impaired_node: None,
            paths,
            wan,
            links: vec![SimLink::default(); nodes * nodes * 2],
            stream_arrivals: vec![0; nodes * nodes * STREAMS_PER_PAIR],
            resend_queue: Vec::new(),
            recorded: Vec::new(),
            rng,
            datagram_rng: SimRng::new(seed, "datagrams"),
        }
    }

    /// Spares the links between other nodes from the loss of frames, if `impaired_node` is set.
    pub(crate) fn with_impaired_node(self, impaired_node: Option<u16>) -> Self {
        Self { impaired_node, ..self }
    }

    fn path_index(&self, from: u16, to: u16) -> usize {
        usize::from(from) * self.nodes + usize::from(to)
    }

    pub(crate) fn link(&mut self, route: LinkId) -> &mut SimLink {
        let at = self.path_index(route.requester, route.responder) * 2 + usize::from(route.kind == LinkKind::Control);
        &mut self.links[at]
    }

    /// Returns whether the connection on which a frame was sent is still established.
    pub(crate) fn is_open(&mut self, in_flight: &InFlightFrame) -> bool {
        let link = self.link(in_flight.route());
        link.alive && link.epoch == in_flight.epoch
    }

    /// Returns the round-trip time between two nodes without jitter, queues and faults.
    pub(crate) fn min_rtt(&self, a: u16, b: u16) -> u64 {
        self.paths[self.path_index(a, b)].latency + self.paths[self.path_index(b, a)].latency + 2 * self.wan.delay(a, b)
    }

    /// Blocks traffic from one node to another, or removes one such block. Several blocks can apply at the same time.
    pub(crate) fn cut(&mut self, from: u16, to: u16, add: bool) {
        let at = self.path_index(from, to);
        let cuts = &mut self.paths[at].cuts;
        *cuts = if add { *cuts + 1 } else { cuts.saturating_sub(1) };
    }

    /// Sets the extra delay of all messages from one node to another.
    pub(crate) fn set_extra_delay(&mut self, from: u16, to: u16, nanos: u64) {
        let at = self.path_index(from, to);
        self.paths[at].extra_delay = nanos;
    }

    /// Returns whether the paths between two nodes are open in both directions, as a connection requires.
    pub(crate) fn is_connected(&self, a: u16, b: u16) -> bool {
        self.paths[self.path_index(a, b)].cuts == 0 && self.paths[self.path_index(b, a)].cuts == 0
    }

    /// Ends all network faults for the rest of the run.
    pub(crate) fn disable_faults(&mut self) {
        for path in &mut self.paths {
            (path.cuts, path.extra_delay) = (0, 0);
        }
        let options = &mut self.options;
        (options.loss, options.duplicate, options.reorder) = (0, 0, 0);
        (options.stream_full, options.garbage, options.tail) = (0, 0, 0);
        (options.resent, options.straggle) = (0, 0);
        self.gossip.disable_faults();
    }

    /// Randomly decides whether a request that was lost on a broken connection is queued to be resent after
    /// reconnecting. The `resent` option gives the probability.
    pub(crate) fn maybe_queue_resend(&mut self, in_flight: &InFlightFrame) {
        // While the link is still reported as up, the process that sent the request is still running.
        let link = *self.link(LinkId::data(in_flight.from, in_flight.to));
        if !in_flight.is_response
            && link.reported_up
            && !link.alive
            && link.epoch == in_flight.epoch + 1
            && self.rng.chance(self.options.resent)
        {
            self.resend_queue.push(in_flight.clone());
        }
    }

    /// Removes and returns the lost requests that are waiting to be resent on a reestablished connection.
    pub(crate) fn take_resends(&mut self, route: LinkId) -> Vec<InFlightFrame> {
        self.resend_queue.extract_if(.., |in_flight| LinkId::data(in_flight.from, in_flight.to) == route).collect()
    }

    /// Randomly decides whether a stream rejects a frame because its queue is full.
    pub(crate) fn is_stream_full(&mut self) -> bool {
        self.rng.chance(self.options.stream_full)
    }

    /// Occasionally returns a garbage frame to send after the valid frame `bytes`.
    pub(crate) fn garbage_frame(&mut self, bytes: &Bytes) -> Option<Bytes> {
        if !self.rng.chance(self.options.garbage) {
            return None;
        }
        let rng = &mut self.rng;
        // Use a truncated or random body, and a header that matches no request.
        let body: Vec<u8> = if rng.chance(500_000) {
            let body = bytes.get(HEADER_BYTES..).unwrap_or_default();
            body.get(..rng.index(body.len() + 1)).unwrap_or_default().to_vec()
        } else {
            (0..rng.below(100)).map(|_| u8::try_from(rng.below(256)).unwrap_or_default()).collect()
        };
        Some(random_frame(rng, &body))
    }

    /// Decides whether and when a data frame arrives.
    pub(crate) fn frame_delivery(&mut self, now: u64, in_flight: &InFlightFrame) -> Delivery {
        let (from, to) = (in_flight.from, in_flight.to);
        let path = self.paths[self.path_index(from, to)];
        let is_lossy = self.impaired_node.is_none_or(|node| node == from || node == to);
        if path.cuts > 0 || !self.is_open(in_flight) || is_lossy && self.rng.chance(self.options.loss) {
            return Delivery::Lost;
        }
        // Model 1 Gbit/s, up to 25% jitter and an occasional retransmission.
        let mut latency =
            path.latency + self.rng.below(path.latency / 4 + 1) + in_flight.bytes.len() as u64 * 8 + path.extra_delay;
        if self.rng.chance(self.options.tail) {
            latency += path.latency * 10 + 20_000_000;
        }
        let arrival = now + latency + self.wan.delay(from, to);
        if self.rng.chance(self.options.reorder) {
            return Delivery::Arrives(arrival + self.rng.below(path.latency * 20 + 1));
        }
        if self.rng.chance(self.options.straggle) {
            return Delivery::Arrives(arrival + self.rng.below(STRAGGLER_DELAY_NS_MAX));
        }
        let bulk = in_flight.bytes.len() > quorate_protocol::types::limits::BULK_FRAME_BYTES;
        let shards = usize::from(in_flight.from_shard) * SHARDS_MAX + usize::from(in_flight.to_shard);
        let stream = (self.path_index(from, to) * SHARDS_MAX * SHARDS_MAX + shards) * 4
            + usize::from(in_flight.is_response) * 2
            + usize::from(bulk);
        let arrival = arrival.max(self.stream_arrivals[stream] + 1);
        self.stream_arrivals[stream] = arrival;
        // A write that is sent twice must be marked as a repeat. QUIC never duplicates one without the sender knowing.
        let is_write = || !in_flight.garbage && parse_frame(&in_flight.bytes).kind().is_some_and(Kind::is_write);
        if self.rng.chance(self.options.duplicate) && !is_write() {
            return Delivery::ArrivesTwice(arrival, arrival + self.rng.below(path.latency * 20 + 1));
        }
        Delivery::Arrives(arrival)
    }

    /// Decides whether and when a control message arrives. Datagrams are unordered.
    pub(crate) fn control_delivery(&mut self, now: u64, control_msg: &ControlMessage) -> Delivery {
        let (from, to) = (control_msg.from, control_msg.to);
        let path = self.paths[self.path_index(from, to)];
        let (requester, responder) = if control_msg.is_response { (to, from) } else { (from, to) };
        let link = *self.link(LinkId::control(requester, responder));
        if path.cuts > 0 || !link.alive || link.epoch != control_msg.epoch {
            return Delivery::Lost;
        }
        let rng = &mut self.datagram_rng;
        let mut latency =
            path.latency + rng.below(path.latency / 4 + 1) + control_msg.bytes.len() as u64 * 8 + path.extra_delay;
        latency += self.wan.delay(from, to);
        if !control_msg.is_datagram {
            return Delivery::Arrives(now + latency);
        }
        if rng.chance(self.gossip.loss) {
            return Delivery::Lost;
        }
        if rng.chance(self.gossip.late) {
            latency += rng.below(path.latency * 50 + 1);
        }
        let arrival = now + latency;
        if rng.chance(self.gossip.duplicate) {
            return Delivery::ArrivesTwice(arrival, arrival + rng.below(path.latency * 20 + 1));
        }
        Delivery::Arrives(arrival)
    }

    /// Occasionally returns a truncated or random datagram to send after the valid datagram `bytes`.
    pub(crate) fn garbage_datagram(&mut self, bytes: &Bytes) -> Option<Bytes> {
        let rng = &mut self.datagram_rng;
        if !rng.chance(self.options.garbage) {
            return None;
        }
        if rng.chance(500_000) {
            return Some(bytes.slice(..rng.index(bytes.len() + 1)));
        }
        Some((0..rng.below(1_200)).map(|_| u8::try_from(rng.below(256)).unwrap_or_default()).collect())
    }

    /// Returns a random delay from `low` to `high` nanoseconds.
    pub(crate) fn delay(&mut self, low: u64, high: u64) -> u64 {
        self.rng.between(low, high)
    }

    /// Returns the offset at which an arriving frame is split into two fragments, or `length` if it is not split.
    pub(crate) fn split_point(&mut self, length: usize) -> usize {
        if self.rng.chance(100_000) { self.rng.index(length + 1) } else { length }
    }
}

/// Encodes a frame with `body`, a random kind and a random correlation ID.
fn random_frame(rng: &mut SimRng, body: &[u8]) -> Bytes {
    let kind = rng.pick(Kind::ALL);
    let header = Header::new(kind, rng.next_u64(), 100, LayoutId::new(1, u128::from(rng.next_u64()) << 64));
    // Half of the frames pass the frame fence and reach a decoder.
    let header = header.with_purge_epoch(PurgeEpoch::new(rng.pick(&[0, u32::MAX])));
    Frame::new(header, Bytes::copy_from_slice(body)).to_bytes()
}

/// Parses a frame that a simulated node encoded, and that is therefore known to be valid.
pub(crate) fn parse_frame(bytes: &Bytes) -> Frame {
    Frame::from_trusted(bytes.clone())
}
