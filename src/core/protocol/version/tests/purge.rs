//! Properties of items with tombstones, expiry times and receipts.

use super::*;
use crate::types::ConflictPolicy::{LastWriterWins, Siblings as KeepSiblings};
use crate::types::limits::RECEIPTS_MAX;

/// The length of the longest history. Each step takes a millisecond.
const STEPS: u64 = 60;

fn stamp(millis: u64) -> Hlc {
    Hlc::at(WallTime::from_millis(millis))
}

fn receipt_of(version: &Version) -> Receipt {
    Receipt {
        write_id: version.origin.write_id,
        fingerprint: version.fingerprint(),
        dot: version.dot,
        stamp: version.hlc,
        covered_at: None,
    }
}

/// Replaces all versions of `item` and closes its receipts.
fn overwrite(item: &mut Siblings, version: Version, policy: ConflictPolicy) {
    let stamp = version.hlc;
    item.put(&CausalContext::of(item), version, policy);
    item.close_receipts(stamp, policy, |_| true);
}

/// Generates the replicas of an item after writes, deletes, touches, expiry and exchanges. With few `write_ids`, many
/// writes are executed more than once.
fn any_replicas(write_ids: u128) -> impl Strategy<Value = ([Siblings; REPLICAS], ConflictPolicy)> {
    let step = (0..REPLICAS, 0..11_usize, 0..write_ids, any::<[bool; 3]>());
    let steps = prop::collection::vec(step, 1..usize::try_from(STEPS).unwrap());
    (steps, prop_oneof![Just(KeepSiblings), Just(LastWriterWins)]).prop_map(|(steps, policy)| {
        let mut items = <[Siblings; REPLICAS]>::default();
        for (time, (at, action, write_id, [has_context, is_repeat, is_imported])) in (1..).zip(steps) {
            let mut new = version(dot(time / 8 * 10 + at as u64, time), stamp(time).to_bits());
            new.origin.write_id = WriteId::new(write_id);
            new.origin.preserved_time = is_imported.then_some(Hlc::ZERO);
            match action {
                0..REPLICAS => {
                    items[at] = joined(&items[at], &items[action], policy);
                    continue;
                }
                3 => {
                    items[at].expire(WallTime::from_millis(time));
                    continue;
                }
                4 => (new.tombstone, new.value) = (true, Bytes::new()),
                8 => {
                    let now = WallTime::from_millis(time);
                    items[at].touch(now, now, Expiry::from_millis(time + 5).unwrap());
                    continue;
                }
                9 => new.lifetime = kept(time + 3, CausalContext::of(&items[at]).lifetime_start()),
                10 => {
                    new.tombstone = true;
                    new.value = Bytes::new();
                    new.origin.kind = OriginKind::Delete { seen_until: items[at].latest_write() };
                }
                5 => new.lifetime.expires_at = Expiry::from_millis(time + 3).unwrap(),
                _ => {}
            }
            let (item, receipt) = (&mut items[at], receipt_of(&new));
            if item.receipts().of(new.origin.write_id).next().is_none()
                && item.versions_of(new.origin.write_id).next().is_none()
            {
                if has_context {
                    overwrite(item, new, policy);
                } else {
                    item.put(&CausalContext::default(), new, policy);
                }
                if is_repeat {
                    item.add_receipt(receipt);
                }
            }
        }
        (items, policy)
    })
}

fn purged(item: &Siblings, horizon: u64) -> Siblings {
    let mut item = item.clone();
    item.purge(stamp(horizon));
    item
}

