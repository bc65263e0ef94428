//! Tests of the entries that linearizable items get in the feed logs.

use super::*;
use crate::tests::feed::states_of;

fn logged(s: &mut Scenario) -> [Vec<LoggedState>; 3] {
    s.cluster.deliver_all();
    [0, 1, 2].map(|at| states_of(&mut s.cluster, at, "t.cas", LogStart::Beginning))
}

#[test]
fn owners_log_writes_and_expiry_but_no_promise_or_failed_condition() {
    let mut s = Scenario::new(three_nodes());
    // A repeat proposes a receipt even if its condition fails.
    let failing = s.request(Condition::Present, Change::Delete);
    assert_eq!(decision(s.repeat(0, &ALL, &failing)).outcome, Outcome::ConditionFailed);
    assert!(s.stored(0).is_deleted() && logged(&mut s).iter().all(Vec::is_empty));

    let deleted = s.delete().revision;
    let expires_at = Expiry::after(Duration::from_secs(1), s.cluster.now.wall_time).unwrap();
    let put = Change::Put { value: "v".into(), expires_at, preserved_time: None };
    let written = s.write(1, &ALL, Condition::None, put).revision;
    s.cluster.deliver_all();
    s.cluster.now.wall_time =
        quorate_protocol::types::WallTime::from_millis(s.cluster.now.wall_time.as_millis() + 2_000);
    s.cluster.sample_clocks(0);
    let expired = s.get().revision().unwrap();
    let expected = [deleted, written, expired].map(LoggedState::Revision);
    assert_eq!(logged(&mut s), [(); 3].map(|()| expected.to_vec()));
}

#[test]
fn i33_replayed_write_is_logged_by_its_quorum() {
    check(&[InjectedBug::OnlyChangesLogged], [1, 1, 1], |s| {
        let request = s.request(Condition::None, Change::add(1));
        let revision = LoggedState::Revision(decision(s.repeat(0, &ALL, &request)).revision);
        let before = logged(s);
        assert!(decision(s.repeat(0, &ALL, &request)).replayed);
        let after = logged(s);
        [0, 1, 2].map(|at| after[at][before[at].len()..].iter().filter(|logged| **logged == revision).count())
    });
}

#[test]
fn vote_for_a_stored_proposal_waits_for_the_fsync_of_its_row() {
    let mut s = Scenario::new(TestCluster::new(3, 3, Durability::Sync));
    s.add(0, &ALL);
    s.add(0, &ALL);
    s.cluster.deliver_all();
    s.send_add(0, 1);
    let accept = s
        .cluster
        .network
        .iter()
        .find(|packet| packet.to == 1 && packet.frame.kind() == Some(Kind::Accept))
        .unwrap()
        .clone();
    s.cluster.deliver_all();
    s.cluster.nodes[1].hold_fsync = true;
    s.cluster.deliver(accept);
    assert!(s.cluster.network.is_empty());
    s.cluster.fsync(1);
    assert_eq!(s.cluster.network[0].frame.kind(), Some(Kind::Vote));
    assert_eq!(logged(&mut s).map(|states| states.len()), [3, 4, 3]);
}
