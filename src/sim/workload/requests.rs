//! What clients ask: a session chooses its next request and sends it, and the oracle hears of it.

use bytes::Bytes;
use quorate_protocol::ring::{KeyHash, partition_of};
use quorate_protocol::types::{Address, Expiry, Instant, PartitionId, Strictness, WriteId};
use quorate_protocol::version::{ConflictPolicy, Context, VersionVector, checksum};
use quorate_protocol::wire::{Body, Frame, GetRequest, Header, Kind, PutRequest, RangeRequest, ScanRequest, Want};

use super::sessions::{Expected, LATEST, MODIFIED, Operation, TABLES, Trade, WRITES_PER_KEY_MAX, Wish};
use crate::checkers::history::Item;
use crate::checkers::oracle::{Past, Sent, Write};
use crate::cluster::{Phase, World};
use crate::event::{Event, MS};
use crate::input::{Asker, Input, SeatId};
use crate::mutation::Mutation;
use crate::network::{CLIENT_LATENCY_NS_MAX, frame_of};

/// How much longer than its budget a client waits.
const PATIENCE_NS: u64 = 200 * MS;
/// How long after its end a write may be sent once more, milliseconds.
const LATE_MS_MAX: u64 = 5_000;
/// The attempt of which nobody waits for the answer.
const LATE: u32 = u32::MAX;

/// A session does its next thing.
pub(crate) fn act(world: &mut World, number: usize) {
    if world.crowd.sessions[number].busy {
        return;
    }
    if world.crowd.sessions[number].trade == Trade::Auditor {
        return audit(world, number);
    }
    if world.phase != Phase::Load || world.crowd.has_begun(world.options.load.operations) {
        return;
    }
    let wish = match world.crowd.sessions[number].next.take() {
        Some((item, want)) => wish_put(world, number, item, want),
        None => wish(world, number, world.crowd.sessions[number].trade),
    };
    let node = node_for(world, number);
    let is_batch = matches!(world.crowd.sessions[number].trade, Trade::Reader | Trade::BlindWriter);
    begin(world, number, wish, node);
    if is_batch && world.options.load.batch_max > 1 {
        fill_batch(world, number, node);
    }
}

/// More requests beside the first, of any items, the same ones too. A node that takes a batch over HTTP coordinates all
/// of them; the Rust client sends each to a node of its own choice.
fn fill_batch(world: &mut World, number: usize, door: u16) {
    let is_at_door = world.crowd.draw.chance(500_000);
    let more = world.crowd.draw.below(world.options.load.batch_max);
    world.tally.batches += u64::from(more > 0);
    for _ in 0..more {
        let trade = world.crowd.draw.pick(&[Trade::Reader, Trade::BlindWriter]);
        let wish = wish(world, number, trade);
        let node = if is_at_door { door } else { node_for(world, number) };
        begin(world, number, wish, node);
    }
}

pub(crate) fn node_for(world: &mut World, number: usize) -> u16 {
    let home = world.crowd.sessions[number].home;
    if world.crowd.draw.chance(700_000) {
        return home;
    }
    u16::try_from(world.crowd.draw.below(u64::from(world.options.nodes))).expect("at most 50")
}

fn wish(world: &mut World, number: usize, trade: Trade) -> Wish {
    if trade == Trade::Scanner {
        let partition = world.crowd.draw.below(u64::from(world.options.partitions));
        let partition = PartitionId::new(u16::try_from(partition).expect("at most 64 partitions"));
        return wish_scan(world, partition, Bytes::new());
    }
    if trade == Trade::Ranger {
        return wish_range(world);
    }
    let item = choose_item(world, trade);
    match trade {
        Trade::BlindWriter => {
            world.crowd.sessions[number].tokens.remove(&item);
            let replaces = world.crowd.draw.chance(world.options.load.replacing);
            wish_put(world, number, item, if replaces { Want::Replace } else { Want::Value })
        }
        Trade::ChainWriter => wish_put(world, number, item, Want::Value),
        Trade::Deleter if world.crowd.draw.chance(400_000) => wish_put(world, number, item, Want::DeleteSeen),
        Trade::Deleter => {
            world.crowd.sessions[number].next = Some((item, Want::Delete));
            Wish::Get { item, r: 0 }
        }
        Trade::Modifier => {
            world.crowd.sessions[number].next = Some((item, Want::Value));
            Wish::Get { item, r: 0 }
        }
        Trade::Reader | Trade::Scanner | Trade::Ranger | Trade::Auditor | Trade::Keeper | Trade::Sweeper => {
            Wish::Get { item, r: 0 }
        }
    }
}

