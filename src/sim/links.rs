//! Frames and links of the world: sending, arriving, breaking, reaching out again.

use bytes::Bytes;
use quorate_protocol::types::limits::FRAME_BYTES_MAX;
use quorate_protocol::types::{ActorId, Durability, Instant, PartitionId};
use quorate_protocol::version::{Dot, Siblings, VersionVector};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Frame, FrameDecoder, Header, Kind, MergeReply, MergeRequest, Refused, decode_any};

use crate::checkers::violation::Checker;
use crate::cluster::{Phase, World};
use crate::event::{Event, MS};
use crate::input::{Asker, Input, SeatId};
use crate::mutation::Mutation;
use crate::network::{CLIENT_LATENCY_NS_MAX, Fate, Flight, NOTICE_NS_MAX, Purpose, Route, frame_of};
use crate::node::{News, id_of};
use crate::trace;

/// A node answers a client.
fn answer_client(world: &mut World, operation: u64, attempt: u32, bytes: Bytes) {
    if world.phase == Phase::Load && world.crowd.draw.chance(world.options.load.answer_loss) {
        return;
    }
    let travel = world.crowd.draw.between(20_000, CLIENT_LATENCY_NS_MAX);
    world.heap.push(world.now + travel, Event::Answer { operation, attempt, bytes });
}

/// Whether two members know each other as such: nobody connects to, or lets in, who is gone.
fn are_members(world: &World, route: Route) -> bool {
    let knows = |number: u16, of: u16| {
        let node = &world.nodes[usize::from(number)];
        node.charter.register().gone(id_of(world.identity(of))).is_none()
    };
    knows(route.asker, route.answerer) && knows(route.answerer, route.asker)
}

/// Sends a request to the shard of a peer that has a partition. False when the lane refuses it.
pub(crate) fn send(world: &mut World, seat: SeatId, peer: PeerIndex, partition: PartitionId, bytes: Bytes) -> bool {
    if world.network.refuses() {
        return false;
    }
    let to = u16::try_from(peer.as_index()).expect("a peer of at most 50");
    world.trace(|| {
        Some(format!("n{} asks n{} {partition} {}", seat.node + 1, to + 1, trace::of_frame(&frame_of(&bytes))))
    });
    let shards = world.nodes[usize::from(to)].seats.len();
    let to_shard = u16::try_from(partition.as_index() % shards).expect("at most 4 shards");
    let epoch = world.network.link(Route::data(seat.node, to)).epoch;
    let mut flight =
        Flight { from: seat.node, to, from_shard: seat.shard, to_shard, answer: false, epoch, bytes, garbage: false };
    if world.options.mutation.is_some() && mutate(world, &mut flight) {
        return true;
    }
    fly(world, &flight);
    true
}

/// Answers a client or a peer.
pub(crate) fn answer(world: &mut World, seat: SeatId, asker: Asker, bytes: Bytes) {
    match asker {
        Asker::Client { operation, attempt } => answer_client(world, operation, attempt, bytes),
        Asker::Peer { node, shard, epoch } => fly(
            world,
            &Flight {
                from: seat.node,
                to: node,
                from_shard: seat.shard,
                to_shard: shard,
                answer: true,
                epoch,
                bytes,
                garbage: false,
            },
        ),
    }
}

fn fly(world: &mut World, flight: &Flight) {
    world.tally.frames += 1;
    world.tally.bytes += flight.bytes.len() as u64;
    if flight.bytes.len() > FRAME_BYTES_MAX {
        let text = format!("n{} sent a frame of {} bytes", flight.from + 1, flight.bytes.len());
        world.find(Checker::Bounds, text);
    }
    let garbage = world.network.garbage(&flight.bytes);
    match world.network.fate(world.now, flight) {
        Fate::Lost => {}
        Fate::Arrives(at) => world.heap.push(at, Event::Deliver(flight.clone())),
        Fate::ArrivesTwice(at, again) => {
            world.heap.push(at, Event::Deliver(flight.clone()));
            world.heap.push(again, Event::Deliver(flight.clone()));
        }
    }
    if let Some(bytes) = garbage {
        let flight = Flight { bytes, garbage: true, ..flight.clone() };
        if let Fate::Arrives(at) | Fate::ArrivesTwice(at, _) = world.network.fate(world.now, &flight) {
            world.heap.push(at, Event::Deliver(flight));
        }
    }
}

