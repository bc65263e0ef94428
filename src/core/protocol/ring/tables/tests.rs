//! Tests of table settings: merging, encoding and limits.

use proptest::prelude::*;

use super::*;

fn name(text: &str) -> TableName {
    TableName::new(text.to_owned().into()).unwrap()
}

fn any_settings() -> impl Strategy<Value = Option<TableSettings>> {
    let policy = prop_oneof![Just(ConflictPolicy::Siblings), Just(ConflictPolicy::LastWriterWins)];
    let quorum = prop::option::of(prop_oneof![Just(Strictness::Strict), Just(Strictness::Sloppy)]);
    let settings = (policy, prop::option::of(1_u64..3), prop::option::of(1_u16..3), quorum);
    prop::option::of(settings.prop_map(|(conflicts, ttl_ms, versions, quorum)| TableSettings {
        conflicts,
        ttl_ms,
        versions,
        quorum,
    }))
}

fn any_tables() -> impl Strategy<Value = Tables> {
    let entry = ("[abc]", 0_u64..4, any_settings(), "[xy]");
    prop::collection::vec(entry, 0..5).prop_map(|entries| {
        let entry = |(name, stamp, settings, author)| {
            (name, TableEntry { stamp: Hlc::from_bits(stamp), settings, author, reserved: 0 })
        };
        Tables(entries.into_iter().map(entry).collect())
    })
}

proptest! {
    #[test]
    fn tables_join_as_a_semilattice(a in any_tables(), b in any_tables(), c in any_tables()) {
        let join = |a: &Tables, b: &Tables| a.clone().join(b.clone());
        prop_assert_eq!(join(&a, &a), a.clone());
        prop_assert_eq!(join(&a, &b), join(&b, &a));
        prop_assert_eq!(join(&join(&a, &b), &c), join(&a, &join(&b, &c)));
        prop_assert_eq!(a.digest() == b.digest(), a == b);
    }

    #[test]
    fn tables_round_trip(tables in any_tables()) {
        let record = tables.to_record();
        prop_assert_eq!(Tables::from_record(&record), Ok(tables));
        prop_assert!(Tables::from_record(&record[..record.len() - 1]).is_err());
        prop_assert!(Tables::from_record(&[record.as_ref(), &[0]].concat()).is_err());
    }

    #[test]
    fn change_supersedes_the_previous_entry_regardless_of_clocks(
        known in any_tables(),
        settings in any_settings(),
        wall_time in 0_u64..3,
    ) {
        let change = known.change(&name("a"), settings, "ann", WallTime::from_millis(wall_time)).unwrap();
        for joined in [known.clone().join(change.clone()), change.clone().join(known.clone())] {
            prop_assert_eq!(joined.entry("a"), change.entry("a"));
            prop_assert_eq!(joined.settings("a"), settings.unwrap_or_default());
        }
    }
}

const NOW: WallTime = WallTime::from_millis(1_800_000_000_000);

/// A node whose clock reads 2096 changes a table. With plain wall-clock timestamps, the table could not be changed
/// again before that year.
#[test]
fn future_timestamp_does_not_block_later_table_changes() {
    let lww = TableSettings { conflicts: ConflictPolicy::LastWriterWins, ..TableSettings::default() };
    let far = WallTime::from_millis(4_000_000_000_000);
    let wrong = Tables::default().change(&name("carts"), Some(lww), "ann", far).unwrap();
    let corrected = wrong.change(&name("carts"), Some(TableSettings::default()), "bob", NOW).unwrap();
    assert_eq!(wrong.join(corrected).settings("carts"), TableSettings::default());
    let last = TableEntry { stamp: Hlc::MAX, settings: None, author: String::new(), reserved: 0 };
    let frozen = Tables(BTreeMap::from([("carts".to_owned(), last)]));
    assert_eq!(frozen.change(&name("carts"), None, "ann", NOW), Err(TablesError::LastStamp));
}