fn choose_item(world: &mut World, trade: Trade) -> usize {
    let (table, number) = world.crowd.choose(trade, &world.options.load);
    let name = world.crowd.key_name(table, number);
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    // Where ranges are read, the items of the first table share two keys.
    let (key, sort) = match world.options.load.rangers > 0 && table == 0 {
        true => (format!("shelf-{}", number % 2), name),
        false => (name, String::new()),
    };
    let address = Address::new(bytes(TABLES[table]), bytes(&key), bytes(&sort)).expect("a key within the limits");
    let policy = if table == LATEST { ConflictPolicy::LastWriterWins } else { ConflictPolicy::Siblings };
    let layout = &world.nodes[0].view.layout;
    let item = world.oracle.item(&address, layout, policy);
    // A stale read makes a sibling of a later write: no bound without R + W > N.
    let bounded = world.options.reads_see_writes() && world.options.load.sloppy == 0;
    if table == MODIFIED && bounded && !world.has_split_owner(item) {
        world.oracle.items[item].modifiers = Some(world.crowd.modifiers());
    }
    if world.oracle.items[item].writes() > WRITES_PER_KEY_MAX {
        world.crowd.renew(table, number);
    }
    item
}

fn wish_put(world: &mut World, number: usize, item: usize, want: Want) -> Wish {
    let write_id = write_id(world, number, item);
    let value = match want {
        Want::Value | Want::Replace => world.crowd.value(world.crowd.begun, &world.options.load),
        Want::Delete | Want::DeleteSeen => Bytes::new(),
    };
    let token = match want {
        Want::DeleteSeen | Want::Replace => Bytes::new(),
        Want::Value | Want::Delete => world.crowd.sessions[number].tokens.get(&item).cloned().unwrap_or_default(),
    };
    let expires_at = if want.is_delete() { Expiry::NEVER } else { draw_expiry(world) };
    wish_write(world, item, want, write_id, token, value, expires_at)
}

/// A write, which the oracle is told of.
pub(crate) fn wish_write(
    world: &mut World,
    item: usize,
    want: Want,
    write_id: WriteId,
    token: Bytes,
    value: Bytes,
    expires_at: Expiry,
) -> Wish {
    let address = &world.oracle.items[item].address;
    let tombstone = want.is_delete();
    let sum = checksum(address, write_id, tombstone, &value);
    let context = context_of(world, item, &token);
    let seen = context.fingerprint();
    let past = match want {
        Want::DeleteSeen | Want::Replace => Past::ReadByCoordinator,
        Want::Value | Want::Delete => Past::Sent(context),
    };
    let write = || Write { item, sent: Vec::new(), asked: Vec::new(), acked: Vec::new(), acked_after: (0, 0) };
    world.oracle.writes.entry(write_id).or_insert_with(write).sent.push(Sent {
        tombstone,
        checksum: sum,
        seen,
        expires_at,
        past,
        shown: None,
    });
    Wish::Put { item, want, write_id, token, value, checksum: sum, expires_at }
}

/// A write's name: a new one, as it should be, or that of the session's last write of the item.
fn write_id(world: &mut World, number: usize, item: usize) -> WriteId {
    let last = world.crowd.sessions[number].last_write.filter(|(of, _)| *of == item);
    let again = last.filter(|_| world.crowd.draw.chance(world.options.load.reused_ids));
    let write_id = again.map_or_else(|| world.crowd.write_id(), |(_, write_id)| write_id);
    world.crowd.sessions[number].last_write = Some((item, write_id));
    write_id
}

