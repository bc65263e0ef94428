//! Checker 4: deletes stay deleted, and what may be forgotten is forgotten no earlier (rules 8 and 13).
//!
//! An item that an owner removes was deleted in every version that it held there, or is one that is gone already; at
//! the first removal every other owner knows all that the removed copy knew, and no hint for the item has been lying
//! about. From then on no owner stores a value of it again, and no strict read that begins shows one. The first owner
//! that strips an entry of a past does so when every other owner knows that entry.
//!
//! *Caveats.* What a damaged node knows, holds or takes in proves nothing: it may have lost its clock.

use bytes::Bytes;
use quorate_protocol::merkle::item_hash;
use quorate_protocol::replica::{ItemKey, KeyKind, Mutation, open_copy};
use quorate_protocol::ring::Holding;
use quorate_protocol::types::PartitionId;
use quorate_protocol::version::{Dot, Siblings, VersionVector};
use quorate_protocol::wire::{ConfirmRequest, Frame, Kind, Reapable};

use super::oracle::Kept;
use super::violation::{Checker, Finding};
use crate::cluster::World;
use crate::node::{Node, shard_of};

/// A round of reaping may go by what a member said so long ago.
const HINT_AGE_NS: u64 = 6_000_000_000;

/// A node changed a record of an item, or of a hint for one.
pub(crate) fn committed(
    world: &mut World,
    number: u16,
    mutation: &Mutation,
    before: Option<Bytes>,
) -> Result<(), Finding> {
    let hint = ItemKey::from_hint_bytes(mutation.key.clone()).and_then(|key| key.hint_parts());
    let key = hint.map_or(mutation.key.clone(), |(_, _, item)| item.as_bytes().clone());
    let hint = mutation.key.first() == Some(&(KeyKind::Hint as u8));
    if hint {
        let at = (number, mutation.key.clone());
        match &mutation.value {
            Some(_) => drop(world.hints.insert(at, world.now)),
            None => drop(world.hints.remove(&at)),
        }
    }
    world.oracle.walls = world.walls();
    let stored = mutation.value.as_ref();
    let at = world.oracle.place_of(&key).filter(|_| !hint);
    // A damaged record that is replaced by what others have proves nothing.
    let before = before.zip(at).and_then(|(record, at)| open_copy(&world.oracle.items[at].address, &record).ok());
    // First, for it says which entries of a past are missing with good reason.
    if let (Some(at), Some(before), Some(after)) = (at, &before, stored.and_then(|it| Siblings::decode(it).ok())) {
        stripped(world, number, at, before, &after)?;
    }
    if let Some(record) = stored {
        // So is the copy of who does not own the item any more.
        let has_left = |node: &Node| {
            let item = world.oracle.place_of(&key).map(|at| &world.oracle.items[at]);
            world.options.moves() && item.is_some_and(|item| !node.is_settled(item.partition))
        };
        let node = world.nodes.get(usize::from(number));
        let old_disk = node.is_some_and(|node| node.damaged || has_left(node));
        // Who lost its disk does not know what it owns before somebody tells it, and stands in like anybody else.
        let shard = node.and_then(|node| shard_of(node, mutation.partition));
        let is_told = shard.is_none_or(|shard| shard.holding(mutation.partition).is_known());
        let kept = if hint { Kept::Hint { is_told } } else { Kept::Copy };
        world.oracle.committed((number, kept, old_disk), mutation.partition, &key, record)?;
        if let (Some(at), Some(before), Ok(after)) = (at, &before, Siblings::decode(record)) {
            world.oracle.took_twins_along(at, before, &after)?;
            let known = |dot| before.versions().iter().any(|version| version.dot == dot);
            let swept = after.versions().iter().filter(|version| version.ends().is_some() && !known(version.dot));
            world.tally.swept += swept.count() as u64;
            if after.is_dead() {
                let deletes = after.versions().iter().map(|version| version.dot).collect();
                world.oracle.items[at].graves.entry(deletes).or_default().join(after.vector());
            }
        }
    }
    match (at, before, stored) {
        (Some(at), Some(before), None) => reaped(world, number, at, &before),
        (Some(at), _, Some(record)) => stays_gone(world, number, at, record),
        _ => Ok(()),
    }
}

