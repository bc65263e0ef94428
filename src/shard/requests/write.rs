//! Coordinating writes: read, mint, merge, store, replicate, count copies.

use quorate_protocol::coordinator::WriteQuorum;
use quorate_protocol::replica::{Partition, PartitionClock};
use quorate_protocol::types::{Expiry, WallTime};
use quorate_protocol::version::{CausalContext, Dot, Siblings, Version, checksum};
use quorate_protocol::wire::{Failure, FailureCode, PutRequest};

use super::lww::{arrival_time, next_timestamp};
use super::operation::{ClientRequest, Operation};
use super::replicate::Replicator;
use super::validate::{validate_context, validate_item_limits};
use crate::env::{InjectedBug, Ticket};
use crate::local::{ShardContext, StoredItem, has_lost_a_write};

/// Everything about a put that can be judged without the item.
pub(super) fn validate_put(cx: &ShardContext<'_>, request: &PutRequest) -> Result<CausalContext, Failure> {
    let (value_bytes, limit) = (request.value.len(), cx.env.config.value_bytes_max);
    if value_bytes > limit {
        let message =
            format!("the value has {value_bytes} bytes; the limit here is {limit} (value_bytes_max); split it");
        return Err(Failure::new(FailureCode::TooLarge, message));
    }
    let tombstone = request.mode.is_delete();
    if request.checksum != checksum(&request.address, request.write_id, tombstone, &request.value) {
        let message = "the checksum does not match address, write id and value: the request was damaged on its way; \
                    send it again";
        return Err(Failure::new(FailureCode::BadInput, message));
    }
    if let Err(error) = request.expires_at.validate(cx.now.wall_time) {
        return Err(Failure::new(FailureCode::BadInput, error.to_string()));
    }
    if request.token.is_empty() {
        return Ok(CausalContext::default());
    }
    CausalContext::from_token(&request.token, &request.address, &cx.env.view.token_keys)
        .map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))
}

/// What is known here of the item that an operation writes: this node's copy, with what was read elsewhere for it.
pub(super) fn merge_remote_item(
    cx: &mut ShardContext<'_>,
    operation: &Operation,
    existing: Option<&StoredItem>,
) -> Siblings {
    let mut item = existing.map(|stored| stored.item.clone()).unwrap_or_default();
    let ClientRequest::Put(put) = &operation.request else { return item };
    let Some(remote_item) = &put.remote_item else { return item };
    let clock = cx.state_for(operation.partition, &operation.key).map(|state| state.clock_of(&operation.key));
    let clock = clock.filter(|clock| !has_lost_a_write(clock, &item, remote_item));
    let is_obsolete = |dot: Dot| clock.is_some_and(|clock| clock.covers_up_to(dot)) && !item.knows(dot);
    let mut remote_item = remote_item.clone();
    remote_item.retire_reaped(is_obsolete);
    let initial_policy = cx.env.initial_policy(operation.address.table());
    item.join(&remote_item, initial_policy);
    cx.retire_duplicate_dots(
        (operation.partition, &operation.key),
        initial_policy,
        &mut item,
        &CausalContext::default(),
    );
    item
}

