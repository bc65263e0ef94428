//! Updates that overlap a touch or a delete, for I48 (updates keep touches) and I49 (updates keep deletes).

use xxhash_rust::xxh3::xxh3_64;

use super::*;
use crate::types::ConflictPolicy::Siblings as KeepSiblings;
use crate::types::Consistency;
use crate::wire::{Body as _, PutRequest, WriteMode};

fn at(millis: u64) -> WallTime {
    WallTime::from_millis(millis)
}

fn stamp(millis: u64) -> Hlc {
    Hlc::at(at(millis))
}

fn expiry(millis: u64) -> Expiry {
    Expiry::from_millis(millis).unwrap()
}

/// Returns `item` after a write at the time `millis` that replaces its versions.
fn written(item: &Siblings, millis: u64, change: impl FnOnce(&mut Version, &CausalContext)) -> Siblings {
    let context = CausalContext::of(item);
    let mut new = version(dot(millis, 1), stamp(millis).to_bits());
    change(&mut new, &context);
    let mut item = item.clone();
    item.put(&context, new, KeepSiblings);
    item
}

fn put(item: &Siblings, millis: u64, expires_at: u64) -> Siblings {
    written(item, millis, |new, _| new.lifetime = Lifetime::until(expiry(expires_at)))
}

fn updated(item: &Siblings, millis: u64) -> Siblings {
    let expires_at = item.versions()[0].lifetime.expires_at.as_millis();
    written(item, millis, |new, context| {
        new.lifetime = kept(expires_at, context.lifetime_start());
        new.origin.kind = OriginKind::Update { changes_hash: 9 };
    })
}

fn deleted(item: &Siblings, millis: u64) -> Siblings {
    written(item, millis, |new, context| {
        new.tombstone = true;
        new.value = Bytes::new();
        new.origin.kind = OriginKind::Delete { seen_until: context.latest_write() };
    })
}

fn touched(item: &Siblings, millis: u64, expires_at: u64) -> Siblings {
    let mut item = item.clone();
    item.touch(at(0), at(millis), expiry(expires_at)).unwrap();
    item
}

fn expiries(item: &Siblings) -> Vec<u64> {
    item.visible(at(0)).live.iter().map(|version| version.lifetime.expires_at.as_millis()).collect()
}

#[test]
fn i48_touch_reaches_a_chain_of_later_updates_that_missed_it() {
    let first = put(&Siblings::default(), 1, 100);
    let updates = updated(&updated(&first, 3), 4);
    for expires_at in [50, 200, 0] {
        assert_eq!(expiries(&joined(&updates, &touched(&first, 2, expires_at), KeepSiblings)), [expires_at]);
    }
}

#[test]
fn i48_touch_spares_a_later_put_whose_clock_is_behind_and_its_updates() {
    let later = put(&touched(&put(&Siblings::default(), 1, 100), 9, 200), 2, 300);
    assert_eq!([expiries(&later), expiries(&updated(&later, 3))], [[300], [300]]);
    assert_eq!(expiries(&joined(&updated(&later, 3), &touched(&later, 4, 50), KeepSiblings)), [50]);
}

#[test]
fn i48_update_keeps_the_expiry_of_a_longer_sibling_that_the_touch_missed() {
    let permanent = put(&Siblings::default(), 1, 0);
    let both = joined(&permanent, &touched(&put(&Siblings::default(), 2, 50), 9, 100), KeepSiblings);
    assert_eq!(expiries(&updated(&both, 10)), [0]);
}

#[test]
fn i48_touch_does_not_revive_an_updated_sibling_that_has_expired() {
    let expired = updated(&put(&Siblings::default(), 1, 100), 2);
    let live_after_touches = || {
        let mut item = joined(&expired, &put(&Siblings::default(), 3, 5_000), KeepSiblings);
        item.touch(at(3_000), at(3_000), expiry(6_000)).unwrap();
        item.touch(at(3_000), at(3_000), expiry(7_000)).unwrap();
        joined(&expired, &item, KeepSiblings).visible(at(3_000)).live.len()
    };
    assert_eq!(live_after_touches(), 1);
    #[cfg(feature = "fault-injection")]
    {
        JoinBug::inject(Some(JoinBug::TouchRevivesExpired));
        assert_eq!(live_after_touches(), 2);
        JoinBug::inject(None);
    }
}

#[test]
fn i48_touch_just_after_an_expiry_does_not_cancel_a_touch_just_before_it() {
    let expiring = updated(&put(&Siblings::default(), 1, 100), 2);
    let [mut early, mut late] = [(); 2].map(|()| joined(&expiring, &put(&Siblings::default(), 3, 500), KeepSiblings));
    early.touch(at(99), at(99), expiry(600)).unwrap();
    late.touch(at(101), at(101), expiry(600)).unwrap();
    assert_eq!(joined(&early, &late, KeepSiblings).visible(at(200)).live.len(), 2);
}

