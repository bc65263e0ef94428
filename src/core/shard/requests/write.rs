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

use bytes::Bytes;
use quorate_protocol::formats::GatedFix;
use quorate_protocol::types::limits::{HLC_AHEAD_MAX, RECEIPTS_MAX};
use quorate_protocol::types::{Address, Expiry, Hlc, TableClass, WallTime};
use quorate_protocol::version::{
    CausalContext, ConflictFlags, Dot, Lifetime, OriginKind, Receipt, RequestFingerprint, Siblings, VectorEntry,
    Version, VersionVector, WriteOrigin, checksum,
};
use quorate_protocol::wire::{Failure, FailureCode, PutRequest, WriteMode};

use super::idempotency::is_new_write;
use super::operation::{CoordinatorRole, Operation, PutStage, PutState};
use super::replicate::Replicator;
use super::touch::{apply_touch, validate_touch};
use super::validate::{validate_context, validate_item_limits, validate_vector_size};
use super::write_order::{WriteOrder, closes_receipt};
use crate::env::{InjectedBug, Now, Ticket};
use crate::local::{ShardContext, StoreCause, StoredItem};

/// Runs the checks on a put that do not need the stored item, and returns the client's decoded context.
///
/// The checks cover the value's size, the checksum, the expiry time and the context token. An empty token stands for
/// the empty context.
pub(super) fn validate_put(cx: &ShardContext<'_>, request: &PutRequest) -> Result<CausalContext, Failure> {
    validate_value_size(cx, &request.address, &request.value)?;
    if request.checksum != checksum(&request.address, request.write_id, request.mode.is_delete(), &request.value) {
        return Err(checksum_mismatch());
    }
    validate_times(cx, request.expires_at, request.preserved_time)?;
    if request.mode == WriteMode::Touch {
        validate_touch(request)?;
    }
    if request.token.is_empty() {
        return Ok(CausalContext::default());
    }
    CausalContext::from_token(&request.token, &request.address, &cx.env().view.token_keys)
        .map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))
}

/// Returns the origin of a request's version, without the times that depend on its reads.
pub(super) fn origin_of(cx: &ShardContext<'_>, request: &PutRequest, context: &CausalContext) -> WriteOrigin {
    let kind = match (request.mode, request.changes_hash) {
        _ if !cx.env().view.formats.enables(GatedFix::UpdateFingerprint) => OriginKind::Unknown,
        (WriteMode::Patch, Some(changes_hash)) => OriginKind::Update { changes_hash },
        (WriteMode::Patch, None) => OriginKind::Unknown,
        _ => OriginKind::Put,
    };
    WriteOrigin { context_hash: context.fingerprint(), kind, ..WriteOrigin::new(request.write_id, request.checksum) }
}

/// Returns the token for the reply to a write that has left `item` with the version `dot`.
pub(super) fn reply_token(
    cx: &ShardContext<'_>,
    address: &Address,
    context: &CausalContext,
    dot: Dot,
    item: &Siblings,
) -> Bytes {
    let view = &cx.env().view;
    context.after_write(dot, item).for_formats(view.formats).to_token(address, &view.token_keys)
}

pub(crate) fn validate_value_size(cx: &ShardContext<'_>, address: &Address, value: &[u8]) -> Result<(), Failure> {
    let value_bytes = value.len();
    let limit = TableClass::of(address.table().as_bytes()).value_bytes_max(cx.env().view.value_bytes_max);
    if value_bytes > limit {
        let message = format!(
            "value of {value_bytes} bytes is too large; the limit is {limit} (value_bytes_max); split the \
                 value or store it as an object"
        );
        return Err(Failure::new(FailureCode::TooLarge, message));
    }
    Ok(())
}

pub(crate) fn checksum_mismatch() -> Failure {
    let message = "checksum mismatch: the address, write ID or value was corrupted in transit; retry the request";
    Failure::new(FailureCode::BadInput, message)
}

/// Rejects an expiry time in the past or too far ahead, and a preserved write time in the future.
pub(crate) fn validate_times(
    cx: &ShardContext<'_>,
    expires_at: Expiry,
    preserved_time: Option<Hlc>,
) -> Result<(), Failure> {
    // A node with a wrong clock forwards a put that has a time, and must not reject it first.
    let now = cx.env().corrected_wall_time(cx.now());
    if let Err(error) = expires_at.validate(now) {
        return Err(Failure::new(FailureCode::BadInput, error.to_string()));
    }
    if let Some(ahead) = preserved_time.map(|time| time.ahead_of(above_cut(cx, now)))
        && ahead > HLC_AHEAD_MAX
    {
        let ahead = ahead.as_secs();
        let limit = HLC_AHEAD_MAX.as_secs();
        let message = format!(
            "the write time is {ahead} s in the future, and clocks may differ by at most {limit} s; correct the time \
             or omit it"
        );
        return Err(Failure::new(FailureCode::BadInput, message));
    }
    Ok(())
}

