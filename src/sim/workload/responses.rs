//! What clients hear, or wait for in vain: the oracle judges each answer, and a write that failed is sent again.

use bytes::Bytes;
use quorate_protocol::types::Strictness;
use quorate_protocol::version::{Siblings, VersionVector};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Failure, FailureCode, GetReply, Kind, PutReply, RangeReply, ScanReply, decode_control};

use super::objects::{Answer, Keepers};
use super::sessions::{Operation, Trade, Wish};
use super::{range, requests};
use crate::checkers::history::Walls;
use crate::checkers::violation::{Checker, Finding};
use crate::cloned_node;
use crate::cluster::World;
use crate::event::MS;
use crate::network::frame_of;

/// How often the final read of an item through one node is tried.
const AUDIT_TRIES_MAX: u32 = 5;

/// A client hears an answer.
pub(crate) fn hear(world: &mut World, keepers: &Keepers, id: u64, attempt: u32, bytes: &Bytes) {
    if world.crowd.operations.get(&id).is_none_or(|operation| operation.attempt != attempt) {
        return;
    }
    let frame = frame_of(bytes);
    match frame.kind() {
        Some(Kind::Error) => {
            let failure = decode_control::<Failure>(&frame.body, "error").expect("a node's failure decodes");
            failed(world, keepers, id, &failure);
        }
        Some(Kind::GetReply) => {
            let reply = GetReply::decode(frame.body).expect("a node's answer decodes");
            got(world, keepers, id, reply);
        }
        Some(Kind::PutReply) => {
            let reply = PutReply::decode(frame.body).expect("a node's answer decodes");
            put(world, keepers, id, reply);
        }
        Some(Kind::RangeReply) => {
            let reply = RangeReply::decode(frame.body).expect("a node's answer decodes");
            range::ranged(world, keepers, id, reply);
        }
        Some(Kind::ScanReply) => {
            let reply = ScanReply::decode(frame.body).expect("a node's answer decodes");
            range::scanned(world, id, &reply);
        }
        kind => {
            let text = format!("operation {id} was answered with a frame of kind {kind:?}");
            world.find(Checker::Termination, text);
        }
    }
}

fn got(world: &mut World, keepers: &Keepers, id: u64, reply: GetReply) {
    let Some(operation) = world.crowd.operations.remove(&id) else { return };
    let Wish::Get { item, .. } = operation.wish else { return };
    let context = requests::context_of(world, item, &reply.token);
    let (now, node) = (world.now / MS, operation.node + 1);
    let who = format!("operation {id} (session {}, at n{node}, answered at {now} ms)", operation.session);
    let address = world.oracle.items[item].address.clone();
    world.log(|| format!("{who} read {address:?}: {} versions, past {:?}", reply.versions.len(), context.vector));
    let walls = Walls { latest: world.walls().latest, ..operation.walls };
    let gone = if cloned_node::reads_alone(world, operation.node) { VersionVector::new() } else { operation.gone };
    if let Err(finding) = world.oracle.read(item, &reply.versions, &context, (&operation.floor, &gone), walls, &who) {
        world.finding.get_or_insert(finding);
    }
    if world.options.reads_are_monotonic() && operation.strictness == Strictness::Strict && !world.has_split_owner(item)
    {
        world.oracle.items[item].floor.join(&context.vector);
    }
    world.tally.gets += 1;
    world.crowd.sessions[operation.session].tokens.insert(item, reply.token.clone());
    keepers.hand_back(operation.session, || Answer::Item(reply));
    requests::rest(world, operation.session);
}