pub(crate) fn context_of(world: &World, item: usize, token: &Bytes) -> Context {
    if token.is_empty() {
        return Context::default();
    }
    let view = &world.nodes[0].view;
    Context::from_token(token, &world.oracle.items[item].address, &view.token_keys)
        .expect("a token that a node made for this item")
}

pub(crate) fn begin(world: &mut World, number: usize, wish: Wish, node: u16) {
    let trade = world.crowd.sessions[number].trade;
    world.crowd.begun += 1;
    world.crowd.begun_for_objects += u64::from(trade.has_objects());
    world.crowd.sessions[number].busy = true;
    let load = &world.options.load;
    let budget = match trade {
        Trade::Auditor => 2_000,
        _ => world.crowd.draw.between(load.budget_ms_min, load.budget_ms_max),
    };
    let floor = match &wish {
        Wish::Get { item, .. } => world.oracle.items[*item].floor.clone(),
        Wish::Put { .. } | Wish::Scan { .. } | Wish::Range { .. } => VersionVector::new(),
    };
    let gone = match &wish {
        Wish::Get { item, .. } => world.oracle.items[*item].gone.clone(),
        Wish::Put { .. } | Wish::Scan { .. } | Wish::Range { .. } => VersionVector::new(),
    };
    let budget_ms = u32::try_from(budget).expect("a few seconds");
    let id = world.crowd.begun;
    let sloppy =
        world.phase == Phase::Load && !trade.has_objects() && world.crowd.draw.chance(world.options.load.sloppy);
    let strictness = if sloppy { Strictness::Sloppy } else { Strictness::Strict };
    let floor = if sloppy { VersionVector::new() } else { floor };
    // A sloppy read may miss a delete as it may miss any write: while the owners that have all of it are away, it
    // is shown what a newcomer had copied before. No strict read counts that copy until it was compared.
    let may_be_away =
        || !world.options.only_moves() || world.given_up.is_some() || world.nodes.iter().any(|node| node.gone);
    let gone = if sloppy && world.options.moves() && may_be_away() { VersionVector::new() } else { gone };
    if let Wish::Put { item, want, write_id, .. } = &wish
        && (want.reads_first() || world.oracle.items[*item].keeps_last_only())
        && !sloppy
    {
        world.oracle.shows(*item, *write_id);
    }
    let operation =
        Operation { session: number, wish, attempt: 0, node, budget_ms, strictness, floor, gone, walls: world.walls() };
    world.crowd.operations.insert(id, operation);
    attempt(world, id, node);
}

/// Sends an operation's next attempt to a node.
pub(crate) fn attempt(world: &mut World, id: u64, node: u16) {
    let node = door(world, node);
    let Some(operation) = world.crowd.operations.get_mut(&id) else { return };
    operation.attempt += 1;
    operation.node = node;
    let (attempt, budget, mut strictness) = (operation.attempt, operation.budget_ms, operation.strictness);
    if world.options.mutation == Some(Mutation::CountHintsAsOwners) {
        strictness = Strictness::Sloppy;
    }
    let (wish, session) = (operation.wish.clone(), operation.session);
    let (kind, body) = body_of(world, &wish, attempt, strictness);
    let header = Header::new(kind, id, budget, world.nodes[0].view.layout.id());
    let header = if world.crowd.sessions[session].trade.has_objects() { header.as_by_model() } else { header };
    let bytes = Frame::new(header, body.into()).to_bytes();
    let travel = world.crowd.draw.between(20_000, CLIENT_LATENCY_NS_MAX);
    let patience = u64::from(budget) * MS + PATIENCE_NS;
    world.heap.push(world.now + travel, Event::Request { node, operation: id, attempt, bytes });
    world.heap.push(world.now + travel + patience, Event::GiveUp { operation: id, attempt });
}

