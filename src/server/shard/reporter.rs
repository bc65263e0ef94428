//! The part of a shard's driver that reports on the requests of users: their records, their steps and their keys.
//!
//! | Sender of the request | Its steps go to |
//! |---|---|
//! | A QUIC client | Its record, which the driver makes here |
//! | A front end | The reply, and from there to the front end's record |
//! | A node that has forwarded it | A `Timings` frame before the reply, and from there to that node's timeline |

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_frontend::request_record::{RequestRecord, ResourceAccess, kind_name};
use quorate_protocol::access::Resource;
use quorate_protocol::timeline::{Span, Timeline};
use quorate_protocol::types::Instant;
use quorate_protocol::view::View;
use quorate_protocol::wire::{
    AccessRule, Body as _, ClientInterface, Failure, Frame, Header, Kind, RemoteSpan, Reply, Request, RequestBody,
    RequestCounts, RequestId, RequestOutcome, Step, decode_control, encode_control,
};
use quorate_shard::{Shard, Source};

use crate::requests::hot_keys::Target;
use crate::requests::{RequestLog, ServedRequest};
use crate::state::inbox::{Origin, QuicClient};

/// The latency from which a reply to a front end has steps. It keeps an allocation off the path of cached reads.
const STEPS_MIN: Duration = Duration::from_millis(1);
/// The latency from which a forwarded request is worth a `Timings` frame, and from which a shard counts as stalled.
const DELAY_MIN: Duration = Duration::from_millis(20);
const STALLS_MAX: usize = 8;
/// The size of a request above which its table's name is copied, so that the name does not keep the value in memory.
const SHARED_BODY_BYTES_MAX: usize = 4_096;

/// The facts about a request that the report on it needs once it has its reply.
#[derive(Debug)]
pub(crate) struct RequestSummary {
    pub(super) origin: Origin,
    header: Header,
    /// The table, if the request is from a QUIC client.
    table: Bytes,
    bytes: usize,
    /// The items, if the request is sampled for hot keys.
    sample: Option<Box<Target>>,
}

impl RequestSummary {
    pub(crate) fn new(origin: Origin, frame: &Request) -> Self {
        let bytes = frame.body.body_bytes();
        let name = match (&origin, &frame.body, frame.kind().map(Kind::access_rule)) {
            (Origin::Client(_), RequestBody::Encoded(body), Some(AccessRule::Table(operation))) => {
                match operation.required_access(body) {
                    Some((Resource::Table(name), _)) => Some(body.slice_ref(name)),
                    _ => None,
                }
            }
            (Origin::Client(_), body, _) => body.address().map(|address| address.table().as_bytes().clone()),
            _ => None,
        };
        let detach = |name: Bytes| if bytes > SHARED_BODY_BYTES_MAX { Bytes::copy_from_slice(&name) } else { name };
        Self { origin, header: frame.header, table: name.map_or_default(detach), bytes, sample: None }
    }

    /// Returns the record of a request of `client`, without its steps and the size of its reply.
    pub(crate) fn to_record(
        &self,
        client: &QuicClient,
        access: ResourceAccess,
        arrived: Instant,
        failure: Option<&Failure>,
    ) -> RequestRecord {
        let id = RequestId::new(self.header.correlation);
        let mut record = RequestRecord::new(id, ClientInterface::Quic, client.identity.clone(), arrived);
        let kind = Kind::from_u8(self.header.kind);
        record.source = Some(client.address);
        record.operation = kind.map_or(record.operation, kind_name);
        record.is_write = kind.is_some_and(Kind::is_write);
        record.bytes_in = self.bytes as u64;
        record.add_resource(&self.table, access);
        if let Some(failure) = failure {
            record.set_error(failure.into(), failure.code.as_str(), &failure.message);
        }
        record
    }
}

/// The steps of a request, for its sender.
pub(super) enum Steps {
    None,
    ForFrontEnd(Timeline),
    /// An encoded `Timings` frame.
    ForForwarder(Bytes),
}

pub(super) struct Reporter {
    requests: Arc<RequestLog>,
    pub(super) client_requests: RequestCounts,
    served: Vec<ServedRequest>,
    /// The latest intervals in which the shard did not run, oldest first.
    stalls: VecDeque<Span>,
}

impl Reporter {
    pub(super) fn new(requests: Arc<RequestLog>) -> Self {
        Self { requests, client_requests: RequestCounts::default(), served: Vec::new(), stalls: VecDeque::new() }
    }