fn put(world: &mut World, keepers: &Keepers, id: u64, reply: PutReply) {
    let Some(operation) = world.crowd.operations.remove(&id) else { return };
    let Wish::Put { item, write_id, checksum, .. } = operation.wish else { return };
    requests::retry_late(world, id, &operation);
    if let Err(finding) = world.oracle.named(item, reply.dot, checksum) {
        world.finding.get_or_insert(finding);
    }
    let address = world.oracle.items[item].address.clone();
    world.log(|| format!("operation {id} wrote {address:?} at n{}: dot {}", operation.node + 1, reply.dot));
    if usize::try_from(operation.attempt).is_ok_and(|attempt| attempt > 1) {
        world.oracle.items[item].unknown += operation.attempt as usize - 1;
    }
    if operation.strictness == Strictness::Strict && reply.stored.primaries() < usize::from(world.options.w) {
        let text = format!(
            "operation {id} asked for a strict quorum and was confirmed with {} owners and {} stand-ins of {}",
            reply.stored.primaries(),
            reply.stored.fallbacks(),
            world.options.w
        );
        world.find(Checker::Durability, text);
    }
    world.tally.hinted += u64::from(reply.stored.primaries() < usize::from(world.options.w));
    check_copies(world, id, item, &reply);
    let number = |id: quorate_protocol::types::NodeId| world.nodes[0].view.peer_of(id).map(PeerIndex::as_u16);
    let copies = reply.stored.copies.iter().filter_map(|copy| Some((number(copy.node)?, copy.fsynced))).collect();
    if let Some(write) = world.oracle.writes.get_mut(&write_id) {
        write.acked.push((reply.dot, copies));
        write.acked_after = (write.asked.len(), world.oracle.items[item].writes());
    }
    let whole = |node| number(node).is_some_and(|at| !world.nodes[usize::from(at)].split);
    let primaries = reply.stored.copies.iter().filter(|copy| copy.primary && whole(copy.node)).count();
    // While a partition moves there are more owners than one crew has: W of them are no quorum of each.
    let counts = primaries >= usize::from(world.options.w) && (reply.stored.fallbacks() == 0 || !world.options.moves());
    if world.options.reads_see_writes() && counts {
        world.oracle.items[item].floor.add(reply.dot);
    }
    world.tally.puts += 1;
    world.crowd.sessions[operation.session].tokens.insert(item, reply.token.clone());
    keepers.hand_back(operation.session, || Answer::Written(reply));
    requests::rest(world, operation.session);
}

/// W is honest: whoever is named has it, and on its platter if that is said (rule 7).
fn check_copies(world: &mut World, id: u64, item: usize, reply: &PutReply) {
    let seen = &world.oracle.items[item];
    let wanted = usize::from(world.options.w);
    if reply.stored.copies.len() < wanted {
        let text = format!("operation {id} was confirmed with {} of {wanted} copies", reply.stored.copies.len());
        world.finding.get_or_insert(Finding::new(Checker::Durability, text));
    }
    for copy in &reply.stored.copies {
        let peer = world.nodes[0].view.peer_of(copy.node);
        let Some(node) = peer.and_then(|peer| world.nodes.get(peer.as_index())) else { continue };
        // An owner of before has given away what it had.
        let has_left = world.options.moves() && copy.primary && !node.is_settled(seen.partition);
        if node.damaged || seen.is_over(reply.dot) || has_left {
            continue;
        }
        let knows = |node: &crate::node::Node, key: &Bytes| {
            let durably = || node.disk.held_durably(seen.partition, key);
            let held = if copy.fsynced { durably() } else { node.disk.held(seen.partition, key) };
            // Of an entry that was stripped since, a newer version of its actor may be all that is left.
            let covers = |item: &Siblings| seen.shortened && item.context().covers(reply.dot);
            let item = held.and_then(|record| Siblings::decode(record).ok());
            item.is_some_and(|item| item.knows(reply.dot) || covers(&item))
        };
        // For any home: one that is passed on to another (H10) lies on the platter under its old key until the batch
        // that does both is fsynced (seed 9410011765).
        let hinted = |home: &crate::node::Node| knows(node, seen.key.hinted(home.view.me, seen.partition).as_bytes());
        let owners = world.owners_by(PeerIndex::as_u16(peer.unwrap_or(PeerIndex::new(0))), seen);
        let mut owners = owners.into_iter().map(|owner| &world.nodes[usize::from(owner)]);
        // Nobody tells a stand-in of a move. An owner that it knows may have taken the hint, given it to the next ones
        // and dropped its copy (H9), all while the answer was on its way (seed 9310069381).
        let has_moved = world.options.moves() && owners.clone().any(|owner| !owner.disk.has_place(seen.partition));
        let found = match copy.primary {
            true => knows(node, seen.key.as_bytes()),
            // A hint, or what became of it; or the copy of an owner that stood in for one of another crew.
            false => {
                knows(node, seen.key.as_bytes())
                    || world.nodes.iter().any(hinted)
                    || owners.any(|owner| knows(owner, seen.key.as_bytes()) || owner.damaged)
                    || has_moved && world.nodes.iter().any(|heir| knows(heir, seen.key.as_bytes()))
            }
        };
        if !found {
            let text = format!(
                "operation {id} was told that dot {} of {:?} is {} on {}, and it is not there",
                reply.dot,
                seen.address,
                if copy.fsynced { "fsynced" } else { "stored" },
                world.nodes[0].view.roster.name_of(copy.node)
            );
            world.finding.get_or_insert(Finding::new(Checker::Durability, text));
        }
    }
}