/// A frame arrives, in pieces, at the shard that it was sent to.
pub(crate) fn deliver(world: &mut World, flight: &Flight) {
    let (asker, answerer) = if flight.answer { (flight.to, flight.from) } else { (flight.from, flight.to) };
    let route = Route::data(asker, answerer);
    let link = *world.network.link(route);
    if !link.alive || link.epoch != flight.epoch {
        return world.network.strand(flight);
    }
    let piece = world.network.piece(flight.bytes.len());
    let is_plain = piece == flight.bytes.len() && !flight.garbage;
    let frame = if is_plain { Some(frame_of(&flight.bytes)) } else { decode_pieces(flight.bytes.split_at(piece)) };
    // A connection that sends what is no frame is closed.
    let Some(frame) = frame else { return break_link(world, route, MS) };
    if flight.garbage && world.options.mutation == Some(Mutation::PanicOnGarbage) {
        assert!(decode_any(&frame.body) > 0, "a frame that makes no sense ended the process");
    }
    world.trace(|| Some(format!("n{} hears n{} {}", flight.to + 1, flight.from + 1, trace::of_frame(&frame))));
    world.note_asked(flight.to, &frame);
    let input = if flight.answer {
        Input::Answer { peer: flight.from, frame }
    } else {
        let asker = Asker::Peer { node: flight.from, shard: flight.from_shard, epoch: flight.epoch };
        Input::Request { asker, frame, arrived: Instant::from_nanos(world.now) }
    };
    world.hand(SeatId { node: flight.to, shard: flight.to_shard }, input);
}

/// The frame that a reader makes of two pieces, if they are one.
fn decode_pieces((first, rest): (&[u8], &[u8])) -> Option<Frame> {
    let mut decoder = FrameDecoder::new(FRAME_BYTES_MAX);
    decoder.extend(first);
    if !rest.is_empty() {
        assert!(matches!(decoder.next_frame(), Ok(None)), "a frame is whole only when all of it is there");
        decoder.extend(rest);
    }
    decoder.next_frame().ok()?
}

/// A connection breaks; its asker notices after a while.
pub(crate) fn break_link(world: &mut World, route: Route, notice: u64) {
    let link = world.network.link(route);
    if !link.alive {
        return;
    }
    link.alive = false;
    link.epoch += 1;
    let epoch = link.epoch;
    world.heap.push(world.now + notice, Event::LinkDown { route, epoch });
}

/// The asker notices that its connection broke.
pub(crate) fn notice_break(world: &mut World, route: Route, epoch: u32) {
    let link = world.network.link(route);
    if link.alive || !link.told || link.epoch != epoch {
        return;
    }
    link.told = false;
    tell_link(world, route, false);
    let after = world.network.delay(MS, 100 * MS);
    world.heap.push(world.now + after, Event::LinkTry { route });
}

/// The asker reaches out. When it cannot, whatever mends the way lets it try again.
pub(crate) fn dial(world: &mut World, route: Route) {
    let Route { asker, answerer, .. } = route;
    let running = |number: u16| world.nodes.get(usize::from(number)).is_some_and(|node| node.running);
    // Nobody dials a twin: the roster has one address of a node.
    if answerer >= world.options.nodes || !running(asker) || !running(answerer) || !world.network.open(asker, answerer)
    {
        return;
    }
    let link = world.network.link(route);
    if link.alive || link.told || !are_members(world, route) || !lets_in(world, route) {
        return;
    }
    let link = world.network.link(route);
    link.alive = true;
    link.told = true;
    link.epoch += 1;
    let epoch = link.epoch;
    tell_link(world, route, true);
    for flight in world.network.take_stranded(route) {
        fly(world, &Flight { epoch, ..flight });
    }
}

/// A cut has lasted for as long as a connection lives without hearing anything.
pub(crate) fn time_out(world: &mut World, route: Route, epoch: u32) {
    let open = world.network.open(route.asker, route.answerer);
    let link = *world.network.link(route);
    if !open && link.alive && link.epoch == epoch {
        break_link(world, route, 0);
    }
}

fn tell_link(world: &mut World, route: Route, up: bool) {
    let Route { asker, answerer, purpose } = route;
    if purpose == Purpose::Control {
        return world.post(asker, News::Link { peer: answerer, up });
    }
    world.hand_all(asker, || Input::Link { peer: answerer, up });
}

/// A process ended: its connections are gone, and its peers notice sooner or later.
pub(crate) fn break_all_of(world: &mut World, number: u16) {
    for other in (0..world.options.nodes).filter(|other| *other != number) {
        for own in Route::both(number, other) {
            world.network.take_stranded(own);
            let own = world.network.link(own);
            own.alive = false;
            own.told = false;
            own.epoch += 1;
        }
        for theirs in Route::both(other, number) {
            let notice = world.network.delay(MS, NOTICE_NS_MAX);
            break_link(world, theirs, notice);
        }
    }
}

