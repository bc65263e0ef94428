//! Frame delivery between simulated nodes, and the loss and reconnection of their links.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::ring::{ClusterMetadata, LayoutId, RemovedBy};
use quorate_protocol::types::limits::FRAME_BYTES_MAX;
use quorate_protocol::types::{ActorId, Durability, Instant, PartitionId};
use quorate_protocol::version::{Dot, Siblings, VersionVector};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    Failure, FailureCode, Frame, FrameDecoder, Header, Kind, MergeReply, MergeRequest, decode_any, encode_control,
};
use quorate_shard::LinkMesh;

use crate::bugs::SimBug;
use crate::checkers::violation::Checker;
use crate::checkers::{disk_state, registers};
use crate::cluster::{RunPhase, SimCluster};
use crate::event::{MS, SimEvent};
use crate::input::{Requester, ShardInput, SimShardId};
use crate::network::{CLIENT_LATENCY_NS_MAX, Delivery, InFlightFrame, LinkId, LinkKind, NOTICE_NS_MAX, parse_frame};
use crate::node::{GossipInput, node_id};
use crate::options::Fault;
use crate::sites::wan;
use crate::workload::backups;
use crate::{addresses, healing, recheck_script, trace, upgrades};

/// The number of old replication requests that are redelivered each time the simulator injects a replay fault.
const REPLAYED_FRAMES_MAX: usize = 20;

/// The time for which a node that has left keeps its connections, to receive the confirmation of its removal.
const DEPARTURE_GRACE_NS: u64 = 5_000 * MS;

/// Sends a response to a client. It may be lost during the load phase.
fn respond_to_client(sim: &mut SimCluster, operation: u64, attempt: u32, bytes: Bytes) {
    if sim.phase == RunPhase::Load && sim.workload.rng.chance(sim.options.load.response_loss) {
        return;
    }
    let latency = sim.workload.rng.between(20_000, CLIENT_LATENCY_NS_MAX);
    sim.events.push(sim.now + latency, SimEvent::Response { operation, attempt, bytes });
}

/// Returns whether two nodes may connect, which requires that neither has removed or quarantined the other.
pub(crate) fn are_members(sim: &SimCluster, route: LinkId) -> bool {
    let knows = |node_idx: u16, of: u16| {
        let node = &sim.nodes[usize::from(node_idx)];
        let peer = node_id(sim.identity(of));
        node.metadata.registry().removal(peer).is_none()
            && node.snapshot().is_none_or(|snapshot| snapshot.quarantine.check(Some(peer)).is_ok())
    };
    knows(route.requester, route.responder) && knows(route.responder, route.requester)
}

/// Closes a node's connections with the members that have been removed since it had the metadata `before`.
pub(crate) fn disconnect_removed(sim: &mut SimCluster, node_idx: u16, before: &ClusterMetadata) {
    let metadata = sim.nodes[usize::from(node_idx)].metadata.clone();
    for other in
        (0..sim.options.nodes).filter(|other| *other != node_idx && before.registry().is_member(node_id(*other)))
    {
        let Some(removal) = metadata.registry().removal(node_id(other)) else { continue };
        for route in LinkId::both(node_idx, other) {
            break_link(sim, route, MS);
        }
        for route in LinkId::both(other, node_idx) {
            match removal.by {
                RemovedBy::Itself => sim.events.push(sim.now + DEPARTURE_GRACE_NS, SimEvent::EndDeparture { route }),
                RemovedBy::Admin(_) => break_link(sim, route, MS),
            }
        }
    }
}

