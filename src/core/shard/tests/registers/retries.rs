//! Tests of I18 (conditional writes are exactly-once) and I19 (revisions never repeat).

use quorate_protocol::register::ReceiptKey;
use quorate_protocol::types::BUCKETS_TABLE;

use super::*;

#[test]
fn add_completed_by_another_owner_counts_once() {
    check(&[InjectedBug::OmitCallerReceipts], [Some(11), Some(11), Some(12)], |s| {
        let request = s.request(Condition::None, Change::add(10));
        let first = s.send(0, &request);
        s.deliver(first, &[Kind::Accept], &[0, 1]);
        [number(s.repeat(2, &[1, 2], &request)), number(s.finish(first, &ALL)), s.add(0, &ALL)]
    });
}

#[test]
fn late_first_attempt_does_not_apply_after_failed_retry() {
    check(&[InjectedBug::OmitFailureReceipts], Outcome::ConditionFailed, |s| {
        let request = s.request(Condition::Absent, Change::put("7"));
        assert_eq!(decision(s.repeat(1, &ALL, &request)).outcome, Outcome::ConditionFailed);
        s.delete();
        let first = s.send(0, &request);
        decision(s.finish(first, &ALL)).outcome
    });
}

#[test]
fn i18_resolved_proposal_never_applies() {
    check(&[], ([Outcome::Canceled; 2], Some(2)), |s| {
        let request = s.request(Condition::None, Change::add(10));
        let first = s.send(0, &request);
        let resolve = UpdateRequest::new(s.k.clone(), request.write_id, Condition::None, Change::Resolve);
        let replies = [s.repeat(1, &[1, 2], &resolve), s.finish(first, &ALL)];
        (replies.map(|reply| decision(reply).outcome), s.add(0, &ALL))
    });
}

#[test]
fn i18_write_whose_receipt_was_evicted_is_not_applied_again() {
    check(&[InjectedBug::IgnoreReceiptHorizon], (None, Some(13)), |s| {
        let request = s.request(Condition::None, Change::add(10));
        s.repeat(0, &ALL, &request);
        s.cluster.jump_time(Duration::from_secs(400));
        assert_eq!(number(s.repeat(1, &ALL, &request)), Some(11), "only a write evicts receipts");
        s.add(0, &ALL);
        (number(s.repeat(0, &ALL, &request)), s.add(0, &ALL))
    });
}

/// Node 3 is no owner, so it forwards both attempts.
#[test]
fn object_store_recognizes_a_forwarded_caller_for_half_an_hour() {
    check_with_nodes(4, &[], [true, false], |s| {
        s.k = table_address(BUCKETS_TABLE, "k");
        let is_replayed = |s: &mut super::Scenario| {
            let write_id = WriteId::generate(s.cluster.now.wall_time, u64::MAX);
            let body = UpdateRequest::new(s.k.clone(), write_id, Condition::None, Change::Delete).to_body();
            let mark = |header: Header| header.with_receipt_key(ReceiptKey::Caller);
            let id = s.cluster.send_with_header(3, Kind::Update, body.into(), mark);
            decision(s.finish(id, &ALL)).replayed
        };
        assert!(!is_replayed(s));
        [29, 2].map(|minutes| {
            s.cluster.jump_time(Duration::from_mins(minutes));
            s.delete();
            is_replayed(s)
        })
    });
}

#[test]
fn i18_write_whose_receipt_was_purged_is_not_applied_again() {
    check(&[InjectedBug::ForgetPurgedReceipts], (None, Some(1)), |s| {
        let request = s.request(Condition::None, Change::add(10));
        s.repeat(0, &ALL, &request);
        s.delete();
        s.cluster.purge();
        (number(s.repeat(0, &ALL, &request)), s.add(0, &ALL))
    });
}

#[test]
fn i18_only_a_write_that_was_never_proposed_is_reported_as_not_applied() {
    check(&[InjectedBug::ReportUnknownAsNotApplied], [FailureCode::QuorumNotMet, FailureCode::NotApplied], |s| {
        let ids = [10, 100].map(|delta| s.send_add(0, delta));
        (1..3).for_each(|at| s.cluster.crash(at));
        let codes = ids.map(|id| s.cluster.wait_response(id).unwrap_failure().code);
        s.cluster.boot(1, false);
        assert_eq!(number(s.read(1, &ALL)), Some(11));
        codes
    });
}

#[test]
fn i18_forwarder_does_not_rule_out_an_unanswered_attempt() {
    check_with_nodes(4, &[], [FailureCode::TimedOut, FailureCode::NotApplied], |s| {
        let unanswered = s.send_add(3, 10);
        let first = s.cluster.network.iter().find(|packet| packet.frame.kind() == Some(Kind::Update)).unwrap().to;
        for at in [(first + 1) % 3, first] {
            s.cluster.crash(at);
        }
        [unanswered, s.send_add(3, 100)].map(|id| s.finish(id, &ALL).unwrap().unwrap_failure().code)
    });
}

/// The first attempt fails its condition, and a repeat that the forwarder sent in the meantime applies.
#[test]
fn i18_forwarder_ignores_the_first_reply_after_a_repeat() {
    check_with_nodes(4, &[InjectedBug::AcceptFirstAttemptReply], Outcome::Applied, |s| {
        let request = s.request(Condition::Absent, Change::put("7"));
        let id = s.send(3, &request);
        s.run(id, |packet| packet.to != 3 && !packet.frame.header.is_repeat());
        s.write(0, &[0, 1, 2], Condition::None, Change::Delete);
        decision(s.finish(id, &ALL)).outcome
    });
}

#[test]
fn revision_rises_across_purging() {
    check(&[InjectedBug::ForgetPurgedRevision, InjectedBug::BallotBelowCut], (true, true), |s| {
        s.add(1, &ALL);
        let (deleted, tombstone) = (s.delete().revision, s.stored(0).proposal_id());
        s.cluster.purge();
        assert_nothing_stored(&s.cluster);
        let absent = s.get().revision().unwrap();
        let created = s.write(0, &ALL, Condition::Revision(absent), Change::put("v")).revision;
        // A slower owner may still hold the tombstone, which must not win a merge.
        (deleted < absent && absent < created, s.stored(0).proposal_id() > tombstone)
    });
}

#[test]
fn i19_replica_does_not_recover_from_owners_in_a_later_purge_epoch() {
    check(&[InjectedBug::RecoverFromLaterEpoch], [true, false], |s| {
        s.cluster.nodes[2].drops_gossip = true;
        assert!(s.cluster.next_epoch());
        [true, false].map(|drops_gossip| {
            s.cluster.nodes[2].drops_gossip = drops_gossip;
            s.cluster.crash(2);
            s.cluster.boot(2, true);
            s.cluster.inject_bug(s.bug);
            run_exchanges(&mut s.cluster);
            shard(&s.cluster, 2).is_unverified()
        })
    });
}