#[test]
fn dropped_table_name_is_reusable_without_its_old_settings() {
    let settings = TableSettings { ttl_ms: Some(1), ..TableSettings::default() };
    let created = Tables::default().change(&name("carts"), Some(settings), "ann", NOW).unwrap();
    let dropped = created.clone().join(created.change(&name("carts"), None, "ann", NOW).unwrap());
    assert_eq!((dropped.settings("carts"), dropped.iter().count()), (TableSettings::default(), 0));
    // A member that was down still has the old entry.
    assert_eq!(created.clone().join(dropped.clone()), dropped);
    let other = TableSettings { versions: Some(4), ..TableSettings::default() };
    let again = dropped.change(&name("carts"), Some(other), "bob", NOW).unwrap();
    assert_eq!(created.join(again).join(dropped).settings("carts"), other);
}

#[test]
fn out_of_range_settings_are_rejected_with_the_limit() {
    let change = |settings| Tables::default().change(&name("t"), Some(settings), "ann", NOW).unwrap_err().to_string();
    let ttl = change(TableSettings { ttl_ms: Some(0), ..TableSettings::default() });
    assert_eq!(ttl, "invalid TTL of 0 ms; use 1 ms to 3653 days, or omit it");
    let versions = change(TableSettings { versions: Some(VERSIONS_KEPT_MAX + 1), ..TableSettings::default() });
    assert_eq!(versions, "cannot keep 1001 versions of a cell; use 1 to 1000");
}

#[test]
fn dropped_table_frees_its_slot_but_keeps_its_name() {
    let tables = |count| Tables::initial((0..count).map(|at| (format!("t{at}"), ConflictPolicy::Siblings)));
    let create = |tables: &Tables, text| tables.change(&name(text), Some(TableSettings::default()), "ann", NOW);
    let full = tables(Tables::CONFIGURED_MAX);
    assert_eq!(create(&full, "new"), Err(TablesError::Full));
    let freed = full.clone().join(full.change(&name("t1"), None, "ann", NOW).unwrap());
    let refilled = freed.clone().join(create(&freed, "new").unwrap());
    assert_eq!(create(&refilled, "t1"), Err(TablesError::Full));

    let mut many = tables(Tables::NAMES_MAX);
    many.0.values_mut().for_each(|entry| entry.settings = None);
    assert_eq!(create(&many, "new"), Err(TablesError::TooManyNames));
    assert!(create(&many, "t1").is_ok());
}

#[test]
fn reservation_is_encoded_and_survives_a_merge_with_an_older_copy() {
    let settings = TableSettings { quorum: Some(Strictness::Strict), ..TableSettings::default() };
    let old = Tables::default().change(&name("t~2"), Some(settings), "ann", NOW).unwrap();
    let new = old.reserve(|other| other.as_str() == "t.cas");
    assert_eq!(Tables::from_record(&new.to_record()).as_ref(), Ok(&new));
    assert_ne!(new.digest(), old.digest());
    assert_eq!(new.clone().join(old.clone()), new);
    assert_eq!(old.join(new.clone()), new);
}

#[test]
fn name_is_reserved_only_if_all_its_writers_may_read_the_holder() {
    let grant = |policy: &AccessPolicy, principal: &str, pattern: &str, level| {
        let patterns = [format!("table:{pattern}").parse().unwrap()];
        policy.clone().join(policy.grant_change(&principal.parse().unwrap(), &patterns, Some(level), NOW))
    };
    for holder in name("t").similar_names().chain([name("t")]) {
        let tables = Tables::default().change(&holder, Some(TableSettings::default()), "ann", NOW).unwrap();
        let tables = tables.reserve(|_| true);
        assert!(tables.filter(|_| true).needs_reservation(), "clients must not see the reservations");
        for other in holder.similar_names() {
            let is_reserved = |policy| ReservedNames::new(&tables, policy).holder(&other) == Some(&holder);
            let reader = grant(&AccessPolicy::default(), "bob", other.as_str(), AccessLevel::Read);
            let writer = grant(&reader, "bob", other.as_str(), AccessLevel::Write);
            let informed = grant(&writer, "bob", holder.as_str(), AccessLevel::Read);
            let by_prefix = grant(&informed, "*", &format!("{other:?}*"), AccessLevel::Write);
            let expected = [true, false, true, holder.as_str().starts_with(other.as_str())];
            assert_eq!([&reader, &writer, &informed, &by_prefix].map(is_reserved), expected, "{holder:?} {other:?}");
        }
    }
}