/// Sends a request to the peer's shard that serves `partition`. Returns `false` if the stream's queue is full.
pub(crate) fn send(
    sim: &mut SimCluster,
    shard_id: SimShardId,
    peer: PeerIndex,
    partition: PartitionId,
    bytes: Bytes,
) -> bool {
    let to = u16::try_from(peer.as_index()).expect("at most 50 nodes");
    let shards = sim.nodes[usize::from(to)].shards.len();
    let is_local = to == sim.identity(shard_id.node);
    let own_shards = sim.nodes[usize::from(shard_id.node)].shards.len();
    let mesh = if is_local { LinkMesh::full(shards) } else { LinkMesh::new(own_shards, shards) };
    let to_shard = mesh.route(shard_id.shard.into(), partition).expect("a node has a shard");
    let to_shard = u16::try_from(to_shard).expect("at most 4 shards");
    if is_local {
        let requester = Requester::Shard(shard_id.shard);
        let request =
            ShardInput::Request { requester, frame: parse_frame(&bytes), arrived: Instant::from_nanos(sim.now) };
        sim.push_input(SimShardId { shard: to_shard, ..shard_id }, request);
        return true;
    }
    disk_state::record_forward(sim, shard_id.node, to, parse_frame(&bytes));
    crate::offers::record_sent(sim, shard_id.node, &parse_frame(&bytes));
    if sim.network.is_stream_full() {
        return false;
    }
    sim.trace(|| {
        Some(format!(
            "n{} sends to n{} {partition} {}",
            shard_id.node + 1,
            to + 1,
            trace::format_frame(&parse_frame(&bytes))
        ))
    });
    if sim.register_requests.started > 0 {
        let frame = parse_frame(&bytes);
        sim.proposals.reads.record_sent(shard_id.node, partition, &frame);
        registers::check_sent(sim, shard_id.node, frame);
    }
    let epoch = sim.network.link(LinkId::data(shard_id.node, to)).epoch;
    let mut in_flight = InFlightFrame {
        from: shard_id.node,
        to,
        from_shard: shard_id.shard,
        to_shard,
        is_response: false,
        epoch,
        bytes,
        garbage: false,
    };
    if !sim.network.wan.has_room(&in_flight) {
        sim.stats.sites.refused_frames += 1;
        return false;
    }
    wan::report_if_local(sim, &in_flight);
    if sim.options.bug.is_some() && inject_bug(sim, &mut in_flight) {
        return true;
    }
    transmit(sim, &in_flight);
    if sim.options.nemesis.kinds.contains(&Fault::Replay)
        && matches!(
            parse_frame(&in_flight.bytes).kind(),
            Some(Kind::Merge | Kind::Offer | Kind::Hint | Kind::Prepare | Kind::Accept)
        )
    {
        sim.network.recorded.push(in_flight);
    }
    true
}

/// Redelivers some of the replication requests that were sent to a node, however old they are. The replies are
/// discarded.
pub(crate) fn replay(sim: &mut SimCluster, to: u16) {
    let frames: Vec<_> = sim.network.recorded.iter().filter(|frame| frame.to == to).cloned().collect();
    for _ in 0..frames.len().min(REPLAYED_FRAMES_MAX) {
        let InFlightFrame { from, from_shard, to_shard, bytes, .. } = &frames[sim.nemesis_rng.index(frames.len())];
        // No connection has this epoch.
        let requester = Requester::Peer { node: *from, shard: *from_shard, epoch: u32::MAX };
        let (frame, arrived) = (parse_frame(bytes), Instant::from_nanos(sim.now));
        sim.trace(|| Some(format!("n{} receives a replay of {}", to + 1, trace::format_frame(&frame))));
        sim.push_input(SimShardId { node: to, shard: *to_shard }, ShardInput::Request { requester, frame, arrived });
    }
}

/// Sends a reply to a client or a peer.
pub(crate) fn respond(sim: &mut SimCluster, shard_id: SimShardId, requester: Requester, bytes: Bytes) {
    match requester {
        Requester::Client { operation, attempt } => respond_to_client(sim, operation, attempt, bytes),
        Requester::Shard(shard) => {
            let response = ShardInput::Response { peer: sim.identity(shard_id.node), frame: parse_frame(&bytes) };
            sim.push_input(SimShardId { shard, ..shard_id }, response);
        }
        Requester::Peer { node, shard, epoch } => send_reply(
            sim,
            InFlightFrame {
                from: shard_id.node,
                to: node,
                from_shard: shard_id.shard,
                to_shard: shard,
                is_response: true,
                epoch,
                bytes,
                garbage: false,
            },
        ),
    }
}

/// Sends a reply to a peer. Like the server, it sends a short error instead if the reply does not fit its queue.
fn send_reply(sim: &mut SimCluster, mut in_flight: InFlightFrame) {
    if !sim.network.wan.has_room(&in_flight) {
        sim.stats.sites.refused_frames += 1;
        let reply = parse_frame(&in_flight.bytes);
        let mut failure = Failure::overloaded("too many replies are queued", Duration::from_millis(500));
        if matches!(reply.kind(), Some(Kind::UpdateReply | Kind::Error)) {
            failure.code = FailureCode::TimedOut;
        }
        let header = Header::new(Kind::Error, reply.header.correlation, 0, LayoutId::default());
        in_flight.bytes = Frame::new(header, encode_control(&failure)).to_bytes();
    }
    if sim.network.wan.has_room(&in_flight) {
        transmit(sim, &in_flight);
    }
}