proptest! {
    #[test]
    fn join_is_a_semilattice_if_no_write_is_executed_twice(([a, b, c], policy) in any_replicas(u128::MAX)) {
        assert_laws(&a, &b, &c, policy);
    }

    #[test]
    fn replicas_converge_if_writes_are_executed_twice((mut items, policy) in any_replicas(6)) {
        for at in 0..2 * REPLICAS {
            let (a, b) = (&items[at % REPLICAS], &items[(at + 1) % REPLICAS]);
            let both = joined(a, b, policy);
            prop_assert_eq!(&joined(b, a, policy), &both);
            prop_assert_eq!(&joined(&both, a, policy), &both);
            prop_assert!(policy == LastWriterWins || !a.dominates(b) || both == *a);
            items[(at + 1) % REPLICAS] = both;
        }
        prop_assert!(items.iter().all(|item| *item == items[0]));
    }

    #[test]
    fn purge_removes_no_value_and_nothing_at_or_above_the_horizon(
        ([a, b, _], policy) in any_replicas(20), horizon in 0..STEPS,
    ) {
        let item = joined(&a, &b, policy);
        let (after, horizon) = (purged(&item, horizon), stamp(horizon));
        for version in item.versions() {
            let is_kept = |kept: &Version| kept.value == version.value && kept.touch_rank() == version.touch_rank();
            let has_lost_no_value = version.tombstone || after.version(version.dot).is_some_and(is_kept);
            prop_assert!(after.versions().contains(version) || version.hlc < horizon && has_lost_no_value);
        }
        for entry in item.vector().entries() {
            prop_assert!(after.vector().entries().contains(entry) || entry.stamp < horizon);
        }
        for receipt in item.receipts().entries() {
            prop_assert!(after.receipts().entries().contains(receipt) || receipt.stamp < horizon);
        }
        prop_assert_eq!(purged(&item, 2 * STEPS).is_empty(), item.is_deleted());
    }

    /// Otherwise the purger would miss a record, or visit it forever.
    #[test]
    fn due_times_predict_exactly_when_an_item_shrinks(([a, b, _], policy) in any_replicas(20), time in 0..STEPS) {
        let (mut item, now) = (joined(&a, &b, policy), WallTime::from_millis(time));
        let is_due = |item: &Siblings| item.due_times().purge.is_some_and(|due| due < stamp(time));
        prop_assert_eq!(purged(&item, time) != item, is_due(&item));
        prop_assert!(!is_due(&purged(&item, time)));
        let expires = item.due_times().expiry.is_some_and(|due| due <= now);
        prop_assert_eq!(item.expire(now) > 0, expires);
        prop_assert!(item.due_times().expiry.is_none_or(|due| due > now));
    }

    #[test]
    fn purged_state_does_not_bounce_back_from_a_slower_owner(
        ([item, ..], policy) in any_replicas(20), horizon in 0..STEPS,
    ) {
        let ours = purged(&item, horizon);
        prop_assert_eq!(purged(&joined(&ours, &item, policy), horizon), ours);
    }

    #[test]
    fn expired_form_wins_the_join(([item, ..], policy) in any_replicas(20), time in 0..STEPS) {
        let (mut expired, now) = (item.clone(), WallTime::from_millis(time));
        expired.expire(now);
        prop_assert_eq!(expired.visible(now), item.visible(now));
        prop_assert_eq!(&joined(&item, &expired, policy), &expired);
        prop_assert_eq!(&joined(&expired, &item, policy), &expired);
    }

    #[test]
    fn record_and_header_keep_receipts_and_timestamps(([item, ..], _) in any_replicas(20), time in 0..STEPS) {
        assert_round_trip(&item);
        let now = WallTime::from_millis(time);
        prop_assert_eq!(has_no_live_value(&item.to_record(), now), item.visible(now).live.is_empty());
    }
}

fn assert_round_trip(item: &Siblings) {
    let record = item.to_record();
    assert_eq!(record.len(), item.record_bytes());
    assert_eq!(Siblings::decode(&record).as_ref(), Ok(item));
    assert!(ItemHeader::decode(&ItemHeader::extract(&record).unwrap()).unwrap().item().same_metadata(item));
}

#[test]
fn join_keeps_the_newest_receipts_and_remembers_the_highest_evicted_id() {
    let id = |millis| WriteId::generate(WallTime::from_millis(millis), 0);
    let mut items = <[Siblings; 2]>::default();
    for time in 1..=RECEIPTS_MAX as u64 + 10 {
        // The first ID is from a clock that is far ahead, and must not make the item reject all later ones.
        let write_id = id(if time == 1 { 1 << 40 } else { time });
        let receipt = receipt_of(&Version::new(dot(1, time), stamp(time), WriteOrigin::new(write_id, 0), Bytes::new()));
        items[usize::from(time % 2 == 0)].add_receipt(receipt);
    }
    let both = joined(&items[0], &items[1], KeepSiblings);
    assert_laws(&items[0], &items[1], &both, KeepSiblings);
    assert_eq!(both.receipts().entries().len(), RECEIPTS_MAX);
    assert_eq!([id(10), id(11), WriteId::new(1)].map(|id| both.receipts().may_have_evicted(id)), [true, false, false]);
    assert_round_trip(&both);
    assert_eq!(purged(&both, 21).receipts().entries().len(), RECEIPTS_MAX - 10);
    assert!(purged(&both, 1_000).is_empty());
}