/// Returns the merge of the local copy (`existing`) and the copies that the put has read from peers, if any.
pub(super) fn merge_remote_item(
    cx: &ShardContext<'_>,
    operation: &Operation,
    existing: Option<&StoredItem>,
) -> Siblings {
    let mut item = existing.map_or_default(|stored| stored.item.clone());
    if let Some(reads) = operation.request.put().stage.reads() {
        item.join(&reads.item, cx.env().initial_policy(operation.address.table()));
    }
    item
}

/// Returns whether a delete that has read only headers could leave a value in `item`, and would thus lose it.
pub(super) fn keeps_unread_value(cx: &ShardContext<'_>, operation: &Operation, item: &Siblings) -> bool {
    let put = operation.request.put();
    if !put.skips_values || item.is_deleted() {
        return false;
    }
    let policy = cx.env().view.policy(operation.address.table());
    let Ok(order) = WriteOrder::new(cx, put, arrival_time(cx, operation), policy) else { return true };
    let is_new = is_new_write(cx, operation, item);
    let is_unread = |version: &&Version| !version.tombstone && version.value.is_empty();
    item.versions().iter().filter(is_unread).any(|version| !is_new || !order.replaces(version))
}

fn arrival_time(cx: &ShardContext<'_>, operation: &Operation) -> WallTime {
    Now { wall_time: cx.env().corrected_wall_time(cx.now()), ..cx.now() }.wall_time_at(operation.arrived_at)
}

/// Applies a new write to `item`, stores the result in the current event-loop turn and sends it to the other owners.
///
/// `existing` is the local copy and `item` is the result of [`merge_remote_item`]. Every check runs before the dot is
/// minted, so an error means that nothing was written and `item` is unchanged.
///
/// # Panics
///
/// Panics if `id` is not a put in flight.
pub(super) fn apply_write(
    replicator: &mut Replicator,
    cx: &mut ShardContext<'_>,
    id: u64,
    existing: Option<&StoredItem>,
    item: &mut Siblings,
) -> Result<(), Failure> {
    let operation = replicator.operation(id).expect("the caller checked that the operation is in flight");
    build_write(cx, operation, existing, item)?;
    let partition = operation.partition;
    let key = operation.key.clone();
    operation.start_write_quorum(cx.env());
    // `replicate` encodes the record, which is reused for the local copy. Its messages leave only after the commit.
    let record = replicator.replicate(cx, id, item, &[]);
    let logged = cx.log_acknowledged(&key, existing, item);
    // Ask the storage to cache this item, because later requests for it are likely to be coordinated here too.
    cx.cache_next_write();
    cx.store(
        partition,
        &key,
        existing,
        StoredItem::new(std::mem::take(item), record),
        StoreCause::Acknowledged(logged),
    );
    // The ticket comes back after the commit (and the fsync, if required).
    if cx.poll_stored(&key, logged, Ticket::Operation(id)) {
        replicator.on_local_write_stored(cx, id);
    }
    Ok(())
}

/// Applies a new write to `item` and prepares its reply, like [`apply_write`], but stores and sends nothing.
pub(super) fn build_write(
    cx: &mut ShardContext<'_>,
    operation: &mut Operation,
    existing: Option<&StoredItem>,
    item: &mut Siblings,
) -> Result<Dot, Failure> {
    let context = resolve_context(cx, operation, item)?;
    let arrival = arrival_time(cx, operation);
    let dot = match operation.request.put().request.mode {
        WriteMode::Touch => apply_touch(cx, operation, arrival, existing, item)?,
        _ => add_version(cx, operation, &context, arrival, existing, item)?,
    };
    let token = reply_token(cx, &operation.address, &context, dot, item);
    let versions = live_version_count(item, cx.expiry_time());
    operation.request.put_mut().stage = PutStage::Minted { dot, token, versions };
    Ok(dot)
}