/// Mints the dot, stores the item in this turn and sends it to the other owners.
pub(super) fn apply_write(
    replicator: &mut Replicator,
    cx: &mut ShardContext<'_>,
    id: u64,
    existing: Option<&StoredItem>,
    mut item: Siblings,
) -> Result<(), Failure> {
    let operation = replicator.operation(id).expect("the caller has just seen the operation");
    let ClientRequest::Put(put) = &mut operation.request else { unreachable!("only a put is coordinated") };
    let table = operation.address.table();
    let (initial_policy, policy) = (cx.env.initial_policy(table), cx.env.view.policy(table));
    let may_have_lww_versions = cx.env.view.may_have_lww_versions(table);
    let clock = cx.state_for(operation.partition, &operation.key).map(Partition::clock);
    let is_obsolete = |dot: Dot, item: &Siblings| {
        clock.is_some_and(|partition_clock| partition_clock.covers_up_to(dot)) && !item.knows(dot)
    };
    let mut context = put.context.clone();
    // A last write that is reaped everywhere is known, though nobody has it.
    if !context.own.is_some_and(|own_dot| is_obsolete(own_dot, &item)) {
        validate_context(&item, &context, policy)?;
        // A last write goes above it by its stamp, and need not say that it replaces it.
        context.own = context.own.filter(|own_dot| item.knows(*own_dot));
    }
    let arrival = arrival_time(cx.now, operation.arrived_at, cx.env.config.stamp_lag_max());
    let hlc = next_timestamp(arrival, item.hlc().max(context.hlc), policy, may_have_lww_versions)?;
    let (partition, key, request) = (operation.partition, operation.key.clone(), &put.request);
    validate_item_limits(&item, &context, request, policy)?;
    let old_bytes = existing.map_or(0, StoredItem::stored_bytes);
    // What was read elsewhere is kept with it, and the vector grows by the client's at most.
    let new_bytes = item.record_bytes() + request.value.len() + request.token.len() + HINT_GROWTH_BYTES;
    let space_check = cx.check_hint_capacity(&key, old_bytes, new_bytes);
    space_check.inspect_err(|_| cx.env.counters.hints_rejected += 1)?;
    let dot = cx.mint(partition, &item);
    let expires_at = match (request.mode.is_delete(), request.expires_at) {
        (true, _) | (false, Expiry::EXPLICIT_NEVER) => Expiry::NEVER,
        (false, Expiry::NEVER) => cx.env.view.default_expiry(table, arrival.wall_time),
        (false, explicit) => explicit,
    };
    cx.env.counters.expiring_writes += u64::from(expires_at != Expiry::NEVER);
    let version = Version {
        dot,
        hlc,
        write_id: request.write_id,
        tombstone: request.mode.is_delete(),
        expires_at,
        context_hash: put.client_context.fingerprint(),
        policy_flipped: policy != initial_policy,
        checksum: request.checksum,
        value: request.value.clone(),
    };
    cx.retire_duplicate_dots((partition, &key), initial_policy, &mut item, &context);
    match cx.env.has_bug(InjectedBug::KeepTwins) {
        #[cfg(any(test, feature = "fault-injection"))]
        true => item.put_keeping_duplicates(&context, version, initial_policy),
        _ => item.put(&context, version, initial_policy),
    }
    let token = context.after_write(dot, &item).to_token(&operation.address, &cx.env.view.token_keys);
    put.minted = Some((dot, token, live_version_count(&item, cx.now.wall_time)));
    let quorums = cx.env.quorums(&operation.owners, put.w, InjectedBug::CountOldCrewOnly);
    operation.write = Some(WriteQuorum::joint(quorums, operation.strictness));
    let record = replicator.replicate(cx, id, &item, &[]);
    cx.local.batch.coordinated.push(cx.local.batch.mutations.len());
    cx.store(partition, &key, existing, StoredItem::new(item, record));
    cx.poll_stored(&key, Ticket::Operation(id));
    Ok(())
}

/// Whether everything that a client has seen is known here: in the item, or as reaped or stripped by the clock.
pub(super) fn covers_context(clock: Option<&PartitionClock>, item: &Siblings, context: &CausalContext) -> bool {
    if item.knows_all(context) {
        return true;
    }
    let Some(clock) = clock else { return false };
    let vector = item.context();
    let covers_own_dot = context.own.is_none_or(|dot| item.knows(dot) || clock.covers_up_to(dot));
    covers_own_dot && context.vector.iter().all(|dot| vector.covers(dot) || clock.covers_up_to(dot))
}

/// What a new version adds to a hint's record beside its value, generously.
const HINT_GROWTH_BYTES: usize = 256;

pub(super) fn live_version_count(item: &Siblings, now: WallTime) -> u16 {
    let live = item.versions().iter().filter(|version| version.is_live(now)).count();
    u16::try_from(live).unwrap_or(u16::MAX)
}