    /// Begins to follow a request that the shard has yet to handle.
    pub(super) fn open(&self, shard: &mut Shard, source: Source, origin: Origin, frame: &Request) -> RequestSummary {
        let mut summary = RequestSummary::new(origin, frame);
        if !matches!(summary.origin, Origin::Other) {
            shard.open_timeline(source);
        }
        if matches!(summary.origin, Origin::Client(_) | Origin::FrontEnd)
            && self.requests.keys.selects(source.arrived)
            && let Some(kind) = frame.kind().filter(|kind| kind.is_item_request())
        {
            let target = if kind == Kind::Range { Target::Range } else { Target::Item };
            summary.sample = frame.body.address().cloned().map(target).map(Box::new);
        }
        summary
    }

    /// Records that the shard was at `step`, and could do nothing else, from `start` to `end`.
    pub(super) fn record_stall(&mut self, step: Step, start: Instant, end: Instant) {
        if end.since(start) >= DELAY_MIN {
            self.stalls.drain(..self.stalls.len().saturating_sub(STALLS_MAX - 1));
            self.stalls.push_back(Span::new((step, None), start, end));
        }
    }

    /// Reports on a request that has this reply.
    pub(super) fn close(
        &mut self,
        shard: &mut Shard,
        source: Source,
        summary: RequestSummary,
        reply: &Reply,
        now: Instant,
    ) -> Steps {
        let elapsed = now.since(source.arrived);
        if let Some(target) = &summary.sample {
            self.requests.keys.record(target, summary.bytes + reply.body_bytes(), &shard.view().layout, now);
        }
        match &summary.origin {
            Origin::Client(client) => {
                let is_error = reply.kind() == Some(Kind::Error);
                if !is_error && !self.requests.needs_record(elapsed) {
                    self.client_requests.record(ClientInterface::Quic, RequestOutcome::Served(elapsed));
                    let is_write = Kind::from_u8(summary.header.kind).is_some_and(Kind::is_write);
                    let bytes = (summary.bytes + reply.body_bytes()) as u64;
                    self.served.push(ServedRequest { table: summary.table, is_write, bytes, elapsed });
                    return Steps::None;
                }
                let failure =
                    if is_error { decode_control(&reply.clone().into_frame().body, "error").ok() } else { None };
                let mut record =
                    summary.to_record(client, ResourceAccess::Authorized, source.arrived, failure.as_ref());
                record.elapsed = elapsed;
                record.bytes_out = reply.body_bytes() as u64;
                record.timeline = self.timeline(shard, source, now);
                self.client_requests.record(ClientInterface::Quic, record.outcome.counted(elapsed));
                self.requests.record(record);
                Steps::None
            }
            Origin::FrontEnd if elapsed >= STEPS_MIN => Steps::ForFrontEnd(self.timeline(shard, source, now)),
            Origin::Forwarder if elapsed >= DELAY_MIN => {
                let timeline = self.timeline(shard, source, now);
                Steps::ForForwarder(timings_frame(&timeline, &summary.header, shard.view(), now))
            }
            Origin::FrontEnd | Origin::Forwarder | Origin::Other => Steps::None,
        }
    }

    /// Counts the requests of a turn that have no record.
    pub(super) fn flush(&mut self) {
        self.requests.count_served(&mut self.served);
    }

    fn timeline(&self, shard: &mut Shard, source: Source, now: Instant) -> Timeline {
        let mut timeline = shard.timeline(source).cloned().unwrap_or_default();
        timeline.finish(now);
        let stalls = self.stalls.iter().filter(|stall| stall.end > source.arrived);
        timeline.spans.extend(stalls.map(|stall| Span { start: stall.start.max(source.arrived), ..*stall }));
        timeline
    }
}

fn timings_frame(timeline: &Timeline, request: &Header, view: &View, now: Instant) -> Bytes {
    let to_remote = |span: &Span| RemoteSpan {
        step: span.component.0,
        node: span.component.1.and_then(|peer| view.node_of(peer)),
        before_reply: now.since(span.start),
        duration: (!span.is_unfinished).then(|| span.duration()),
    };
    let spans: Vec<_> = timeline.spans.iter().map(to_remote).collect();
    Frame::new(Header::new(Kind::Timings, request.correlation, 0, view.layout.id()), encode_control(&spans)).to_bytes()
}