/// What a client sends.
fn body_of(world: &World, wish: &Wish, attempt: u32, strictness: Strictness) -> (Kind, Vec<u8>) {
    let mut body = Vec::new();
    let kind = match wish {
        Wish::Get { item, r } => {
            let address = world.oracle.items[*item].address.clone();
            GetRequest { address, r: *r, strictness }.encode(&mut body);
            Kind::Get
        }
        Wish::Put { item, want, write_id, token, value, checksum: sum, expires_at } => {
            let address = world.oracle.items[*item].address.clone();
            let (mut write_id, mut sum) = (*write_id, *sum);
            if attempt > 1 && world.options.mutation == Some(Mutation::NewIdOnRetry) {
                // Any id that no client drew.
                write_id = WriteId::new(write_id.as_u128() ^ u128::from(attempt));
                sum = checksum(&address, write_id, want.is_delete(), value);
            }
            let (want, token, value) = (*want, token.clone(), value.clone());
            PutRequest {
                address,
                write_id,
                want,
                w: 0,
                strictness,
                token,
                checksum: sum,
                value,
                expires_at: *expires_at,
            }
            .encode(&mut body);
            Kind::Put
        }
        Wish::Scan { partition, after, .. } => {
            let (partition, after) = (*partition, after.clone());
            ScanRequest { partition, limit: 5, table: Bytes::new(), after, of_quorum: true }.encode(&mut body);
            Kind::Scan
        }
        Wish::Range { first, until, reverse, limit, .. } => {
            let range = RangeRequest::from(first.clone());
            RangeRequest { until: until.clone(), reverse: *reverse, limit: *limit, strictness, ..range }
                .encode(&mut body);
            Kind::Range
        }
    };
    (kind, body)
}

/// A client that has its answer, or has given up, sends its write once more: a queue that was stuck, perhaps.
pub(crate) fn retry_late(world: &mut World, id: u64, operation: &Operation) {
    // Whoever carries out a model's requests gives up in time.
    if world.crowd.sessions[operation.session].trade.has_objects() {
        return;
    }
    if !matches!(operation.wish, Wish::Put { .. }) || !world.crowd.draw.chance(world.options.load.late_retries) {
        return;
    }
    let (kind, body) = body_of(world, &operation.wish, 1, operation.strictness);
    let header = Header::new(kind, id, operation.budget_ms, world.nodes[0].view.layout.id());
    let bytes = Frame::new(header, body.into()).to_bytes();
    let node = u16::try_from(world.crowd.draw.below(u64::from(world.options.nodes))).expect("at most 50");
    let after = world.crowd.draw.between(1, LATE_MS_MAX) * MS;
    world.heap.push(world.now + after, Event::Request { node, operation: id, attempt: LATE, bytes });
}

/// A client's request arrives at a node.
pub(crate) fn request(world: &mut World, node: u16, operation: u64, attempt: u32, bytes: &Bytes) {
    if attempt == LATE && world.phase != Phase::Load {
        return;
    }
    if !world.nodes.get(usize::from(node)).is_some_and(|node| node.running) {
        // Refused at once: the client hears of it after a round trip.
        world.heap.push(world.now + MS, Event::GiveUp { operation, attempt });
        return;
    }
    let frame = frame_of(bytes);
    world.note_asked(node, &frame);
    let shards = world.nodes[usize::from(node)].seats.len();
    let knows = world.crowd.draw.chance(900_000);
    let shard = if knows { shard_for(world, operation, shards) } else { world.crowd.draw.index(shards) };
    let shard = u16::try_from(shard).expect("at most 4 shards");
    let (asker, arrived) = (Asker::Client { operation, attempt }, Instant::from_nanos(world.now));
    world.hand(SeatId { node, shard }, Input::Request { asker, frame, arrived });
}

