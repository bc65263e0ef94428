//! Writes with a revision floor, as a restore sends them.

use super::*;

fn write_above(s: &mut Scenario, floor: Revision, change: Change) -> Option<Response> {
    let request = UpdateRequest { revision_floor: Some(floor), ..s.request(Condition::None, change) };
    let id = s.send(0, &request);
    s.finish(id, &ALL)
}

#[test]
fn i19_revision_floor_outlasts_purging_and_affects_no_other_item() {
    let mut s = Scenario::new(three_synced_nodes(Durability::Os));
    let deleted = decision(write_above(&mut s, Revision::FLOOR_MAX, Change::Delete)).revision;
    assert!(deleted > Revision::FLOOR_MAX);
    let neighbor = Address::new("t.cas".into(), "k".into(), "neighbor".into()).unwrap();
    let restored = std::mem::replace(&mut s.k, neighbor);
    assert!(s.delete().revision < Revision::FLOOR_MAX);
    s.cluster.purge();
    assert!((0..3).all(|at| s.stored(at).is_empty()));
    assert!(s.cluster.purge_state().cut.to_bits() < Revision::FLOOR_MAX.as_u64());
    s.k = restored;
    assert!(s.write(1, &ALL, Condition::Absent, Change::put("v")).revision > deleted);
}

#[test]
fn write_times_follow_the_clock_when_revisions_are_far_ahead() {
    let mut s = Scenario::new(three_synced_nodes(Durability::Os));
    let began = s.cluster.now.wall_time;
    decision(write_above(&mut s, Revision::FLOOR_MAX, Change::put("1")));
    let first = s.get().versions[0].write_time();
    assert_eq!(s.add(0, &ALL), Some(2));
    let second = s.get().versions[0].write_time();
    assert!(began <= first.wall_time() && first < second && second.wall_time() <= s.cluster.now.wall_time);
}

#[test]
fn floor_is_rejected_above_the_limit_on_additions_and_in_ordinary_tables() {
    let mut s = Scenario::new(three_synced_nodes(Durability::Os));
    let too_high = Revision::FLOOR_MAX.as_u64() + 1;
    for (table, floor, change) in
        [("t.cas", too_high, Change::Delete), ("t.cas", 1, Change::add(1)), ("t", 1, Change::Delete)]
    {
        s.k = table_address(table, "k");
        let failure = write_above(&mut s, Revision::new(floor), change).unwrap().unwrap_failure();
        assert_eq!(failure.code, FailureCode::BadInput, "{failure}");
    }
}
