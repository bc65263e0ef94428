//! Tests of the merge laws, and of concurrent record updates against a sequential model.

use std::collections::BTreeSet;

use proptest::prelude::*;
use quorate_protocol::types::{Address, Expiry, WallTime};
use quorate_protocol::version::ContextTimes;

use super::*;

fn stamp(millis: u64, counter: u64) -> WriteStamp {
    WriteStamp::new(Hlc::ZERO.tick(WallTime::from_millis(millis)), Dot::new(ActorId::new(7), counter), &[])
}

fn any_attributes() -> impl Strategy<Value = Attributes> {
    let stamps = || (0..6_u64, 0..3_u64).prop_map(|(millis, counter)| stamp(millis, counter));
    let state = (stamps(), prop::option::of("[xyz]?".prop_map(AttributeValue::from)));
    let state = state.prop_map(|(stamp, value)| AttributeState { stamp, value });
    let expiry =
        (0..3_u64).prop_map(|millis| VersionExpiry { is_known: millis != 2, time: WallTime::from_millis(millis) });
    let all = (prop::option::of(stamps()), prop::collection::btree_map("[abcd]", state, 0..4), expiry);
    // Merging drops the attributes older than `replaced_at`, which a real record never contains.
    all.prop_map(|(replaced_at, by_name, expiry)| {
        Attributes::merge(&[Attributes { replaced_at, by_name, expiry, ..Attributes::default() }])
    })
}

/// One simulated update: the past state that its writer read, a delay and the changes.
#[derive(Debug, Clone)]
struct Step {
    read: prop::sample::Index,
    waited: u64,
    changes: RecordUpdate,
}

fn any_step() -> impl Strategy<Value = Step> {
    let value = r#"null|7|"x"|\[1\]"#.prop_map(|json| AttributeValue::from_json(&json).unwrap());
    let by_name = prop::collection::btree_map("[abc]", prop::option::of(value), 0..3);
    let changes =
        (prop::bool::weighted(0.15), by_name).prop_map(|(replace, by_name)| RecordUpdate { replace, by_name });
    (any::<prop::sample::Index>(), 0..4_u64, changes).prop_map(|(read, waited, changes)| Step { read, waited, changes })
}

/// A version, with the indexes of all steps in its causal history, including its own.
type TrackedVersion = (WriteStamp, Bytes, BTreeSet<usize>);

/// Applies the `known` steps in stamp order, as the reference model.
fn apply_sequentially(
    known: &BTreeSet<usize>,
    done: &[(WriteStamp, RecordUpdate)],
) -> BTreeMap<String, AttributeValue> {
    let mut steps: Vec<&(WriteStamp, RecordUpdate)> = known.iter().map(|step| &done[*step]).collect();
    steps.sort_by_key(|(stamp, _)| *stamp);
    let mut record = BTreeMap::new();
    for (_, changes) in steps {
        if changes.replace {
            record.clear();
        }
        for (name, value) in &changes.by_name {
            match value {
                Some(value) => record.insert(name.clone(), value.clone()),
                None => record.remove(name),
            };
        }
    }
    record
}

fn to_map(record: &Attributes) -> BTreeMap<String, AttributeValue> {
    record.iter().map(|(name, value)| (name.to_owned(), value.clone())).collect()
}

fn read(versions: &[TrackedVersion]) -> Attributes {
    Attributes::read(versions.iter().map(|(stamp, value, _)| (*stamp, value))).unwrap()
}

/// Returns the versions as a restore writes them: with new dots from `first_actor` on, here in the reverse order.
fn restore(versions: &[TrackedVersion], first_actor: u64) -> Vec<TrackedVersion> {
    let rewrite = |(actor, (stamp, value, known)): (u64, TrackedVersion)| {
        (WriteStamp::new(stamp.hlc, Dot::new(ActorId::new(actor), 1), &value), value, known)
    };
    (first_actor..).zip(versions.iter().rev().cloned()).map(rewrite).collect()
}