fn shard_for(world: &World, operation: u64, shards: usize) -> usize {
    let layout = &world.nodes[0].view.layout;
    match world.crowd.operations.get(&operation).map(|operation| &operation.wish) {
        Some(Wish::Get { item, .. } | Wish::Put { item, .. }) => {
            let hash = KeyHash::of(&world.oracle.items[*item].address, layout.parameters().hash_seed);
            partition_of(hash, layout.partition_bits()).as_index() % shards
        }
        Some(Wish::Range { first, .. }) => {
            let hash = KeyHash::of(first, layout.parameters().hash_seed);
            partition_of(hash, layout.partition_bits()).as_index() % shards
        }
        Some(Wish::Scan { partition, .. }) => partition.as_index() % shards,
        None => 0,
    }
}

/// A session pauses before its next operation, once all of its batch is answered.
pub(crate) fn rest(world: &mut World, number: usize) {
    if world.crowd.operations.values().any(|operation| operation.session == number) {
        return;
    }
    world.crowd.sessions[number].busy = false;
    let most = match world.crowd.sessions[number].trade {
        Trade::Auditor | Trade::Keeper | Trade::Sweeper => 1,
        _ => world.options.load.think_us_max,
    };
    let pause = world.crowd.draw.between(1, most.max(1)) * 1_000;
    world.heap.push(world.now + pause, Event::Act { session: number });
}

/// An auditor reads the next item through the next node.
fn audit(world: &mut World, number: usize) {
    let Some((item, node, tries)) = world.crowd.audits.pop_front() else { return };
    world.crowd.sessions[number].next = Some((item, Want::Value));
    world.crowd.sessions[number].home = u16::try_from(tries).unwrap_or(u16::MAX);
    begin(world, number, Wish::Get { item, r: 0 }, node);
}

/// The end of a session's next value: most have none.
fn draw_expiry(world: &mut World) -> Expiry {
    let load = &world.options.load;
    if load.expiring == 0 || !world.ends.chance(load.expiring) {
        return Expiry::NEVER;
    }
    let end = world.wall() + world.ends.between(1, load.ttl_ms_max);
    Expiry::from_millis(end).expect("a moment of this century")
}

/// A range of a key that somebody writes.
fn wish_range(world: &mut World) -> Wish {
    let item = choose_item(world, Trade::Ranger);
    let (reverse, limit) = (world.crowd.draw.chance(300_000), world.crowd.draw.pick(&[1, 3, 100]));
    let first = address(&world.oracle.items[item].address, Bytes::new());
    wish_page(world, first, Bytes::new(), reverse, limit)
}

/// A page of the items of one key, up to a sort key when there is one.
pub(crate) fn wish_page(world: &World, first: Address, until: Bytes, reverse: bool, limit: u16) -> Wish {
    let shares = |other: &Address| {
        let within = other.sort() >= first.sort() && (until.is_empty() || *other.sort() < until);
        within && other.table() == first.table() && other.key() == first.key()
    };
    let expected = expected(world, |item| shares(&item.address));
    Wish::Range { first, until, reverse, limit, expected }
}

/// A page of the item keys of a partition.
pub(crate) fn wish_scan(world: &World, partition: PartitionId, after: Bytes) -> Wish {
    let expected = expected(world, |item| item.partition == partition && *item.key.as_bytes() > after);
    Wish::Scan { partition, after, expected }
}

/// What is known now of the items that a page is about.
fn expected(world: &World, is_about: impl Fn(&Item) -> bool) -> Vec<Expected> {
    let items = world.oracle.items.iter().enumerate().filter(|(_, known)| is_about(known));
    items.map(|(item, known)| Expected { item, floor: known.floor.clone(), gone: known.gone.clone() }).collect()
}

/// Where a client's request for a node arrives: at either process, when there are two.
fn door(world: &mut World, node: u16) -> u16 {
    match world.twin_of {
        Some(of) if of == node && world.crowd.draw.chance(400_000) => world.twin_place(),
        _ => node,
    }
}

/// Another item of the same key.
pub(crate) fn address(of: &Address, sort: Bytes) -> Address {
    Address::new(of.table().as_bytes().clone(), of.key().clone(), sort).expect("a short sort key")
}