fn transmit(sim: &mut SimCluster, in_flight: &InFlightFrame) {
    if sim.options.nemesis.scripted && recheck_script::drops(sim, in_flight) {
        return;
    }
    sim.stats.frames += 1;
    sim.stats.bytes += in_flight.bytes.len() as u64;
    if in_flight.bytes.len() > FRAME_BYTES_MAX {
        let message = format!("n{} sent an oversized frame of {} bytes", in_flight.from + 1, in_flight.bytes.len());
        sim.report_violation(Checker::Bounds, message);
    }
    if !wan::enqueue(sim, in_flight) {
        propagate(sim, in_flight);
    }
}

/// Sends the frames on their way whose last byte a link between sites has sent.
pub(crate) fn handle_burst_sent(sim: &mut SimCluster, pipe: usize) {
    for in_flight in wan::finish_burst(sim, pipe) {
        propagate(sim, &in_flight);
    }
}

/// Schedules the arrival of a frame that has left its sender, and applies the faults of the network.
fn propagate(sim: &mut SimCluster, in_flight: &InFlightFrame) {
    let garbage = sim.network.garbage_frame(&in_flight.bytes);
    match sim.network.frame_delivery(sim.now, in_flight) {
        Delivery::Lost => {}
        Delivery::Arrives(at) => {
            let delay = backups::hold_delay(sim, in_flight);
            sim.events.push(at + delay, SimEvent::Deliver(in_flight.clone()));
        }
        Delivery::ArrivesTwice(at, again) => {
            sim.events.push(at, SimEvent::Deliver(in_flight.clone()));
            sim.events.push(again, SimEvent::Deliver(in_flight.clone()));
        }
    }
    if let Some(bytes) = garbage {
        let in_flight = InFlightFrame { bytes, garbage: true, ..in_flight.clone() };
        if let Delivery::Arrives(at) | Delivery::ArrivesTwice(at, _) = sim.network.frame_delivery(sim.now, &in_flight) {
            sim.events.push(at, SimEvent::Deliver(in_flight));
        }
    }
}

/// Delivers a frame to its destination shard, sometimes decoding it from two fragments.
pub(crate) fn deliver(sim: &mut SimCluster, in_flight: &InFlightFrame) {
    if !sim.network.is_open(in_flight) {
        return sim.network.maybe_queue_resend(in_flight);
    }
    let split_at = sim.network.split_point(in_flight.bytes.len());
    let is_plain = split_at == in_flight.bytes.len() && !in_flight.garbage;
    let frame =
        if is_plain { Some(parse_frame(&in_flight.bytes)) } else { decode_split(in_flight.bytes.split_at(split_at)) };
    // A malformed frame closes the connection.
    let Some(frame) = frame else { return break_link(sim, in_flight.route(), MS) };
    if in_flight.garbage && sim.options.bug == Some(SimBug::PanicOnGarbage) {
        assert!(decode_any(&frame.body) > 0, "injected panic on a malformed frame");
    }
    sim.trace(|| {
        Some(format!("n{} receives from n{} {}", in_flight.to + 1, in_flight.from + 1, trace::format_frame(&frame)))
    });
    sim.record_coordinator(in_flight.to, &frame);
    if frame.kind() == Some(Kind::PageReply) {
        sim.healing.senders.insert(in_flight.from);
    }
    let input = if in_flight.is_response {
        sim.nodes[usize::from(in_flight.to)].last_response_at = sim.now;
        ShardInput::Response { peer: in_flight.from, frame }
    } else {
        let requester = Requester::Peer { node: in_flight.from, shard: in_flight.from_shard, epoch: in_flight.epoch };
        ShardInput::Request { requester, frame, arrived: Instant::from_nanos(sim.now) }
    };
    sim.push_input(SimShardId { node: in_flight.to, shard: in_flight.to_shard }, input);
}

/// Decodes a frame that arrives in two fragments. Returns `None` if they do not form a valid frame.
fn decode_split((first, rest): (&[u8], &[u8])) -> Option<Frame> {
    let mut decoder = FrameDecoder::new(FRAME_BYTES_MAX);
    decoder.extend(first);
    if !rest.is_empty() {
        assert!(matches!(decoder.next_frame(), Ok(None)), "a partial frame must not decode");
        decoder.extend(rest);
    }
    decoder.next_frame().ok()?
}