#[test]
fn vector_joins_counter_and_timestamp_separately() {
    let mut vector = VersionVector::new();
    vector.add(dot(1, 9), stamp(1));
    vector.add(dot(1, 5), stamp(2));
    assert_eq!(vector.entries(), [VectorEntry { dot: dot(1, 9), stamp: stamp(2) }]);
}

/// Each coordinator runs a repeat of one overwrite and then the first attempt of the next, which closes the receipt.
#[test]
fn latest_duplicate_of_a_cycle_survives_joins_and_purges() {
    for writes in [2, 3] {
        let copy = |actor: u64| {
            let attempt = |counter, write: u64| Version {
                origin: WriteOrigin::new(WriteId::new((write % writes).into()), 0),
                ..version(dot(actor, counter), stamp(10 * counter + actor).to_bits())
            };
            let mut item = item(&[], vec![attempt(1, actor)]);
            item.add_receipt(receipt_of(&item.versions()[0]));
            overwrite(&mut item, attempt(2, actor + 1), KeepSiblings);
            item
        };
        let all = (1..=writes).map(copy).reduce(|all, copy| joined(&all, &copy, KeepSiblings)).unwrap();
        let later = purged(&all, 1_000);
        for item in [all, joined(&later, &later, KeepSiblings)] {
            assert_eq!(item.versions().iter().map(|version| version.dot).collect::<Vec<_>>(), [dot(writes, 2)]);
            assert_round_trip(&item);
        }
    }
}

/// The duplicate has other bytes than the attempt in the receipt, and its coordinator's clock may be ahead.
#[test]
fn closed_receipt_drops_a_duplicate_whatever_its_value_and_timestamp() {
    for hlc in [10, 20, 30] {
        let first = version(dot(1, 1), 1);
        let duplicate = Version { origin: WriteOrigin { checksum: 7, ..first.origin }, ..version(dot(2, 1), hlc) };
        let mut closed = item(&[], vec![first.clone()]);
        closed.add_receipt(receipt_of(&first));
        overwrite(&mut closed, version(dot(1, 2), 20), KeepSiblings);
        assert!(joined(&closed, &item(&[], vec![duplicate]), KeepSiblings).has_replaced(dot(2, 1)), "{hlc}");
    }
}

/// A retry that missed its first attempt overwrites a later write, and another retry then finds the first attempt.
#[test]
fn open_receipt_drops_no_attempt_until_a_write_covers_its_dot() {
    let first = version(dot(1, 1), 1);
    let (receipt, retry) = (receipt_of(&first), Version { dot: dot(2, 1), hlc: Hlc::from_bits(3), ..first });
    let mut a = item(&[(1, 1)], vec![version(dot(1, 2), 2)]);
    let mut b = a.clone();
    overwrite(&mut b, retry, KeepSiblings);
    b.put(&CausalContext::default(), version(dot(3, 1), 4), KeepSiblings);
    a.add_receipt(receipt);
    assert_round_trip(&a);
    b.join(&a, KeepSiblings);
    assert!(b.version(dot(2, 1)).is_some() && CausalContext::of(&a).has_open_receipt);
    overwrite(&mut a, version(dot(1, 3), 5), KeepSiblings);
    assert!(joined(&b, &a, KeepSiblings).has_replaced(dot(2, 1)));
    assert!(!CausalContext::of(&a).has_open_receipt);
}

/// The first attempt of a write runs under last-writer-wins, and its retry after the table has changed to siblings.
#[test]
fn lww_attempt_is_dropped_only_if_older_than_the_overwrite_of_its_retry() {
    for (hlc, stays) in [(10, false), (40, true)] {
        let first = version(dot(1, 1), hlc);
        let retry = flipped(Version { dot: dot(2, 1), hlc: Hlc::ZERO, ..first.clone() });
        let later = flipped(version(dot(2, 2), 30));
        let (a, mut b) = (item(&[], vec![first]), item(&[], vec![retry.clone()]));
        b.add_receipt(receipt_of(&retry));
        overwrite(&mut b, later, LastWriterWins);
        let both = joined(&a, &b, LastWriterWins);
        assert_eq!((both.version(dot(1, 1)).is_some(), both.version(dot(2, 2)).is_some()), (stays, true));
        assert_laws(&a, &b, &both, LastWriterWins);
    }
}