proptest! {
    #[test]
    fn merge_is_commutative_associative_and_idempotent(
        a in any_attributes(), b in any_attributes(), c in any_attributes(),
    ) {
        let merge = |a: &Attributes, b: &Attributes| Attributes::merge(&[a.clone(), b.clone()]);
        prop_assert_eq!(merge(&a, &b), merge(&b, &a));
        prop_assert_eq!(merge(&merge(&a, &b), &c), merge(&a, &merge(&b, &c)));
        prop_assert_eq!(merge(&a, &a), a);
    }

    /// Each writer reads the current or an older state, and replaces only the versions that it read. Timestamps are
    /// often equal, and a restore must not change the result.
    #[test]
    fn concurrent_updates_match_sequential_application(steps in prop::collection::vec(any_step(), 1..12)) {
        let mut states: Vec<Vec<TrackedVersion>> = vec![Vec::new()];
        let mut done = Vec::new();
        for (at, Step { read: with, waited, changes }) in steps.into_iter().enumerate() {
            let seen = with.get(&states).clone();
            let record = read(&seen);
            let mut known: BTreeSet<usize> = seen.iter().flat_map(|(_, _, known)| known.clone()).collect();
            let before = apply_sequentially(&known, &done);
            prop_assert_eq!(&to_map(&record), &before);
            let latest = seen.iter().map(|(stamp, ..)| stamp.hlc.wall_time().as_millis()).max().unwrap_or(0);
            let stamp = stamp(latest + 1 + waited, at as u64 + 1);
            let value = changes.apply_to(&record).unwrap();
            let stamp = WriteStamp::new(stamp.hlc, stamp.dot, &value);
            known.insert(at);
            // A removal affects only attributes that its writer read.
            let acts = |(name, value): &(String, Option<AttributeValue>)| value.is_some() || before.contains_key(name);
            let by_name = changes.by_name.into_iter().filter(acts);
            done.push((stamp, RecordUpdate { replace: changes.replace, by_name: by_name.collect() }));
            let mut now = states.last().cloned().unwrap_or_default();
            now.retain(|(stamp, ..)| seen.iter().all(|(seen, ..)| seen != stamp));
            now.push((stamp, value, known));
            states.push(now);
        }
        let last = states.last().unwrap();
        prop_assert_eq!(to_map(&read(last)), apply_sequentially(&(0..done.len()).collect(), &done));
        let restored = restore(last, 100);
        prop_assert_eq!(to_map(&read(&restored)), to_map(&read(last)));
        prop_assert_eq!(to_map(&read(&restore(&restored, 20))), to_map(&read(last)));
    }

    #[test]
    fn invalid_encodings_are_rejected(value in prop::collection::vec(any::<u8>(), 0..80), cut in 0..60_usize) {
        let mut changes = RecordUpdate::default();
        changes.set("name", "value");
        changes.remove("other");
        let record = changes.encode_blind().unwrap();
        prop_assert!(Attributes::decode(stamp(1, 1), record.slice(..cut.min(record.len() - 1))).is_none());
        prop_assert!(Attributes::decode(stamp(1, 1), [&record[..], b"x"].concat().into()).is_none());
        // Arbitrary bytes must not cause a panic or decode to an empty attribute name.
        let read = Attributes::decode(stamp(1, 1), value.into());
        prop_assert!(read.is_none_or(|read| read.by_name.keys().all(|name| !name.is_empty())));
    }
}

fn set(name: &str, value: &str) -> RecordUpdate {
    let mut changes = RecordUpdate::default();
    changes.set(name, value.to_owned());
    changes
}

/// A write from a node whose clock is far ahead must not keep winning over the changes that replace it.
#[test]
fn later_change_wins_though_a_clock_was_ahead() {
    let far = (stamp(9_000_000, 1), set("a", "far").apply_to(&Attributes::default()).unwrap());
    let of = |stamp: WriteStamp, value: &Bytes| Attributes::read([(stamp, value)]).unwrap();
    let next = (stamp(5, 2), set("a", "next").apply_to(&of(far.0, &far.1)).unwrap());
    // A concurrent writer that read the old version changes another attribute.
    let concurrent = (stamp(6, 3), set("b", "sibling").apply_to(&of(far.0, &far.1)).unwrap());
    let both = Attributes::read([(next.0, &next.1), (concurrent.0, &concurrent.1)]).unwrap();
    assert_eq!(both.get("a").unwrap(), &AttributeValue::from("next"));
    assert_eq!(both.get("b").unwrap(), &AttributeValue::from("sibling"));
}

