//! The local part of a put: creating the new version and applying it to the coordinator's copy of the item.
//!
//! `RequestCoordinator` calls these functions in order:
//!
//! 1. [`validate_put`] checks the request before anything is read.
//! 2. [`merge_remote_item`] combines the local copy with anything that was read from peers.
//! 3. [`covers_context`] determines whether the coordinator is missing versions that the client has seen.
//! 4. [`apply_write`] mints the dot, stores the updated item and starts replication.
//!
//! Steps 2 to 4 run while the shard handles a single input, so no other write to the item can come between them.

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

/// Runs the checks on a put that do not need the stored item, and returns the client's decoded context.
///
/// The checks cover the value's size, the checksum, the expiry time and the context token. An empty token stands for
/// the empty context.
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

/// Returns the merge of the local copy (`existing`) and the copies that the put has read from peers, if any.
///
/// A peer's copy may be stale. Versions that this node knows to be deleted and reaped are removed from it first, to
/// uphold I8 (deletes are permanent).
pub(super) fn merge_remote_item(
    cx: &mut ShardContext<'_>,
    operation: &Operation,
    existing: Option<&StoredItem>,
) -> Siblings {
    let mut item = existing.map(|stored| stored.item.clone()).unwrap_or_default();
    let ClientRequest::Put(put) = &operation.request else { return item };
    let Some(remote_item) = &put.remote_item else { return item };
    let clock = cx.state_for(operation.partition, &operation.key).map(|state| state.clock_of(&operation.key));
    // If the local disk has lost a write, a dot that is in the clock but not in the item was not necessarily reaped.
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

/// Applies a new write to `item`, stores the result in the current turn and sends it to the other owners.
///
/// `existing` is the local copy and `item` is the result of [`merge_remote_item`]. Every check runs before the dot is
/// minted, so an error means that nothing was written.
///
/// # Panics
///
/// Panics if `id` is not a put in flight.
pub(super) fn apply_write(
    replicator: &mut Replicator,
    cx: &mut ShardContext<'_>,
    id: u64,
    existing: Option<&StoredItem>,
    mut item: Siblings,
) -> Result<(), Failure> {
    let operation = replicator.operation(id).expect("the caller checked that the operation is in flight");
    let ClientRequest::Put(put) = &mut operation.request else { unreachable!("only puts apply a write") };
    let table = operation.address.table();
    let (initial_policy, policy) = (cx.env.initial_policy(table), cx.env.view.policy(table));
    let may_have_lww_versions = cx.env.view.may_have_lww_versions(table);
    let clock = cx.state_for(operation.partition, &operation.key).map(Partition::clock);
    let is_obsolete = |dot: Dot, item: &Siblings| {
        clock.is_some_and(|partition_clock| partition_clock.covers_up_to(dot)) && !item.knows(dot)
    };
    let mut context = put.context.clone();
    // `context.own` is the client's previous write. If that write has been reaped, no replica has it any longer, but
    // the partition clock accounts for it and there is nothing to validate.
    if !context.own.is_some_and(|own_dot| is_obsolete(own_dot, &item)) {
        validate_context(&item, &context, policy)?;
        // Only a last-writer-wins put gets here with an unknown dot. It wins by its timestamp, so it does not need to
        // name the write that it replaces.
        context.own = context.own.filter(|own_dot| item.knows(*own_dot));
    }
    let arrival = arrival_time(cx.now, operation.arrived_at, cx.env.config.stamp_lag_max());
    let hlc = next_timestamp(arrival, item.hlc().max(context.hlc), policy, may_have_lww_versions)?;
    let (partition, key, request) = (operation.partition, operation.key.clone(), &put.request);
    validate_item_limits(&item, &context, request, policy)?;
    let old_bytes = existing.map_or(0, StoredItem::stored_bytes);
    // Estimate the new record's size in case it is a hint. `item` already includes the data read from peers, and the
    // version vector grows by at most the size of the client's token.
    let new_bytes = item.record_bytes() + request.value.len() + request.token.len() + HINT_GROWTH_BYTES;
    let space_check = cx.check_hint_capacity(&key, old_bytes, new_bytes);
    space_check.inspect_err(|_| cx.env.counters.hints_rejected += 1)?;
    let dot = cx.mint(partition, &item);
    // In a request, `NEVER` means "not specified" and selects the table's default TTL. `EXPLICIT_NEVER` overrides it.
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
    // Two coordinators may have given an earlier write a dot each. Replacing one of those dots must replace both.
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
    // `replicate` encodes the record, which is reused for the local copy. Its messages leave only after the commit.
    let record = replicator.replicate(cx, id, &item, &[]);
    // Ask the storage to cache this item, because later requests for it are likely to be coordinated here too.
    cx.local.batch.coordinated.push(cx.local.batch.mutations.len());
    cx.store(partition, &key, existing, StoredItem::new(item, record));
    // The item was written in this turn, so it cannot be committed yet. The ticket comes back after the commit (and the
    // fsync, if required) and triggers `Replicator::on_local_write_stored`.
    cx.poll_stored(&key, Ticket::Operation(id));
    Ok(())
}

/// Returns whether this node knows every dot in `context`.
///
/// A dot is known if `item` holds it or has replaced it. It is also known if the partition clock covers it, which
/// accounts for versions that were reaped and for version vector entries that were pruned. `clock` is `None` if the
/// local copy is a hint.
pub(super) fn covers_context(clock: Option<&PartitionClock>, item: &Siblings, context: &CausalContext) -> bool {
    if item.knows_all(context) {
        return true;
    }
    let Some(clock) = clock else { return false };
    let vector = item.context();
    let covers_own_dot = context.own.is_none_or(|dot| item.knows(dot) || clock.covers_up_to(dot));
    covers_own_dot && context.vector.iter().all(|dot| vector.covers(dot) || clock.covers_up_to(dot))
}

/// A generous estimate of the bytes that a new version adds to a hint's record, excluding the value.
const HINT_GROWTH_BYTES: usize = 256;

/// Returns the number of versions that are neither tombstones nor expired, saturating at `u16::MAX`.
pub(super) fn live_version_count(item: &Siblings, now: WallTime) -> u16 {
    let live = item.versions().iter().filter(|version| version.is_live(now)).count();
    u16::try_from(live).unwrap_or(u16::MAX)
}