fn reaped(world: &mut World, number: u16, at: usize, before: &Siblings) -> Result<(), Finding> {
    let item = &world.oracle.items[at];
    let node = format!("n{}", number + 1);
    let address = &item.address;
    // Who has not owned the item for a while may keep a value whose entry the owners have stripped since.
    if let Some(live) = before.versions().iter().find(|held| !held.tombstone && !item.is_over(held.dot)) {
        let text = format!("{node} removed {address:?} with {}, a value that nobody has deleted", live.dot);
        return Err(Finding::new(Checker::Deletes, text));
    }
    let past = before.context();
    if !item.gone.descends(&past) {
        let unknown = ignorant(world, number, (at, before), &past.iter().collect::<Vec<_>>());
        let dots: Vec<Dot> = before.versions().iter().map(|version| version.dot).collect();
        // It was reaped before, and this copy has met a late write since, behind a gap: that is buried, and not gone.
        let remover = world.nodes.get(usize::from(number));
        let clock = remover.and_then(|node| shard_of(node, item.partition)?.clock(item.partition));
        let is_left_over = !dots.is_empty()
            && dots.iter().all(|dot| item.gone.covers(*dot))
            && clock.is_none_or(|clock| !clock.covers_past(&past));
        if unknown.is_some() && is_left_over {
            world.oracle.items[at].graves.entry(dots).or_default().join(before.vector());
            return Ok(());
        }
        if let Some((other, why)) = unknown {
            let text = format!("{node} reaped {address:?} with the past {past:?} too early: n{} {why}", other + 1);
            return Err(Finding::new(Checker::Deletes, text));
        }
        let old = world.hints.iter().filter(|((_, hint), since)| {
            let of = ItemKey::from_hint_bytes(hint.clone()).and_then(|key| key.hint_parts());
            of.is_some_and(|(_, _, key)| key == item.key) && **since + HINT_AGE_NS < world.now
        });
        // A hint that knows all that is forgotten has nothing that the delete replaced, and so brings nothing back. It
        // may have come after its keeper was asked, and the removal may be late by any pause (seed 9650008497).
        let is_later = |record: &Bytes| Siblings::decode(record).is_ok_and(|hint| hint.context().descends(&past));
        // With its disk a node loses its hints too; and nobody asks, or ever takes one from, who was given up.
        let old = old.filter(|((keeper, _), _)| world.given_up != Some(*keeper)).find(|((keeper, hint), _)| {
            let disk = world.nodes.get(usize::from(*keeper)).map(|node| &node.disk);
            disk.is_some_and(|disk| disk.stored_hints().any(|(key, record)| key == hint && !is_later(record)))
        });
        if let Some(((keeper, _), since)) = old {
            let text = format!(
                "{node} reaped {address:?} while n{} has kept a hint for it since {} ms",
                keeper + 1,
                since / 1_000_000
            );
            return Err(Finding::new(Checker::Deletes, text));
        }
        world.tally.reaped += 1;
    }
    world.oracle.items[at].gone.join(&past);
    Ok(())
}

fn stripped(world: &mut World, number: u16, at: usize, before: &Siblings, after: &Siblings) -> Result<(), Finding> {
    let (was, is) = (before.context(), after.context());
    let mut entries = VersionVector::new();
    was.iter().filter(|dot| !is.covers(*dot)).for_each(|dot| entries.add(dot));
    let item = &mut world.oracle.items[at];
    item.shortened |= !after.vector().descends(before.vector());
    let item = &world.oracle.items[at];
    if entries.is_empty() {
        return Ok(());
    }
    if let Some(held) = before.versions().iter().find(|held| !after.knows(held.dot)) {
        let text = format!("n{} lost {} of {:?} with its past", number + 1, held.dot, item.address);
        return Err(Finding::new(Checker::AckedWrites, text));
    }
    // An entry may go up past a sibling of its actor that still stands: that one stays, and is not over yet.
    let ended: Vec<Dot> =
        item.spared.iter().filter(|dot| entries.covers(**dot) && !is.covers(**dot)).copied().collect();
    if ended.is_empty() && item.stripped.descends(&entries) {
        return Ok(());
    }
    let proven: Vec<Dot> = entries.iter().chain(ended.iter().copied()).collect();
    if let Some((other, why)) = ignorant(world, number, (at, before), &proven) {
        let text =
            format!("n{} stripped {entries:?} from {:?} without proof: n{} {why}", number + 1, item.address, other + 1);
        return Err(Finding::new(Checker::Deletes, text));
    }
    world.tally.stripped += 1;
    let item = &mut world.oracle.items[at];
    item.spared.retain(|dot| !ended.contains(dot));
    let kept = after.versions().iter().map(|held| held.dot);
    item.spared.extend(kept.filter(|dot| entries.covers(*dot) && !item.stripped.covers(*dot)));
    item.stripped.join(&entries);
    Ok(())
}

/// A node asks a peer something: perhaps what may be forgotten.
pub(crate) fn asked(world: &mut World, number: u16, frame: &Frame) {
    if frame.kind() != Some(Kind::Confirm) {
        return;
    }
    for Reapable { key, hash, .. } in
        ConfirmRequest::decode(frame.body.clone()).expect("a node's question decodes").items
    {
        let Some(at) = world.oracle.place_of(&key) else { continue };
        let owners = world.owners_by(number, &world.oracle.items[at]);
        world.oracle.items[at].rounds.insert(number, (hash, owners));
    }
}