/// Breaks a connection. The node that opened it notices after `notice_delay` nanoseconds.
pub(crate) fn break_link(sim: &mut SimCluster, route: LinkId, notice_delay: u64) {
    let link = sim.network.link(route);
    if !link.alive {
        return;
    }
    link.alive = false;
    link.epoch += 1;
    let epoch = link.epoch;
    sim.events.push(sim.now + notice_delay, SimEvent::LinkDown { route, epoch });
}

/// Notifies a node that its outgoing connection broke, and schedules a reconnect.
pub(crate) fn handle_link_down(sim: &mut SimCluster, route: LinkId, epoch: u32) {
    let link = sim.network.link(route);
    if link.alive || !link.reported_up || link.epoch != epoch {
        return;
    }
    link.reported_up = false;
    notify_link(sim, route, false);
    let after = sim.network.delay(MS, 100 * MS);
    sim.events.push(sim.now + after, SimEvent::Dial { route });
}

/// Tries to establish a connection. If a fault prevents that, the end of the fault schedules the next attempt.
pub(crate) fn dial(sim: &mut SimCluster, route: LinkId) {
    let LinkId { requester, responder, .. } = route;
    let running = |node_idx: u16| sim.nodes.get(usize::from(node_idx)).is_some_and(|node| node.running);
    // A clone is never dialed, because the roster has only one address per node.
    if responder >= sim.options.nodes
        || !running(requester)
        || !running(responder)
        || !addresses::is_known(sim, route)
        || !upgrades::admits(sim, route)
        || healing::is_blocked(sim, route)
        || !sim.network.is_connected(requester, responder)
    {
        return;
    }
    let link = sim.network.link(route);
    if link.alive || link.reported_up || !are_members(sim, route) || !admits(sim, route) {
        return;
    }
    let link = sim.network.link(route);
    link.alive = true;
    link.reported_up = true;
    link.epoch += 1;
    let epoch = link.epoch;
    upgrades::check_link(sim, route);
    notify_link(sim, route, true);
    for in_flight in sim.network.take_resends(route) {
        transmit(sim, &InFlightFrame { epoch, ..in_flight });
    }
}

/// Breaks a connection whose network path is still cut when its idle timeout expires.
pub(crate) fn handle_idle_timeout(sim: &mut SimCluster, route: LinkId, epoch: u32) {
    let open = sim.network.is_connected(route.requester, route.responder);
    let link = *sim.network.link(route);
    if !open && link.alive && link.epoch == epoch {
        break_link(sim, route, 0);
    }
}

fn notify_link(sim: &mut SimCluster, route: LinkId, up: bool) {
    let LinkId { requester, responder, kind: purpose } = route;
    if purpose == LinkKind::Control {
        return sim.push_gossip_input(requester, GossipInput::Link { peer: responder, up });
    }
    if up {
        wan::report_new_link(sim, requester, responder);
    }
    sim.push_input_all(requester, || ShardInput::Link { peer: responder, up });
}

/// Breaks all connections of a stopped process. Each peer notices after a random delay.
pub(crate) fn break_all_links(sim: &mut SimCluster, node_idx: u16) {
    for other in (0..sim.options.nodes).filter(|other| *other != node_idx) {
        for own in LinkId::both(node_idx, other) {
            sim.network.take_resends(own);
            let own = sim.network.link(own);
            own.alive = false;
            own.reported_up = false;
            own.epoch += 1;
        }
        for theirs in LinkId::both(other, node_idx) {
            let notice_delay = sim.network.delay(MS, NOTICE_NS_MAX);
            break_link(sim, theirs, notice_delay);
        }
    }
}

/// Schedules connection attempts in both directions between a node and all its peers.
pub(crate) fn dial_all_peers(sim: &mut SimCluster, node_idx: u16) {
    for other in (0..sim.options.nodes).filter(|other| *other != node_idx) {
        for route in LinkId::both(node_idx, other).into_iter().chain(LinkId::both(other, node_idx)) {
            let after = sim.network.delay(MS, 20 * MS);
            sim.events.push(sim.now + after, SimEvent::Dial { route });
        }
    }
}