/// A process started: it reaches out, and the others reach it.
pub(crate) fn dial_all_of(world: &mut World, number: u16) {
    for other in (0..world.options.nodes).filter(|other| *other != number) {
        for route in Route::both(number, other).into_iter().chain(Route::both(other, number)) {
            let after = world.network.delay(MS, 20 * MS);
            world.heap.push(world.now + after, Event::LinkTry { route });
        }
    }
}

/// Cuts one direction, or mends it.
pub(crate) fn cut(world: &mut World, from: u16, to: u16, add: bool) {
    world.network.cut(from, to, add);
    for route in Route::both(from, to).into_iter().chain(Route::both(to, from)) {
        let link = *world.network.link(route);
        let (event, after, matters) = if add {
            (Event::LinkIdle { route, epoch: link.epoch }, world.network.delay(100 * MS, 3_000 * MS), link.alive)
        } else {
            // While another cut lasts, the end of that one is what lets it try again.
            (Event::LinkTry { route }, world.network.delay(MS, 100 * MS), world.network.open(from, to))
        };
        // The others would be most of the events of a large cluster.
        if matters {
            world.heap.push(world.now + after, event);
        }
    }
}

/// Lets a mutation have its way with a request between nodes. True when the frame goes no further.
fn mutate(world: &mut World, flight: &mut Flight) -> bool {
    let frame = frame_of(&flight.bytes);
    if frame.kind() == Some(Kind::Hint) && world.options.mutation == Some(Mutation::LoseHint) {
        confirm(world, flight, &frame, Kind::HintReply);
        return true;
    }
    if frame.kind() != Some(Kind::Merge) {
        return false;
    }
    let Ok(request) = MergeRequest::decode(frame.body.clone()) else { return false };
    let Ok(item) = Siblings::decode(&request.record) else { return false };
    let is_new = |dot| world.oracle.newest.contains(&dot);
    let carries_new = item.versions().iter().any(|version| is_new(version.dot));
    let changed = match world.options.mutation {
        Some(Mutation::SkipWriteBack) if !carries_new => None,
        Some(Mutation::ConfirmUnstored) if world.mutants.chance(300_000) => None,
        Some(Mutation::SendNewVersionOnly) if carries_new => {
            let new = item.versions().iter().filter(|version| is_new(version.dot)).cloned().collect();
            Siblings::from_parts(item.vector().clone(), new)
        }
        Some(Mutation::RemintForwarded) if carries_new && world.mutants.chance(300_000) => {
            let actor = ActorId::new(world.mutants.bits());
            let mut versions = item.versions().to_vec();
            for version in versions.iter_mut().filter(|version| is_new(version.dot)) {
                version.dot = Dot::new(actor, version.dot.counter());
            }
            versions.sort_by_key(|version| version.dot);
            Siblings::from_parts(item.vector().clone(), versions)
        }
        Some(Mutation::DropContextOnMerge) => Siblings::from_parts(VersionVector::new(), item.versions().to_vec()),
        _ => return false,
    };
    if let Some(changed) = changed {
        let request = MergeRequest { address: request.address, record: changed.to_record() };
        flight.bytes = Frame::of(frame.header, &request);
        return false;
    }
    confirm(world, flight, &frame, Kind::MergeReply);
    true
}

/// Confirms what never arrives.
fn confirm(world: &mut World, flight: &Flight, frame: &Frame, kind: Kind) {
    let header = Header { kind: kind.as_u8(), ..frame.header };
    let fsynced = world.options.durability == Durability::Sync;
    let reply = MergeReply { fsynced, refused: Refused::default() };
    let bytes = Frame::of(header, &reply);
    world.heap.push(
        world.now + MS,
        Event::Deliver(Flight {
            from: flight.to,
            to: flight.from,
            from_shard: flight.to_shard,
            to_shard: flight.from_shard,
            answer: true,
            epoch: flight.epoch,
            bytes,
            garbage: false,
        }),
    );
}

/// Whether a peer lets a process in, as `server::members` decides: not while another one of its node is connected.
fn lets_in(world: &mut World, route: Route) -> bool {
    let Some(of) = world.twin_of else { return true };
    let Route { asker, answerer, .. } = route;
    let place = world.twin_place();
    let other = match asker {
        _ if asker == place => of,
        _ if asker == of => place,
        _ => return true,
    };
    // A node's own certificate from outside is always refused.
    let connected = Route::both(other, answerer).into_iter().any(|route| world.network.link(route).alive);
    let refused = world.identity(asker) == answerer || connected;
    let count = if refused { &mut world.tally.twins_refused } else { &mut world.tally.twins_let_in };
    *count += u64::from(asker == place);
    if refused {
        let after = world.network.delay(100 * MS, 500 * MS);
        world.heap.push(world.now + after, Event::LinkTry { route });
    }
    !refused
}