/// A node drops its copies of a partition, perhaps between its answer to a round and that round's end (seed
/// 9780014530). What it knew is not at hand any more, and need not be: it has no copy left that anything forgotten
/// stood against, and owns the partition again only as a newcomer, with the clock of a settled owner (H5).
pub(crate) fn given_back(world: &mut World, number: u16, partition: PartitionId) {
    let items = world.oracle.items.iter_mut().filter(|item| item.partition == partition);
    for (_, owners) in items.flat_map(|item| item.rounds.values_mut()) {
        owners.retain(|owner| *owner != number);
    }
}

/// Another owner, undamaged, that does not know all that is forgotten of a copy.
///
/// A round asks the owners of one name (H12), and its end waits for the disk: meanwhile another one may have become an
/// owner (seed 569593763303445). To that one it is as if the item had ended a moment before it came: it is not ready
/// before it has the clock of a settled owner, which covers what is forgotten (H5), and has dropped what that refuses
/// (H8). `stays_gone` and every read hold it to that. So it is enough that all know who owned the item when this very
/// record was asked about, whether they were asked or not.
fn ignorant(world: &World, number: u16, (at, copy): (usize, &Siblings), past: &[Dot]) -> Option<(u16, String)> {
    let item = &world.oracle.items[at];
    let lacks = |owner: u16| {
        let node = &world.nodes[usize::from(owner)];
        let held = item.past_of(node.disk.held(item.partition, item.key.as_bytes()))?;
        // The clock of one whose process has ended since it was asked is not at hand.
        let clock = shard_of(node, item.partition).and_then(|shard| shard.clock(item.partition));
        let refuses = |dot: Dot| item.is_buried(dot) && clock.is_none_or(|clock| clock.covers(dot));
        let missing = past.iter().find(|dot| !held.covers(**dot) && !item.is_over(**dot) && !refuses(**dot))?;
        (!node.damaged).then(|| (owner, format!("does not know {missing}; it has {held:?}")))
    };
    let among = |owners: &[u16]| owners.iter().copied().filter(|owner| *owner != number).find_map(lacks);
    let is_proof = |(hash, owners): &(u64, Vec<u16>)| {
        owners.contains(&number)
            && *hash == item_hash(item.key.as_bytes(), &copy.to_record())
            && among(owners).is_none()
    };
    among(&world.owners_by(number, item)).filter(|_| !item.rounds.values().any(is_proof))
}

/// A node writes down who owns a partition. If it is one of the settled owners from now on, it has dropped what was
/// reaped since it began to copy (H8): its answers count, and no other clock judges what it shows.
pub(crate) fn check_heir(world: &mut World, number: u16, Mutation { partition, key, value }: &Mutation) {
    let node = &world.nodes[usize::from(number)];
    let record = value.as_ref().filter(|_| key.first() == Some(&(KeyKind::Holding as u8)));
    let holding = record.and_then(|record| Holding::from_record(record).ok());
    let settles = holding.is_some_and(|holding| holding.settled().owners().contains(&node.view.me));
    if !settles || node.damaged || node.is_settled(*partition) {
        return;
    }
    let kept = world.oracle.items.iter().filter(|item| item.partition == *partition).find_map(|item| {
        let held = Siblings::decode(node.disk.held(*partition, item.key.as_bytes())?).ok()?;
        let back = held.versions().iter().find(|held| !held.tombstone && item.gone.covers(held.dot))?;
        Some(format!(
            "n{} takes {partition} over with {} of {:?}, which was deleted and reaped",
            number + 1,
            back.dot,
            item.address
        ))
    });
    if let Some(text) = kept {
        world.find(Checker::Deletes, text);
    }
}

/// No owner stores a value again that is gone.
fn stays_gone(world: &World, number: u16, at: usize, record: &Bytes) -> Result<(), Finding> {
    let Ok(state) = Siblings::decode(record) else { return Ok(()) };
    let item = &world.oracle.items[at];
    let back = state.versions().iter().find(|held| !held.tombstone && item.gone.covers(held.dot));
    // Who is to own it, or owned it, may have missed that it was reaped, and learns of it before it counts.
    let counts = |node: &Node| !node.damaged && (!world.options.moves() || node.is_settled(item.partition));
    match back.filter(|_| world.nodes.get(usize::from(number)).is_some_and(counts)) {
        None => Ok(()),
        Some(back) => {
            let text = format!(
                "n{} stored {} (write {}) of {:?} again, which was deleted and reaped",
                number + 1,
                back.dot,
                back.write_id,
                item.address
            );
            Err(Finding::new(Checker::Deletes, text))
        }
    }
}