fn failed(world: &mut World, keepers: &Keepers, id: u64, failure: &Failure) {
    let Some(node) = world.crowd.operations.get(&id).map(|operation| operation.node + 1) else { return };
    world.log(|| format!("operation {id} failed at n{node}: {}", failure.message));
    world.tally.failures += 1;
    let ours = matches!(
        failure.code,
        FailureCode::BadInput | FailureCode::NotAllowed | FailureCode::Uninitialised | FailureCode::Unsupported
    );
    if ours || failure.code == FailureCode::Stale {
        let text = format!("operation {id} was refused though nothing is wrong with it: {}", failure.message);
        world.find(Checker::Termination, text);
    }
    match failure.code {
        FailureCode::TooLarge | FailureCode::Conflict => give_up_for_good(world, keepers, id, &failure.message),
        _ => retry(world, keepers, id, &failure.message),
    }
}

/// A client waited long enough for an attempt.
pub(crate) fn give_up(world: &mut World, keepers: &Keepers, id: u64, attempt: u32) {
    if world.crowd.operations.get(&id).is_some_and(|operation| operation.attempt == attempt) {
        world.tally.timeouts += 1;
        retry(world, keepers, id, "no answer in time");
    }
}

fn retry(world: &mut World, keepers: &Keepers, id: u64, why: &str) {
    let Some(operation) = world.crowd.operations.get(&id) else { return };
    let most = match &operation.wish {
        Wish::Put { .. } => world.options.load.attempts_max,
        Wish::Get { .. } | Wish::Scan { .. } | Wish::Range { .. } => 1,
    };
    if operation.attempt >= most {
        return give_up_for_good(world, keepers, id, why);
    }
    let node = u16::try_from(world.crowd.draw.below(u64::from(world.options.nodes))).expect("at most 50");
    requests::attempt(world, id, node);
}

fn give_up_for_good(world: &mut World, keepers: &Keepers, id: u64, why: &str) {
    let Some(operation) = world.crowd.operations.remove(&id) else { return };
    let session = operation.session;
    requests::retry_late(world, id, &operation);
    if world.crowd.sessions[session].trade == Trade::Auditor {
        return audit_failed(world, &operation, why);
    }
    if let Wish::Put { item, .. } = operation.wish {
        world.oracle.items[item].unknown += operation.attempt as usize;
    }
    keepers.hand_back(session, || Answer::Failed);
    // What it wanted to write rested on a read that it does not have.
    world.crowd.sessions[session].next = None;
    requests::rest(world, session);
}

fn audit_failed(world: &mut World, operation: &Operation, why: &str) {
    let Wish::Get { item, .. } = operation.wish else { return };
    let tries = u32::from(world.crowd.sessions[operation.session].home) + 1;
    if tries >= AUDIT_TRIES_MAX {
        let address = &world.oracle.items[item].address;
        let text = format!(
            "all faults are mended, and {address:?} cannot be read at n{} in {tries} tries: {why}",
            operation.node + 1
        );
        world.find(Checker::Termination, text);
        return;
    }
    world.crowd.audits.push_back((item, operation.node, tries));
    requests::rest(world, operation.session);
}