/// Adds the version of a put or delete to `item`, and returns its dot.
fn add_version(
    cx: &mut ShardContext<'_>,
    operation: &Operation,
    context: &CausalContext,
    arrival: WallTime,
    existing: Option<&StoredItem>,
    item: &mut Siblings,
) -> Result<Dot, Failure> {
    let put = operation.request.put();
    let request = &put.request;
    let table = operation.address.table();
    let initial_policy = cx.env().initial_policy(table);
    let policy = cx.env().view.policy(table);
    let order = WriteOrder::new(cx, put, arrival, policy)?;
    order.check_restore(item, arrival)?;
    let hlc = order.timestamp(item)?;
    // The timestamp of a restoring put is not a time that users should see.
    let is_restore = put.restore_start().is_some();
    let preserved_time = request.preserved_time.or_else(|| is_restore.then(|| Hlc::ZERO.tick(arrival)));
    validate_vector_size(item)?;
    validate_item_limits(item, |version| order.replaces(version), request, policy)?;
    let old_bytes = existing.map_or(0, StoredItem::stored_bytes);
    // Estimate the new record's size in case it is a hint. `item` already includes the data read from peers, and the
    // version vector grows by at most the size of the client's token.
    let new_bytes = item.record_bytes() + request.value.len() + request.token.len() + HINT_GROWTH_BYTES;
    if let Err(failure) = cx.check_hint_capacity(&operation.key, old_bytes, new_bytes) {
        cx.env_mut().counters.hints_rejected += 1;
        return Err(failure);
    }
    let replaceable = order.is_replaceable();
    let formats = cx.env().view.formats;
    let mut origin = WriteOrigin { preserved_time, ..put.origin };
    if request.mode.is_delete() && formats.enables(GatedFix::DeleteTimestamp) {
        origin.kind = OriginKind::Delete { seen_until: order.seen_until(item, hlc) };
    }
    let is_contended = order.replaces_concurrent(item);
    item.replace(hlc, |version| order.replaces(version) && !context.covers(version.dot));
    cx.env_mut().counters.concurrent_overwrites += u64::from(is_contended);
    let dot = cx.mint(operation.item_ref(), existing, item);
    let expires_at = resolve_expiry(cx, request, arrival);
    // Without a context, there is no read whose expiry the write could keep.
    let keeps_expiry = request.keeps_expiry && !request.mode.is_delete() && !put.context.is_empty();
    let kept_since = (keeps_expiry && formats.enables(GatedFix::LastTouch)).then(|| put.context.lifetime_start());
    let version = Version {
        dot,
        value: request.value.clone(),
        tombstone: request.mode.is_delete(),
        hlc,
        origin,
        lifetime: Lifetime { kept_since, ..Lifetime::until(expires_at) },
        conflicts: ConflictFlags { policy_flipped: policy != initial_policy, replaceable },
    };
    item.put(context, version, initial_policy);
    let mut closed_at = hlc;
    if cx.env().has_bug(InjectedBug::DropEveryDuplicate) {
        // No version then has the time of a receipt, so the exception for duplicates never applies.
        closed_at = hlc.tick(WallTime::default());
    }
    item.close_receipts(closed_at, initial_policy, |receipt| closes_receipt(cx.env(), put, receipt));
    add_receipt(cx, put, dot, put.fingerprint(), item);
    Ok(dot)
}

/// Returns the expiry that is stored for a request. A TTL counts from the request's `arrival`.
pub(super) fn resolve_expiry(cx: &ShardContext<'_>, request: &PutRequest, arrival: WallTime) -> Expiry {
    // `arrival` is by the clock of timestamps, which is the node's own if only two clocks are known.
    let age = cx.env().corrected_wall_time(cx.now()).as_millis().saturating_sub(arrival.as_millis());
    let start = WallTime::from_millis(cx.env().ttl_clock(cx.now()).start.as_millis().saturating_sub(age));
    // In a request, `NEVER` means "not specified" and selects the table's default TTL. `EXPLICIT_NEVER` overrides it.
    match (request.mode.is_delete(), request.expires_at) {
        (true, _) | (false, Expiry::EXPLICIT_NEVER) => Expiry::NEVER,
        (false, Expiry::NEVER) => cx.env().view.default_expiry(request.address.table(), start),
        (false, explicit) => explicit.resolve(start),
    }
}

