//! Coordinating writes: read, mint, merge, store, replicate, count copies.

use quorate_protocol::coordinator::Put;
use quorate_protocol::replica::{Partition, PartitionClock};
use quorate_protocol::types::{Expiry, WallTime};
use quorate_protocol::version::{Context, Dot, Siblings, Version, checksum};
use quorate_protocol::wire::{Failure, FailureCode, PutRequest};

use super::lww::{clocks_of, stamp};
use super::operation::{Operation, Request};
use super::replicate::Ledger;
use super::validate::{check_growth, refuse_unfounded};
use crate::env::{Broken, Ticket};
use crate::local::{Copies, Held, has_lost_a_write};

/// Everything about a put that can be judged without the item.
pub(super) fn check_put(copies: &Copies<'_>, request: &PutRequest) -> Result<Context, Failure> {
    let (found, limit) = (request.value.len(), copies.ground.config.value_bytes_max);
    if found > limit {
        let text = format!("the value has {found} bytes; the limit here is {limit} (value_bytes_max); split it");
        return Err(Failure::new(FailureCode::TooLarge, text));
    }
    let tombstone = request.want.is_delete();
    if request.checksum != checksum(&request.address, request.write_id, tombstone, &request.value) {
        let text = "the checksum does not match address, write id and value: the request was damaged on its way; \
                    send it again";
        return Err(Failure::new(FailureCode::BadInput, text));
    }
    if let Err(error) = request.expires_at.check(copies.now.wall) {
        return Err(Failure::new(FailureCode::BadInput, error.to_string()));
    }
    if request.token.is_empty() {
        return Ok(Context::default());
    }
    Context::from_token(&request.token, &request.address, &copies.ground.view.token_keys)
        .map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))
}

/// What is known here of the item that an operation writes: this node's copy, with what was read elsewhere for it.
pub(super) fn with_gathered(copies: &mut Copies<'_>, operation: &Operation, before: Option<&Held>) -> Siblings {
    let mut item = before.map(|held| held.item.clone()).unwrap_or_default();
    let Request::Put(work) = &operation.request else { return item };
    let Some(gathered) = &work.gathered else { return item };
    let clock = copies.state_for(operation.partition, &operation.key).map(|state| state.clock_of(&operation.key));
    let clock = clock.filter(|clock| !has_lost_a_write(clock, &item, gathered));
    let obsolete = |dot: Dot| clock.is_some_and(|clock| clock.covers_up_to(dot)) && !item.knows(dot);
    let mut gathered = gathered.clone();
    gathered.retire_reaped(obsolete);
    let first = copies.ground.first_policy(operation.address.table());
    item.join(&gathered, first);
    copies.retire_twins((operation.partition, &operation.key), first, &mut item, &Context::default());
    item
}

/// Mints the dot, stores the item in this turn and sends it to the other owners.
pub(super) fn write(
    ledger: &mut Ledger,
    copies: &mut Copies<'_>,
    id: u64,
    before: Option<&Held>,
    mut item: Siblings,
) -> Result<(), Failure> {
    let operation = ledger.operation(id).expect("the caller has just seen the operation");
    let Request::Put(work) = &mut operation.request else { unreachable!("only a put is coordinated") };
    let table = operation.address.table();
    let (first, policy) = (copies.ground.first_policy(table), copies.ground.view.policy(table));
    let carries = copies.ground.view.may_have_last_writes(table);
    let clock = copies.state_for(operation.partition, &operation.key).map(Partition::clock);
    let obsolete = |dot: Dot, item: &Siblings| clock.is_some_and(|c| c.covers_up_to(dot)) && !item.knows(dot);
    let mut context = work.context.clone();
    // A last write that is reaped everywhere is known, though nobody has it.
    if !context.own.is_some_and(|own| obsolete(own, &item)) {
        refuse_unfounded(&item, &context, policy)?;
        // A last write goes above it by its stamp, and need not say that it replaces it.
        context.own = context.own.filter(|own| item.knows(*own));
    }
    let clocks = clocks_of(copies.now, operation.began, copies.ground.config.waited_max());
    let hlc = stamp(clocks, item.hlc().max(context.hlc), policy, carries)?;
    let (partition, key, request) = (operation.partition, operation.key.clone(), &work.request);
    check_growth(&item, &context, request, policy)?;
    let replaced = before.map_or(0, Held::stored_bytes);
    // What was read elsewhere is kept with it, and the vector grows by the client's at most.
    let grown = item.record_bytes() + request.value.len() + request.token.len() + HINT_GROWTH_BYTES;
    let room = copies.check_hint_room(&key, replaced, grown);
    room.inspect_err(|_| copies.ground.counters.hints_refused += 1)?;
    let dot = copies.mint(partition, &item);
    let expires_at = match (request.want.is_delete(), request.expires_at) {
        (true, _) | (false, Expiry::NEVER_AT_ALL) => Expiry::NEVER,
        (false, Expiry::NEVER) => copies.ground.view.expiry_of(table, clocks.wall),
        (false, named) => named,
    };
    copies.ground.counters.expiring_writes += u64::from(expires_at != Expiry::NEVER);
    let version = Version {
        dot,
        hlc,
        write_id: request.write_id,
        tombstone: request.want.is_delete(),
        expires_at,
        seen: work.sent.fingerprint(),
        turned: policy != first,
        checksum: request.checksum,
        value: request.value.clone(),
    };
    copies.retire_twins((partition, &key), first, &mut item, &context);
    match copies.ground.breaks(Broken::KeepTwins) {
        #[cfg(any(test, feature = "fault-injection"))]
        true => item.put_beside_twins(&context, version, first),
        _ => item.put(&context, version, first),
    }
    let token = context.after_write(dot, &item).to_token(&operation.address, &copies.ground.view.token_keys);
    work.minted = Some((dot, token, shown_count(&item, copies.now.wall)));
    let quorums = copies.ground.quorums(&operation.owners, work.w, Broken::CountOldCrewOnly);
    operation.writing = Some(Put::joint(quorums, operation.strictness));
    let record = ledger.replicate(copies, id, &item, &[]);
    copies.held.batch.coordinated.push(copies.held.batch.mutations.len());
    copies.store(partition, &key, before, Held::new(item, record));
    copies.is_stored(&key, Ticket::Operation(id));
    Ok(())
}

/// Whether everything that a client has seen is known here: in the item, or as reaped or stripped by the clock.
pub(super) fn knows_all(clock: Option<&PartitionClock>, item: &Siblings, seen: &Context) -> bool {
    if item.knows_all(seen) {
        return true;
    }
    let Some(clock) = clock else { return false };
    let past = item.context();
    let own = seen.own.is_none_or(|dot| item.knows(dot) || clock.covers_up_to(dot));
    own && seen.vector.iter().all(|dot| past.covers(dot) || clock.covers_up_to(dot))
}

/// What a new version adds to a hint's record beside its value, generously.
const HINT_GROWTH_BYTES: usize = 256;

pub(super) fn shown_count(item: &Siblings, now: WallTime) -> u16 {
    let live = item.versions().iter().filter(|version| version.is_live(now)).count();
    u16::try_from(live).unwrap_or(u16::MAX)
}