/// With siblings, the record exists until the longest-lived one expires.
#[test]
fn record_expires_with_its_last_sibling() {
    let value = set("a", "1").apply_to(&Attributes::default()).unwrap();
    let until = |ends: &[Option<u64>]| {
        let version = |(counter, end): (u64, &Option<u64>)| StampedValue {
            stamp: stamp(1, counter),
            expires_at: end.map(WallTime::from_millis),
            is_restored: false,
            value: &value,
        };
        let read = Attributes::read((1..).zip(ends).map(version)).unwrap();
        read.expires_at().map(WallTime::as_millis)
    };
    assert_eq!([until(&[Some(7)]), until(&[Some(7), Some(9)]), until(&[Some(9), None])], [Some(7), Some(9), None]);
    assert_eq!(Attributes::default().expires_at(), None);
}

#[test]
fn update_that_could_not_read_the_record_does_not_make_it_permanent() {
    let expiring = set("a", "1").apply_to(&Attributes::default()).unwrap();
    let blind = set("b", "2").encode_blind_without_expiry().unwrap();
    let end = Some(WallTime::from_millis(7));
    let versions = [
        StampedValue { stamp: stamp(1, 1), expires_at: end, is_restored: false, value: &expiring },
        StampedValue { stamp: stamp(2, 2), expires_at: None, is_restored: false, value: &blind },
    ];
    let merged = Attributes::read(versions).unwrap();
    assert_eq!((merged.expires_at(), merged.iter().count()), (end, 2));
}

#[test]
fn attribute_count_and_name_length_limits_are_enforced() {
    let mut many = RecordUpdate::default();
    (0..ATTRIBUTES_MAX).for_each(|number| many.set(format!("{number}"), ""));
    let full = many.apply_to(&Attributes::default()).unwrap();
    let full = Attributes::read([(stamp(1, 1), &full)]).unwrap();
    let mut swap = set("one more", "");
    assert_eq!(swap.apply_to(&full), Err(RecordError::TooManyAttributes(ATTRIBUTES_MAX + 1)));
    swap.remove("0");
    swap.apply_to(&full).unwrap();
    swap.replace = true;
    let small = Attributes::read([(stamp(2, 2), &swap.apply_to(&full).unwrap())]).unwrap();
    assert_eq!(small.iter().collect::<Vec<_>>(), [("one more", &AttributeValue::from(""))]);
    for len in [0, NAME_BYTES_MAX + 1] {
        assert_eq!(set(&"n".repeat(len), "").apply_to(&full), Err(RecordError::InvalidName(len)));
    }
}

