//! The witness's and the owner's side of I47 (one node cannot make a quorum sloppy).
//!
//! A witness probes the owners that a coordinator is missing, and replies with those that it cannot use either. It
//! needs no replica configuration for that. The coordinator's side is in `requests::witness`.

use bytes::Bytes;
use quorate_protocol::types::{Instant, NodeId, PartitionId};
use quorate_protocol::wire::{Failure, FailureCode, Frame, Header, Kind, WitnessReply, WitnessRequest};

use crate::env::{OwnerStatus, RETRY_AFTER, Source, deadline_of, decode_failure};
use crate::local::ShardContext;
use crate::quorum::SLOTS_MAX;

/// The maximum number of requests that wait for probes. Only those of the first half second of an outage do.
const WAITING_MAX: usize = 4_096;

/// A coordinator's request that waits for probes.
#[derive(Debug)]
struct WaitingRequest {
    source: Source,
    header: Header,
    partition: PartitionId,
    /// The owners whose status is not known yet.
    pending: Vec<NodeId>,
    unusable: Vec<NodeId>,
}

/// The state machine that answers `Witness` requests.
#[derive(Debug, Default)]
pub(crate) struct Witness {
    waiting: Vec<WaitingRequest>,
}

impl Witness {
    pub(crate) fn accept(&mut self, cx: &mut ShardContext<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let WitnessRequest { partition, owners } =
            WitnessRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        if owners.len() > SLOTS_MAX {
            let message = format!("invalid request to a witness: a partition has at most {SLOTS_MAX} owners");
            return Err(Failure::new(FailureCode::BadInput, message));
        }
        let Some(Frame { header, .. }) = cx.env_mut().route_to_shard(source, partition, frame)? else { return Ok(()) };
        let mut request = WaitingRequest { source, header, partition, pending: owners, unusable: Vec::new() };
        if request.try_reply(cx) {
            return Ok(());
        }
        if self.waiting.len() >= WAITING_MAX {
            let message = format!("too many requests wait for probes in this shard (limit: {WAITING_MAX}); retry");
            return Err(Failure::overloaded(message, RETRY_AFTER));
        }
        self.waiting.push(request);
        Ok(())
    }

    /// Answers the requests whose probes have ended, or whose deadline has passed.
    pub(crate) fn poll(&mut self, cx: &mut ShardContext<'_>) {
        self.waiting.retain_mut(|request| !request.try_reply(cx));
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.waiting.iter().map(|request| deadline_of(request.source, &request.header)).min()
    }
}

impl WaitingRequest {
    /// Collects the results of the probes. Returns `false` if the request must keep waiting.
    fn try_reply(&mut self, cx: &mut ShardContext<'_>) -> bool {
        let now = cx.now().instant;
        let env = cx.env_mut();
        self.pending.retain(|owner| {
            let Some(peer) = env.view.peer_of(*owner) else { return false };
            let status = env.probe(peer, self.partition, now);
            if status == OwnerStatus::Unusable {
                self.unusable.push(*owner);
            }
            status == OwnerStatus::Pending && peer != env.view.my_index()
        });
        if !self.pending.is_empty() && now < deadline_of(self.source, &self.header) {
            return false;
        }
        let reply = WitnessReply { unusable: std::mem::take(&mut self.unusable) };
        let header = env.response_header(Kind::WitnessReply, self.header.correlation);
        env.reply(self.source, Frame::encode(header, &reply));
        true
    }
}

/// Answers a probe when a write that arrived with it would be acknowledged.
///
/// A node whose disk is hung fails the probe at once, so that the replies cannot pile up.
pub(crate) fn accept_probe(cx: &mut ShardContext<'_>, source: Source, header: &Header) -> Result<(), Failure> {
    if cx.env().probes.is_disk_hung(cx.now().instant) {
        return Err(Failure::overloaded("cannot acknowledge writes: an fsync does not finish", RETRY_AFTER));
    }
    let pong = Frame::new(cx.env().response_header(Kind::Pong, header.correlation), Bytes::new()).to_bytes();
    if cx.local().durability().is_sync() {
        cx.reply_after_next_fsync(source, pong);
    } else {
        cx.env_mut().reply(source, pong);
    }
    Ok(())
}