#[test]
fn value_spares_only_one_of_its_sibling_deletes_from_purging() {
    let mut item = put(&Siblings::default(), 1, 0);
    for millis in [2, 4, 6] {
        item.join(&deleted(&put(&Siblings::default(), millis, 0), millis + 1), KeepSiblings);
    }
    item.purge(stamp(50));
    assert_eq!((item.versions().len(), CausalContext::of(&item).times.deleted_until), (2, Some(stamp(6))));
}

/// The update has reached only its coordinator, which is then cut off until the old expiry has passed.
#[test]
fn i48_only_copy_of_an_update_outlives_its_expiry_until_the_horizon_passes_it() {
    let first = put(&Siblings::default(), 1, 100);
    let mut alone = updated(&first, 3);
    assert_eq!((alone.expire(at(150)), alone.due_times()), (0, DueTimes { expiry: None, purge: Some(stamp(3)) }));
    assert_eq!(expiries(&joined(&alone, &touched(&first, 2, 200), KeepSiblings)), [200]);
    alone.purge(stamp(4));
    assert_eq!(alone.expire(at(150)), 1);
}

#[test]
fn i49_delete_applies_until_its_last_sibling_is_gone() {
    let deleted_until = |item: &Siblings| CausalContext::of(item).times.deleted_until;
    let first = put(&Siblings::default(), 1, 100);
    assert_eq!(deleted_until(&deleted(&deleted(&first, 2), 5)), Some(stamp(1)));
    let mut both = joined(&updated(&first, 3), &deleted(&first, 2), KeepSiblings);
    both.purge(stamp(50));
    assert_eq!((deleted_until(&both), both.due_times().purge), (Some(stamp(1)), None));
    both.expire(at(100));
    both.purge(stamp(101));
    assert!(both.is_empty());
}

#[test]
fn i49_delete_is_reported_next_to_a_restored_value_and_spares_unseen_siblings() {
    let first = put(&Siblings::default(), 5, 0);
    let restored = written(&Siblings::default(), 7, |new, _| new.origin.preserved_time = Some(stamp(2)));
    assert_eq!(CausalContext::of(&restored).latest_write(), stamp(2));
    let both = joined(&deleted(&first, 6), &restored, KeepSiblings);
    assert_eq!(CausalContext::of(&both).times.deleted_until, Some(stamp(5)));
    let siblings = joined(&first, &put(&Siblings::default(), 8, 0), KeepSiblings);
    assert_eq!(CausalContext::default().after_write(dot(5, 1), &siblings).latest_write(), stamp(5));
}

#[test]
fn fingerprint_of_an_update_differs_from_those_of_puts_and_other_changes() {
    let of = |kind, checksum| WriteOrigin { kind, ..WriteOrigin::new(WriteId::new(1), checksum) }.fingerprint();
    let update = |changes_hash, checksum| of(OriginKind::Update { changes_hash }, checksum);
    let earlier = [update(1, 2 << 16), of(OriginKind::Unknown, 2 << 16), update(2, 0), of(OriginKind::Put, 0)];
    assert_eq!(earlier.map(|earlier| update(1, 0).may_be_same_update(earlier)), [true, true, false, false]);
    assert!(of(OriginKind::Put, u64::MAX).is_same_put(of(OriginKind::Unknown, u64::MAX)));
    assert_eq!(
        [update(1, 0), of(OriginKind::Put, 0)].map(RequestFingerprint::to_bits),
        [0xf9a2 << 48 | 1, 0xf9a1 << 48]
    );
}

/// Stored data and wire compatibility between releases depend on these bytes.
#[test]
fn golden_values_pin_the_formats_of_level_5() {
    let first = written(&Siblings::default(), 1, |new, _| new.origin.kind = OriginKind::Put);
    let sibling = written(&Siblings::default(), 5, |new, _| new.origin.kind = OriginKind::Put);
    let item = joined(&joined(&updated(&first, 3), &deleted(&first, 2), KeepSiblings), &sibling, KeepSiblings);
    let item = touched(&item, 6, 100);
    assert_eq!(Siblings::decode(&item.to_record()).as_ref(), Ok(&item));

    assert_eq!(Receipt::NO_VERSION.to_bits(), u128::MAX);

    let address = Address::new("t".into(), "k".into(), Bytes::new()).unwrap();
    let token = CausalContext::of(&item).to_unsigned_token(&address);
    let put = PutRequest::new(address, WriteId::new(1), WriteMode::Patch, Consistency::strict(2), "v".into());
    let update = PutRequest { changes_hash: Some(8), ..put };
    assert_eq!(PutRequest::decode(update.to_body()).as_ref(), Ok(&update));
    let hashes = [item.to_record(), token, update.to_body()].map(|bytes| format!("{:016x}", xxh3_64(&bytes)));
    assert_eq!(hashes, ["7494d879394e810d", "8b3bd9e1d58be641", "161f408cab9f6376"]);
}
