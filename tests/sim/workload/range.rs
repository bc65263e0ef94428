//! Checks of the pages that range reads and partition scans return.
//!
//! Each item that a page returns with its versions is checked like a single read. Omitting an item is a violation if
//! one of its values was visible before the request and no write, acknowledged or not, has replaced it since. The value
//! then existed for the entire duration of the request. The same applies to an item that a scan reports as not live.
//! A grouped range must omit exactly those items that follow a returned item of their group.

use quorate_protocol::merkle::index_order;
use quorate_protocol::types::Grouping;
use quorate_protocol::version::{ConflictPolicy, Dot, VersionVector};
use quorate_protocol::wire::{RangeReply, RangeRequest, ScanReply};

use super::item_store::ItemResponse;
use super::requests;
use super::sessions::{ExpectedItem, LWW_TABLE, OperationKind};
use crate::checkers::history::ClockRange;
use crate::checkers::violation::Checker;
use crate::cloned_node;
use crate::cluster::SimCluster;

/// Checks the order, items and completeness of the reply to a range read, then schedules the simulated client's next
/// operation.
pub(crate) fn handle_range_reply(sim: &mut SimCluster, id: u64, reply: RangeReply) {
    let Some(operation) = sim.workload.operations.remove(&id) else { return };
    let OperationKind::Range { request, expected } = operation.kind else { return };
    let RangeRequest { first, reverse, grouping, .. } = request;
    let reader = format!("range {id} (session {}, at n{})", operation.session, operation.node + 1);
    sim.log(|| format!("{reader} of {first:?}: items {}, end {}", reply.items.len(), reply.end));
    let in_order =
        reply.items.windows(2).all(|pair| if reverse { pair[0].0 > pair[1].0 } else { pair[0].0 < pair[1].0 });
    if !in_order {
        sim.report_violation(Checker::Siblings, format!("{reader} returned items out of order"));
    }
    if reply.items.iter().any(|(sort, _)| is_skipped(grouping.as_ref(), &reply, sort)) {
        sim.report_violation(Checker::Siblings, format!("{reader} returned several items of one group"));
    }
    let is_lww = first.table().as_str() == sim.options.tables()[LWW_TABLE];
    let policy = if is_lww { ConflictPolicy::LastWriterWins } else { ConflictPolicy::Siblings };
    let clock_range = ClockRange { earliest: operation.clock_range.earliest, ..sim.clock_range() };
    for (sort, item_reply) in &reply.items {
        let Some(item_reply) = item_reply else { continue };
        let address = requests::with_sort_key(&first, sort.clone());
        let item = sim.oracle.get_or_insert_item(&address, sim.newest_metadata.layout(), policy);
        let context = requests::decode_token(sim, item, &item_reply.token);
        let expected_item = expected.iter().find(|expected_item| expected_item.item == item);
        let empty = VersionVector::new();
        let required = expected_item.map_or(&empty, |expected_item| &expected_item.required);
        let bounds =
            (required, if cloned_node::may_read_purged(sim, operation.node) { 0 } else { operation.started_at });
        if let Err(violation) =
            sim.oracle.check_read(item, &item_reply.versions, &context, bounds, clock_range, &reader)
        {
            sim.violation.get_or_insert(violation);
        }
    }
    for expected_item in &expected {
        let sort = sim.oracle.items[expected_item.item].address.sort();
        let passed = reply.end || if reverse { *sort >= reply.last_sort_key } else { *sort <= reply.last_sort_key };
        let returned = reply.items.iter().any(|(returned, _)| returned == sort);
        if passed && !returned && !is_skipped(grouping.as_ref(), &reply, sort) {
            check_omitted(sim, expected_item, clock_range, &reader);
        }
    }
    sim.stats.ranges += 1;
    sim.workload.deliver_response(operation.session, ItemResponse::Range(reply));
    requests::schedule_next_step(sim, operation.session);
}

/// Returns whether `reply` has an earlier item in the group of `sort`.
pub(crate) fn is_skipped(grouping: Option<&Grouping>, reply: &RangeReply, sort: &[u8]) -> bool {
    let Some(prefix) = grouping.and_then(|grouping| grouping.prefix_of(sort)) else { return false };
    reply.items.iter().any(|(returned, _)| returned.starts_with(prefix) && returned.as_ref() < sort)
}

/// Checks the order and completeness of a scan page, then requests the next page if there is one.
pub(crate) fn handle_scan_reply(sim: &mut SimCluster, id: u64, reply: &ScanReply) {
    let Some(operation) = sim.workload.operations.remove(&id) else { return };
    let OperationKind::Scan { partition, after, expected } = operation.kind else { return };
    let is_sorted = reply.items.is_sorted_by(|a, b| index_order(&a.key) < index_order(&b.key));
    let follows = reply.items.first().is_none_or(|first| index_order(&first.key) > index_order(&after));
    if !is_sorted || !follows {
        let message = format!("scan {id} returned the keys of partition {partition} out of order");
        sim.report_violation(Checker::Siblings, message);
    }
    let clock_range = ClockRange { earliest: operation.clock_range.earliest, ..sim.clock_range() };
    let reader = format!("scan {id} (at n{})", operation.node + 1);
    for expected_item in &expected {
        let key = sim.oracle.items[expected_item.item].key.as_bytes();
        let is_covered =
            !reply.more || reply.items.last().is_some_and(|last| index_order(key) <= index_order(&last.key));
        let listed = reply.items.iter().find(|item| item.key == key);
        if is_covered && listed.is_none_or(|item| !item.live) {
            check_omitted(sim, expected_item, clock_range, &reader);
        }
        if let Some(hash) = listed.and_then(|item| item.hash) {
            check_hash(sim, expected_item, hash, &reader);
        }
    }
    sim.stats.scans += 1;
    match reply.items.last().filter(|_| reply.more) {
        Some(last) => {
            let op_kind = requests::new_scan(sim, partition, last.key.clone());
            requests::start_operation(sim, operation.session, op_kind, operation.node);
        }
        None => requests::schedule_next_step(sim, operation.session),
    }
}

/// Checks I20 (scans hide no writes): if an earlier scan reported the same hash, no write was made after that scan and
/// visible before this one, unless it may have been purged.
fn check_hash(sim: &mut SimCluster, expected_item: &ExpectedItem, hash: u64, reader: &str) {
    let item = &mut sim.oracle.items[expected_item.item];
    let known = *item.scanned_hashes.entry(hash).or_insert(item.versions.len());
    let is_hidden = |dot: &Dot| item.index_by_dot.get(dot).is_some_and(|at| *at >= known) && !item.is_forgotten(*dot);
    if !sim.oracle.unsafe_partitions.contains(&item.partition)
        && let Some(dot) = expected_item.required.iter().find(is_hidden)
    {
        let message = format!("{reader} reported the hash that {:?} had before the visible write {dot}", item.address);
        sim.report_violation(Checker::AckedWrites, message);
    }
}

fn check_omitted(sim: &mut SimCluster, expected_item: &ExpectedItem, clock_range: ClockRange, reader: &str) {
    let item = &sim.oracle.items[expected_item.item];
    if !sim.oracle.unsafe_partitions.contains(&item.partition)
        && let Some(dot) = item.required_dot(&expected_item.required, clock_range)
    {
        let message =
            format!("{reader} omitted {:?}, whose value {dot} was already visible and is still live", item.address);
        sim.report_violation(Checker::AckedWrites, message);
    }
}