/// Returns the context to apply to `item`. Fails if the put depends on versions that the coordinator could not fetch.
fn resolve_context(cx: &ShardContext<'_>, operation: &Operation, item: &Siblings) -> Result<CausalContext, Failure> {
    let put = operation.request.put();
    let mut context = put.context.clone();
    // `context.own` is the client's previous write. If it has been replaced and purged, no replica knows it any longer.
    if !may_be_purged(cx, operation, &context) {
        validate_context(item, &context, cx.env().view.policy(operation.address.table()))?;
    }
    // Each attempt of an update reads a new context. Its versions can be later writes, whose record has the receipt.
    if put.request.mode == WriteMode::Patch
        && put.stage.checked_pre_read().is_none()
        && !covers_context(cx, operation, item, &context)
    {
        let message = "cannot update the record: no replica with the versions that the update has read is reachable; \
                       this attempt wrote nothing; retry with the same write ID";
        return Err(Failure::new(FailureCode::QuorumNotMet, message));
    }
    // A dot that is still unknown needs no replacing: it was purged, or the put wins over it by its timestamp.
    context.own = context.own.filter(|own_dot| item.knows(*own_dot));
    if cx.env().has_bug(InjectedBug::KeepContextStamps) {
        context.vector = context.vector.iter().fold(VersionVector::new(), |mut vector, dot| {
            vector.add(dot, context.hlc);
            vector
        });
    }
    Ok(context)
}

/// Records the write ID and `dot` of a put in `item` if the put may be a retry, so that its other attempts take no
/// effect. `fingerprint` is that of the attempt that created `dot`.
pub(super) fn add_receipt(
    cx: &mut ShardContext<'_>,
    put: &PutState,
    dot: Dot,
    fingerprint: RequestFingerprint,
    item: &mut Siblings,
) {
    if cx.env().has_bug(InjectedBug::OmitReceipts) {
        return;
    }
    if put.is_repeat {
        let stamp = Hlc::at(above_cut(cx, cx.env().corrected_wall_time(cx.now())));
        let receipt = Receipt { write_id: put.request.write_id, fingerprint, dot, stamp, covered_at: None };
        let receipts = item.receipts();
        let is_evicting = receipts.entries().len() >= RECEIPTS_MAX && receipts.of(receipt.write_id).next().is_none();
        cx.env_mut().counters.receipts_evicted += u64::from(is_evicting);
        item.add_receipt(receipt);
    }
}

/// Raises a write's timestamp to the cut, which is always a whole millisecond. An older timestamp could fall below the
/// purge horizon too soon and violate I8 (deletes are permanent).
pub(super) fn above_cut(cx: &ShardContext<'_>, time: WallTime) -> WallTime {
    if cx.env().has_bug(InjectedBug::StampBelowCut) {
        return time;
    }
    time.max(cx.env().purge.cut.wall_time())
}

/// Returns whether the coordinator's copy of an item includes every write that is older than the purge horizon and has
/// not been replaced.
pub(super) fn has_all_history(cx: &ShardContext<'_>, operation: &Operation) -> bool {
    let partition = operation.partition;
    operation.role == CoordinatorRole::Owner && !cx.is_unverified(partition) && !cx.env().is_catching_up(partition)
}

/// Returns whether `context` is so old that any of its versions that the coordinator lacks have been purged.
pub(super) fn may_be_purged(cx: &ShardContext<'_>, operation: &Operation, context: &CausalContext) -> bool {
    context.hlc < cx.env().purge.horizon && has_all_history(cx, operation)
}

/// Returns whether `item` holds, has replaced or has purged every version in a put's causal `context`.
///
/// The client's own previous write, `context.own`, is never assumed to be purged. This node may have lost it, and the
/// put can replace it only after fetching its siblings.
pub(super) fn covers_context(
    cx: &ShardContext<'_>,
    operation: &Operation,
    item: &Siblings,
    context: &CausalContext,
) -> bool {
    let horizon = cx.env().purge.horizon;
    let is_known =
        |entry: &VectorEntry| entry.stamp < horizon || item.counter(entry.dot.actor()) >= entry.dot.counter();
    context.own.is_none_or(|dot| item.knows(dot))
        && (context.vector.entries().iter().all(is_known) || may_be_purged(cx, operation, context))
}

/// A generous estimate of the bytes that a new version adds to a hint's record, excluding the value.
const HINT_GROWTH_BYTES: usize = 256;

/// Returns the number of values that a get would return, saturating at `u16::MAX`. The attempts of a write count once.
pub(super) fn live_version_count(item: &Siblings, now: WallTime) -> u16 {
    let live_versions = || item.versions().iter().filter(|version| version.is_live(now));
    let is_first = |(at, version): &(usize, &Version)| {
        !live_versions().take(*at).any(|earlier| earlier.origin.is_same_value(&version.origin))
    };
    let live = live_versions().enumerate().filter(is_first).count();
    u16::try_from(live).unwrap_or(u16::MAX)
}