#[test]
fn blind_removal_wins_over_an_older_sibling() {
    let old = (stamp(1, 1), set("a", "old").apply_to(&Attributes::default()).unwrap());
    let mut changes = set("b", "new");
    changes.remove("a");
    let blind = (stamp(2, 2), changes.encode_blind().unwrap());
    let both = Attributes::read([(blind.0, &blind.1), (old.0, &old.1)]).unwrap();
    assert_eq!(serde_json::to_string(&both).unwrap(), r#"{"b":"new"}"#);
    let error = Attributes::read([(old.0, &Bytes::from_static(b"plain"))]).unwrap_err().to_string();
    assert!(error.contains("the item is not a record"), "{error}");
}

/// Applies `update` to the merge of `versions`, and returns the version that it leaves as write number `counter`.
fn write(update: &RecordUpdate, versions: &[TrackedVersion], counter: u64) -> TrackedVersion {
    (stamp(counter, counter), update.apply_to(&read(versions)).unwrap(), BTreeSet::new())
}

/// Returns an update that adds attribute `number` and removes the previous one.
fn churn(number: u64) -> RecordUpdate {
    let mut update = set(&format!("sku{number}"), "1");
    update.remove(format!("sku{}", number - 1));
    update
}

/// The purge horizon does not advance, and a sibling from before the first removal arrives at the end.
#[test]
fn churn_keeps_a_record_small_and_its_removals_permanent() {
    let mut current = [write(&churn(1), &[], 1)];
    let mut late = write(&set("unseen", "1"), &current, 2);
    late.0.dot = Dot::new(ActorId::new(8), 1);
    for number in 2..=1_100 {
        current = [write(&churn(number), &current, number)];
        assert!(current[0].1.len() < 5_000);
    }
    let siblings = vec![current[0].clone(), late];
    for siblings in [restore(&siblings, 100), siblings] {
        assert_eq!(to_map(&read(&siblings)).into_keys().collect::<Vec<_>>(), ["sku1100", "unseen"]);
    }
}

#[test]
fn only_markers_and_history_below_the_horizon_are_purged() {
    let mut first = write(&churn(1), &[], 1);
    first.0.dot = Dot::new(ActorId::new(8), 1);
    let second = write(&churn(2), &[first], 2);
    let mut record = read(&[write(&churn(3), &[second], 3)]);
    for (horizon, sizes) in [(2, (3, 2)), (3, (2, 1)), (9, (1, 1))] {
        record.purge(stamp(horizon, 0).hlc);
        assert_eq!((record.by_name.len(), record.history.len()), sizes, "horizon {horizon}");
    }
    assert!(record.get("sku3").is_some());
}

#[test]
fn record_that_siblings_have_overfilled_can_still_be_updated() {
    let mut many = RecordUpdate::default();
    (0..ATTRIBUTES_MAX).for_each(|number| many.set(format!("{number}"), ""));
    let siblings = [write(&many, &[], 1), write(&set("extra", "old"), &[], 2)];
    let merged = read(&[write(&set("extra", "new"), &siblings, 3)]);
    assert_eq!(merged.get("extra").unwrap(), &AttributeValue::from("new"));
    assert_eq!(set("more", "").apply_to(&merged), Err(RecordError::TooManyAttributes(ATTRIBUTES_MAX + 2)));
}

#[test]
fn imported_attributes_survive_a_sibling_written_after_the_delete() {
    let write_twice = |first: u64, names: [&str; 2]| {
        let [one, two] = names.map(|name| {
            let mut update = RecordUpdate::default();
            update.set(name, "v");
            update
        });
        let current = Attributes::read([(stamp(first, first), &one.encode_blind().unwrap())]).unwrap();
        two.apply_to(&current).unwrap()
    };
    let (exported, newer) = (write_twice(1, ["a", "b"]), write_twice(4, ["c", "d"]));
    let siblings = vec![(stamp(2, 6), exported, BTreeSet::new()), (stamp(5, 5), newer, BTreeSet::new())];
    for siblings in [restore(&siblings, 100), siblings] {
        assert_eq!(to_map(&read(&siblings)).into_keys().collect::<String>(), "abcd");
    }
}

fn nested(depth: usize) -> String {
    "[".repeat(depth) + &"]".repeat(depth)
}

#[test]
fn values_are_compacted_without_changing_numbers_or_order() {
    let value = AttributeValue::from_json(" {\"z\": [1.10,\n-0, 1e999], \"a \\\"\\\\\" : \"\\u00fc ]\"}\t").unwrap();
    assert_eq!(value.as_json(), "{\"z\":[1.10,-0,1e999],\"a \\\"\\\\\":\"\u{fc} ]\"}");
    assert_eq!(AttributeValue::new(&u128::MAX).unwrap().parse::<u128>().unwrap(), u128::MAX);
}

#[test]
fn depth_limit_counts_only_open_arrays_and_objects() {
    AttributeValue::from_json(&format!("[{0},{0}]", nested(DEPTH_MAX - 1))).unwrap();
    AttributeValue::new(&nested(DEPTH_MAX + 1)).unwrap();
    for json in [format!(r#"{{"]":{}}}"#, nested(DEPTH_MAX)), nested(500_000)] {
        assert_eq!(AttributeValue::from_json(&json), Err(AttributeValueError::TooDeep));
    }
}

/// Also pins the encoding.
#[test]
fn stored_attribute_that_is_not_valid_json_is_rejected() {
    let record = |json: &[u8]| {
        let len = u32::try_from(json.len()).unwrap().to_be_bytes();
        Bytes::from([&[2, 0][..], &[0; 8], b"\0\0\0\x01\x01a\0", &len, json, &[0; 12]].concat())
    };
    assert_eq!(set("a", "x").encode_blind().unwrap(), record(br#""x""#));
    let deep = nested(DEPTH_MAX + 1);
    for json in [&b""[..], b"x", b"]", b"1 2", br#"1,"admin":true"#, b"\"\xff\"", br#""\ud800""#, deep.as_bytes()] {
        let read = Attributes::read([(stamp(1, 1), &record(json))]);
        assert_eq!(read, Err(RecordError::NotARecord(stamp(1, 1).dot)), "{json:?}");
    }
}

/// Encodes a record that sets `names` to 0, has a history of `actors`, and has evicted every marker.
fn crafted(names: std::ops::Range<usize>, actors: &[u64]) -> Bytes {
    let mut out = vec![FORMAT, 0];
    out.put_u64(0);
    out.put_u32(names.len().try_into().unwrap());
    for name in names {
        out.put_slice(format!("\x08{name:08}\0\0\0\0\x010").as_bytes());
    }
    out.put_u32(actors.len().try_into().unwrap());
    for actor in actors {
        out.put_u64(1);
        put_dot(&mut out, Dot::new(ActorId::new(*actor), 1));
    }
    out.put_u64(u64::MAX);
    out.into()
}

#[test]
fn decoder_and_writer_have_the_same_limits() {
    let read = |values: &[Bytes]| Attributes::read(values.iter().map(|value| (stamp(1, 1), value)));
    let actors: Vec<u64> = (100..).take(2 * VECTOR_ENTRIES_MAX).collect();
    assert!(read(&[crafted(0..0, &actors[..=VECTOR_ENTRIES_MAX])]).is_err());
    assert!(read(&[crafted(0..CHANGES_MAX + 1, &[])]).is_err());

    let siblings: Vec<_> = actors.chunks(VECTOR_ENTRIES_MAX).map(|half| crafted(0..CHANGES_MAX, half)).collect();
    let rewritten = RecordUpdate::default().apply_to(&read(&siblings).unwrap()).unwrap();
    assert_eq!(read(&[rewritten]).unwrap().iter().count(), CHANGES_MAX);
    let mut update = RecordUpdate::default();
    (0..=CHANGES_MAX).for_each(|name| update.remove(name.to_string()));
    assert_eq!(update.encode_blind(), Err(RecordError::TooManyChanges(CHANGES_MAX + 1)));
}

/// Compares the time for many siblings with that for the same attributes and actors in a few.
#[test]
#[expect(clippy::disallowed_types, clippy::disallowed_methods, reason = "the test compares running times")]
fn merge_time_does_not_grow_with_the_number_of_siblings() {
    const TOTAL: usize = 16_384;
    let time = |count: usize| {
        let each = TOTAL / count;
        let sibling = |number: usize| {
            let actors: Vec<u64> = (0..each).map(|actor| (100 + actor * count + number) as u64).collect();
            crafted(number * each..(number + 1) * each, &actors)
        };
        let siblings: Vec<_> = (0..count).map(sibling).collect();
        let run = |_| {
            let started = std::time::Instant::now();
            let merged = Attributes::read(siblings.iter().map(|value| (stamp(1, 1), value))).unwrap();
            assert_eq!(merged.iter().count(), TOTAL);
            started.elapsed()
        };
        (0..3).map(run).min().unwrap()
    };
    let few = time(4);
    let many = time(4_096);
    assert!(many < 10 * few, "{many:?} for many siblings, {few:?} for a few");
}

/// Returns the token of a read that has found a delete of the writes up to `stamp`.
fn token_after_delete(stamp: WriteStamp) -> Bytes {
    let times = ContextTimes { deleted_until: Some(stamp.hlc), ..ContextTimes::default() };
    let address = Address::new("t".into(), "k".into(), Bytes::new()).unwrap();
    CausalContext { times, ..CausalContext::default() }.to_unsigned_token(&address)
}

fn setting(name: &str) -> RecordUpdate {
    let mut update = RecordUpdate::default();
    update.set(name, 1);
    update
}

#[test]
fn i49_update_that_overlaps_a_delete_keeps_only_its_own_changes() {
    let names = |record: Attributes| to_map(&record).into_keys().collect::<Vec<_>>();
    let first = setting("email").encode_blind().unwrap();
    let update = setting("seen").apply_to(&Attributes::read([(stamp(1, 1), &first)]).unwrap()).unwrap();
    let update = (stamp(2, 2), &update);
    let token = token_after_delete(stamp(1, 1));
    assert_eq!(Attributes::read_item([update], &token).unwrap().map(names).unwrap(), ["seen"]);
    assert_eq!(Attributes::read_item([update], &token_after_delete(stamp(2, 2))), Ok(None));

    // Another update has replaced the tombstone before it met the first one.
    let next = setting("new").apply_to(&DeletedAttributes::of(&token).to_record()).unwrap();
    assert_eq!(names(Attributes::read([update, (stamp(3, 3), &next)]).unwrap()), ["new", "seen"]);

    let saved = DeletedAttributes::of(&token).remove_from(update.into()).unwrap();
    assert_eq!(names(Attributes::read([(stamp(2, 9), &saved)]).unwrap()), ["seen"]);
    assert_eq!(DeletedAttributes::of(&token).remove_from((stamp(1, 1), &first).into()), None);
    let plain = Bytes::from("plain");
    assert_eq!(DeletedAttributes::of(&token).remove_from((stamp(1, 1), &plain).into()), Some(plain));
}

#[test]
fn i49_restored_sibling_brings_back_only_its_own_attributes() {
    let names = |record: &Attributes| to_map(record).into_keys().collect::<Vec<_>>();
    let imported = setting("name").encode_blind().unwrap();
    let imported = StampedValue { is_restored: true, ..(stamp(1, 9), &imported).into() };
    let first = setting("email").encode_blind().unwrap();
    let update = setting("seen").apply_to(&Attributes::read([(stamp(2, 1), &first)]).unwrap()).unwrap();
    let siblings = [imported, (stamp(3, 2), &update).into()];
    let token = token_after_delete(stamp(2, 1));
    let read = Attributes::read_item(siblings, &token).unwrap().unwrap();
    assert_eq!(names(&read), ["name", "seen"]);

    let next = setting("new").apply_to(&read).unwrap();
    assert_eq!(names(&Attributes::read([(stamp(4, 3), &next)]).unwrap()), ["name", "new", "seen"]);

    let saved = siblings.map(|value| (value.stamp, DeletedAttributes::of(&token).remove_from(value).unwrap()));
    let restored = Attributes::read(saved.iter().map(|(stamp, value)| (*stamp, value))).unwrap();
    assert_eq!(names(&restored), ["name", "seen"]);
}

#[test]
fn changes_hash_is_pinned_and_covers_names_values_and_the_ttl() {
    let mut removal = RecordUpdate::default();
    removal.remove("a");
    let hashes = [setting("a"), setting("b"), removal].map(|update| update.changes_hash(None));
    let with_ttl = setting("a").changes_hash(Some(Expiry::EXPLICIT_NEVER));
    assert_eq!(hashes.into_iter().chain([with_ttl]).collect::<BTreeSet<_>>().len(), 4);
    assert_eq!(hashes[0], 10_220_169_696_049_259_335);
}