/// Cuts the network path from one node to another, or removes one such cut if `add` is false.
pub(crate) fn cut(sim: &mut SimCluster, from: u16, to: u16, add: bool) {
    sim.network.cut(from, to, add);
    for route in LinkId::both(from, to).into_iter().chain(LinkId::both(to, from)) {
        let link = *sim.network.link(route);
        let (event, after, is_needed) = if add {
            (SimEvent::LinkIdle { route, epoch: link.epoch }, sim.network.delay(100 * MS, 3_000 * MS), link.alive)
        } else {
            // If another cut remains, the end of that cut schedules the reconnect.
            (SimEvent::Dial { route }, sim.network.delay(MS, 100 * MS), sim.network.is_connected(from, to))
        };
        // Events without effect would dominate the queue in a large cluster.
        if is_needed {
            sim.events.push(sim.now + after, event);
        }
    }
}

/// Applies the injected bug to a request between nodes. Returns `true` if the frame must be dropped.
fn inject_bug(sim: &mut SimCluster, in_flight: &mut InFlightFrame) -> bool {
    let frame = parse_frame(&in_flight.bytes);
    if frame.kind() == Some(Kind::Hint) && sim.options.bug == Some(SimBug::LoseHint) {
        forge_ack(sim, in_flight, &frame, Kind::HintReply);
        return true;
    }
    if frame.kind() != Some(Kind::Merge) {
        return false;
    }
    let Ok(request) = MergeRequest::decode(frame.body.clone()) else { return false };
    let Ok(item) = Siblings::decode(&request.record) else { return false };
    let is_new = |dot| sim.oracle.newest.contains(&dot);
    let carries_new = item.versions().iter().any(|version| is_new(version.dot));
    let changed = match sim.options.bug {
        Some(SimBug::SkipWriteBack) if !carries_new => None,
        Some(SimBug::AckWithoutStoring) if sim.bug_rng.chance(300_000) => None,
        Some(SimBug::SendNewVersionOnly) if carries_new => {
            let new = item.versions().iter().filter(|version| is_new(version.dot)).cloned().collect();
            Siblings::from_parts(item.vector().clone(), new)
        }
        Some(SimBug::ReplicaMintsDot) if carries_new && sim.bug_rng.chance(300_000) => {
            let actor = ActorId::new(sim.bug_rng.next_u64());
            let mut versions = item.versions().to_vec();
            for version in versions.iter_mut().filter(|version| is_new(version.dot)) {
                version.dot = Dot::new(actor, version.dot.counter());
            }
            versions.sort_by_key(|version| version.dot);
            Siblings::from_parts(item.vector().clone(), versions)
        }
        Some(SimBug::DropContextOnMerge) => Siblings::from_parts(VersionVector::new(), item.versions().to_vec()),
        _ => return false,
    };
    if let Some(changed) = changed {
        let request = MergeRequest { address: request.address, record: changed.to_record() };
        in_flight.bytes = Frame::encode(frame.header, &request);
        return false;
    }
    forge_ack(sim, in_flight, &frame, Kind::MergeReply);
    true
}

/// Sends a forged acknowledgment for a request that is never delivered.
fn forge_ack(sim: &mut SimCluster, in_flight: &InFlightFrame, frame: &Frame, kind: Kind) {
    let header = Header { kind: kind.as_u8(), ..frame.header };
    let fsynced = sim.options.durability == Durability::Sync;
    let reply = MergeReply { fsynced };
    let bytes = Frame::encode(header, &reply);
    sim.events.push(
        sim.now + MS,
        SimEvent::Deliver(InFlightFrame {
            from: in_flight.to,
            to: in_flight.from,
            from_shard: in_flight.to_shard,
            to_shard: in_flight.from_shard,
            is_response: true,
            epoch: in_flight.epoch,
            bytes,
            garbage: false,
        }),
    );
}

/// Returns whether a peer accepts a connection. Like `server::cluster::authorize`, it rejects a process while another
/// process of the same node is connected.
fn admits(sim: &mut SimCluster, route: LinkId) -> bool {
    let Some(original) = sim.cloned_node else { return true };
    let LinkId { requester, responder, .. } = route;
    let clone_idx = sim.clone_index();
    let other = match requester {
        _ if requester == clone_idx => original,
        _ if requester == original => clone_idx,
        _ => return true,
    };
    // A node always rejects a connection that presents its own certificate.
    let connected = LinkId::both(other, responder).into_iter().any(|route| sim.network.link(route).alive);
    let rejected = sim.identity(requester) == responder || connected;
    let count = if rejected { &mut sim.stats.clones_rejected } else { &mut sim.stats.clones_admitted };
    *count += u64::from(requester == clone_idx);
    if rejected {
        let after = sim.network.delay(100 * MS, 500 * MS);
        sim.events.push(sim.now + after, SimEvent::Dial { route });
    }
    !rejected
}
