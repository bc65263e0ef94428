//! The network between nodes: links, lanes, latency, and what goes wrong with them.
//!
//! A link belongs to the node that asks: requests go out on it and answers come back. It is a QUIC connection with
//! ordered lanes, so what is *realistic* is this: frames of a lane arrive in order or, after a reset, not at all; a
//! lost packet is a delay; a cut is noticed only after an idle time, and until then what is sent is gone. *Harsher than
//! QUIC*, and drawn separately, are frames that vanish, come twice or overtake others on a link that stays up. The
//! rules must hold there too, and it finds the same mistakes sooner.
//!
//! Each connection has an epoch. A frame carries the epoch in which it was sent and is lost when it arrives in another.
//! A node has two to each peer: one for data, one for control. Gossip goes by the latter in datagrams, which may be
//! lost, late or overtaken at any time.

use bytes::Bytes;
use quorate_protocol::purge::PurgeEpoch;
use quorate_protocol::ring::LayoutId;
use quorate_protocol::wire::{Frame, HEADER_BYTES, Header, Kind};

use crate::options::{GossipOptions, NetworkOptions};
use crate::rng::SimRng;

/// A frame on its way.
#[derive(Debug, Clone)]
pub(crate) struct InFlightFrame {
    pub(crate) from: u16,
    pub(crate) to: u16,
    pub(crate) from_shard: u16,
    pub(crate) to_shard: u16,
    /// It answers a request; the link is then the receiver's.
    pub(crate) is_response: bool,
    pub(crate) epoch: u32,
    pub(crate) bytes: Bytes,
    /// It makes no sense, and nobody need understand it.
    pub(crate) garbage: bool,
}

/// A datagram, or a frame of a control connection, on its way.
#[derive(Debug, Clone)]
pub(crate) struct ControlMessage {
    pub(crate) from: u16,
    pub(crate) to: u16,
    /// It answers a frame; the connection is then the receiver's.
    pub(crate) is_response: bool,
    pub(crate) is_datagram: bool,
    pub(crate) epoch: u32,
    pub(crate) bytes: Bytes,
}

/// What a connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkKind {
    /// Requests between shards. One connection stands for those to all shards of a peer.
    Data,
    /// Datagrams of gossip, and the tables that are fetched.
    Control,
}

/// Which connection: who reaches out, to whom, what for.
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

    /// Both connections of one node to another.
    pub(crate) fn both(requester: u16, responder: u16) -> [Self; 2] {
        [Self::data(requester, responder), Self::control(requester, responder)]
    }
}

/// A connection from one node to another, as the asker has it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SimLink {
    /// Frames get through.
    pub(crate) alive: bool,
    /// The asker's shards, or its detector, believe so.
    pub(crate) reported_up: bool,
    pub(crate) epoch: u32,
}

/// One direction between two nodes.
#[derive(Debug, Clone, Copy, Default)]
struct NetworkPath {
    latency: u64,
    cuts: u16,
    clog: u64,
}

/// All ways and links.
#[derive(Debug)]
pub(crate) struct SimNetwork {
    nodes: usize,
    options: NetworkOptions,
    gossip: GossipOptions,
    paths: Vec<NetworkPath>,
    links: Vec<SimLink>,
    /// When the last frame of each lane arrives.
    stream_arrivals: Vec<u64>,
    /// Requests that wait for the next connection.
    resend_queue: Vec<InFlightFrame>,
    /// Earlier requests that carry a record, for `Fault::Replay`.
    pub(crate) recorded: Vec<InFlightFrame>,
    rng: SimRng,
    /// Of datagrams: there are many, and they must not shift the fates of all else.
    datagram_rng: SimRng,
}

/// What becomes of a frame that was handed over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// It arrives then.
    Arrives(u64),
    /// It arrives then, and once more.
    ArrivesTwice(u64, u64),
    /// It never does.
    Lost,
}

/// Longest way from a client to a node.
pub(crate) const CLIENT_LATENCY_NS_MAX: u64 = 300_000;
/// Longest time that an asker takes to notice the end of the process that it is connected to.
pub(crate) const NOTICE_NS_MAX: u64 = 1_500_000_000;
/// Longest time by which a frame straggles.
const STRAGGLER_DELAY_NS_MAX: u64 = 4_000_000_000;
const SHARDS_MAX: usize = 4;
const STREAMS_PER_PAIR: usize = SHARDS_MAX * SHARDS_MAX * 4;
const US: u64 = 1_000;

impl SimNetwork {
    pub(crate) fn new(nodes: u16, options: NetworkOptions, gossip: GossipOptions, seed: u64) -> Self {
        let mut rng = SimRng::new(seed, "network");
        let nodes = usize::from(nodes);
        let mut path = || {
            let latency = rng.between(options.latency_us_min, options.latency_us_max) * US;
            NetworkPath { latency, cuts: 0, clog: 0 }
        };
        let paths = (0..nodes * nodes).map(|_| path()).collect();
        Self {
            nodes,
            options,
            gossip,
            paths,
            links: vec![SimLink::default(); nodes * nodes * 2],
            stream_arrivals: vec![0; nodes * nodes * STREAMS_PER_PAIR],
            resend_queue: Vec::new(),
            recorded: Vec::new(),
            rng,
            datagram_rng: SimRng::new(seed, "datagrams"),
        }
    }

    fn path_index(&self, from: u16, to: u16) -> usize {
        usize::from(from) * self.nodes + usize::from(to)
    }

    pub(crate) fn link(&mut self, route: LinkId) -> &mut SimLink {
        let at = self.path_index(route.requester, route.responder) * 2 + usize::from(route.kind == LinkKind::Control);
        &mut self.links[at]
    }

    /// Adds a cut of one direction, or takes one away.
    pub(crate) fn cut(&mut self, from: u16, to: u16, add: bool) {
        let at = self.path_index(from, to);
        let cuts = &mut self.paths[at].cuts;
        *cuts = if add { *cuts + 1 } else { cuts.saturating_sub(1) };
    }

    /// Delays everything in one direction.
    pub(crate) fn clog(&mut self, from: u16, to: u16, nanos: u64) {
        let at = self.path_index(from, to);
        self.paths[at].clog = nanos;
    }

    /// Whether two nodes can talk: a connection needs both directions.
    pub(crate) fn is_connected(&self, a: u16, b: u16) -> bool {
        self.paths[self.path_index(a, b)].cuts == 0 && self.paths[self.path_index(b, a)].cuts == 0
    }

    /// No faults from here on.
    pub(crate) fn disable_faults(&mut self) {
        for path in &mut self.paths {
            (path.cuts, path.clog) = (0, 0);
        }
        let options = &mut self.options;
        (options.loss, options.duplicate, options.reorder) = (0, 0, 0);
        (options.stream_full, options.garbage, options.tail) = (0, 0, 0);
        (options.resent, options.straggle) = (0, 0);
        self.gossip.disable_faults();
    }

    /// A frame's connection broke while it was on its way.
    pub(crate) fn maybe_queue_resend(&mut self, in_flight: &InFlightFrame) {
        // Whose link is not told to be down yet is still the process that asked.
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

    /// Takes what waits for a connection.
    pub(crate) fn take_resends(&mut self, route: LinkId) -> Vec<InFlightFrame> {
        self.resend_queue.extract_if(.., |in_flight| LinkId::data(in_flight.from, in_flight.to) == route).collect()
    }

    /// Whether a lane refuses a frame.
    pub(crate) fn is_stream_full(&mut self) -> bool {
        self.rng.chance(self.options.stream_full)
    }

    /// Whether garbage follows a frame: what it is.
    pub(crate) fn garbage_frame(&mut self, bytes: &Bytes) -> Option<Bytes> {
        if !self.rng.chance(self.options.garbage) {
            return None;
        }
        let rng = &mut self.rng;
        // A body cut short, or one of nothing but noise; a header that no request goes by.
        let body: Vec<u8> = if rng.chance(500_000) {
            let body = bytes.get(HEADER_BYTES..).unwrap_or_default();
            body.get(..rng.index(body.len() + 1)).unwrap_or_default().to_vec()
        } else {
            (0..rng.below(100)).map(|_| u8::try_from(rng.below(256)).unwrap_or_default()).collect()
        };
        Some(random_frame(rng, &body))
    }

    /// When a frame arrives, if it does.
    pub(crate) fn frame_delivery(&mut self, now: u64, in_flight: &InFlightFrame) -> Delivery {
        let (from, to) = (in_flight.from, in_flight.to);
        let path = self.paths[self.path_index(from, to)];
        let (requester, responder) = if in_flight.is_response { (to, from) } else { (from, to) };
        let link = *self.link(LinkId::data(requester, responder));
        if path.cuts > 0 || !link.alive || link.epoch != in_flight.epoch || self.rng.chance(self.options.loss) {
            return Delivery::Lost;
        }
        // A gigabit a second, a jitter of a quarter, and now and then a retransmission.
        let mut latency =
            path.latency + self.rng.below(path.latency / 4 + 1) + in_flight.bytes.len() as u64 * 8 + path.clog;
        if self.rng.chance(self.options.tail) {
            latency += path.latency * 10 + 20_000_000;
        }
        let arrival = now + latency;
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
        // A put that is sent twice has to be marked as a repeat. QUIC never duplicates one without the sender knowing.
        let is_put = || !in_flight.garbage && parse_frame(&in_flight.bytes).kind() == Some(Kind::Put);
        if self.rng.chance(self.options.duplicate) && !is_put() {
            return Delivery::ArrivesTwice(arrival, arrival + self.rng.below(path.latency * 20 + 1));
        }
        Delivery::Arrives(arrival)
    }

    /// When a letter arrives, if it does. Datagrams have no order.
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
            path.latency + rng.below(path.latency / 4 + 1) + control_msg.bytes.len() as u64 * 8 + path.clog;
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

    /// A datagram that makes no sense, to follow one that does.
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

    /// Between two bounds, nanoseconds.
    pub(crate) fn delay(&mut self, low: u64, high: u64) -> u64 {
        self.rng.between(low, high)
    }

    /// The place at which a receiver's buffer ends for the moment: frames arrive in pieces.
    pub(crate) fn split_point(&mut self, length: usize) -> usize {
        if self.rng.chance(100_000) { self.rng.index(length + 1) } else { length }
    }
}

/// A frame of any kind that answers nothing and whose body makes no sense.
fn random_frame(rng: &mut SimRng, body: &[u8]) -> Bytes {
    let kind = rng.pick(Kind::ALL);
    let header = Header::new(kind, rng.next_u64(), 100, LayoutId::new(1, u128::from(rng.next_u64()) << 64));
    // Half of the frames pass the frame fence and reach a decoder.
    let header = header.with_purge_epoch(PurgeEpoch::new(rng.pick(&[0, u32::MAX])));
    Frame::new(header, Bytes::copy_from_slice(body)).to_bytes()
}

/// A frame as its sender made it.
pub(crate) fn parse_frame(bytes: &Bytes) -> Frame {
    Frame::from_trusted(bytes.clone())
}
