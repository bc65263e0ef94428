//! Tests of hinted handoff: the choice of fallbacks for unreachable owners, and the storage and delivery of hints.

use quorate_protocol::wire::HintRequest;

use super::*;

#[test]
fn i7_hint_counts_toward_sloppy_write_and_is_reported_as_fallback() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    cluster.crash(owners[1]);
    cluster.crash(owners[2]);
    let reply = cluster.put(owners[0], &sloppy_put(&k, 1, "v", &Bytes::new())).unwrap_put();
    assert_eq!((reply.stored.primaries(), reply.stored.fallbacks()), (1, 2));
    let fallback = reply.stored.copies.iter().find(|copy| !copy.primary).unwrap();
    assert_eq!(
        fallback.node,
        cluster.views[0].layout.nodes()[fallbacks[0]],
        "expected the first fallback in the preference list"
    );
    let (key, record) = cluster.nodes[fallbacks[0]].disk.hints().remove(0);
    let target = key.hint_id().unwrap().target;
    assert_eq!(target, cluster.views[0].layout.nodes()[owners[1]]);
    assert!(Siblings::decode(&record).unwrap().knows(reply.dot), "the hint must contain the write's dot");
}

#[test]
fn i7_strict_write_stores_hints_but_does_not_count_them() {
    let KeyFixture { mut cluster, k, owners, .. } = five_nodes();
    cluster.crash(owners[1]);
    cluster.crash(owners[2]);
    let failure = cluster.put(owners[0], &put_request(&k, 1, "v", &Bytes::new())).unwrap_failure();
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    assert!(failure.message.contains("1 of 2"), "{failure}");
    assert_eq!(failure.stored.iter().filter(|copy| !copy.primary).count(), 2, "{failure:?}");
    assert_eq!(hint_count(&cluster), 2);
}

#[test]
fn delivered_hint_is_removed_only_after_target_fsyncs() {
    let KeyFixture { mut cluster, k, owners, .. } = five_nodes();
    cluster.crash(owners[2]);
    cluster.put(owners[0], &sloppy_put(&k, 1, "v", &Bytes::new())).unwrap_put();
    assert_eq!(hint_count(&cluster), 1);
    cluster.nodes[owners[2]].hold_fsync = true;
    cluster.boot(owners[2], false);
    cluster.deliver_all();
    cluster.step(Duration::from_millis(300));
    assert_eq!(cluster.stored_item(owners[2], &k).versions().len(), 1, "the hint must be delivered");
    assert_eq!(hint_count(&cluster), 1, "the hint must be kept until the target has fsynced it");
    cluster.nodes[owners[2]].hold_fsync = false;
    cluster.fsync(owners[2]);
    cluster.deliver_all();
    assert_eq!(hint_count(&cluster), 0);
    assert_eq!(cluster.stored_item(owners[2], &k), cluster.stored_item(owners[0], &k));
}

#[test]
fn hints_survive_fallback_restart() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    cluster.crash(owners[2]);
    cluster.put(owners[0], &sloppy_put(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.restart(fallbacks[0]);
    assert_eq!(
        cluster.nodes[fallbacks[0]].shard.as_ref().unwrap().hint_usage().0,
        1,
        "stored hints must be counted at startup"
    );
    cluster.boot(owners[2], false);
    run_handoff(&mut cluster);
    assert_eq!(hint_count(&cluster), 0);
    assert_eq!(cluster.stored_item(owners[2], &k).versions().len(), 1);
}

#[test]
fn hints_for_one_item_collapse_into_one() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    cluster.crash(owners[2]);
    for id in 1..=3 {
        cluster.put(owners[0], &sloppy_put(&k, id, &format!("v{id}"), &Bytes::new())).unwrap_put();
    }
    let kept = cluster.nodes[fallbacks[0]].disk.hints();
    assert_eq!(kept.len(), 1);
    assert_eq!(Siblings::decode(&kept[0].1).unwrap().versions().len(), 3);
}

#[test]
fn hint_updated_during_delivery_is_kept_for_next_pass() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    cluster.crash(owners[2]);
    cluster.put(owners[0], &sloppy_put(&k, 1, "first", &Bytes::new())).unwrap_put();
    cluster.boot(owners[2], false);
    cluster.deliver_all();
    // The second write reaches the fallback while the delivery of the first is still unacknowledged.
    cluster.nodes[owners[2]].hold_fsync = true;
    cluster.step(Duration::from_millis(300));
    let unresponsive = owners[2];
    cluster.drop_filter = Box::new(move |packet| packet.to == unresponsive && packet.from != unresponsive);
    cluster.put(owners[0], &sloppy_put(&k, 2, "second", &Bytes::new())).unwrap_put();
    cluster.step(Duration::from_secs(3));
    cluster.drop_filter = Box::new(|_| false);
    cluster.nodes[unresponsive].hold_fsync = false;
    cluster.fsync(unresponsive);
    cluster.deliver_all();
    assert_eq!(cluster.nodes[fallbacks[0]].disk.hints().len(), 1, "the hint must be kept for its undelivered version");
    run_handoff(&mut cluster);
    assert_eq!(hint_count(&cluster), 0);
    assert_eq!(cluster.stored_item(unresponsive, &k).versions().len(), 2);
}

#[test]
fn hint_rejected_by_full_fallback_does_not_count_toward_quorum() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    cluster.crash(owners[1]);
    cluster.crash(owners[2]);
    let large = "x".repeat(900);
    let mut rejected = None;
    for id in 1..20 {
        match cluster.put(owners[0], &sloppy_put(&k, id, &large, &Bytes::new())) {
            Response::Put(reply) => assert_eq!(reply.stored.primaries(), 1),
            Response::Failed(failure) => {
                rejected = Some(failure);
                break;
            }
            other => panic!("{other:?}"),
        }
    }
    let failure = rejected.expect("the hint size limit must eventually fail a write");
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    for at in fallbacks {
        let (_, bytes) = cluster.nodes[at].shard.as_ref().unwrap().hint_usage();
        assert!(bytes <= HINT_BYTES_MAX, "{bytes} bytes of hints");
    }
}

#[test]
fn hint_for_unresponsive_owner_is_stored_after_client_reply() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    let unresponsive = owners[2];
    cluster.drop_filter = Box::new(move |packet| packet.to == unresponsive);
    let reply = cluster.put(owners[0], &sloppy_put(&k, 1, "v", &Bytes::new())).unwrap_put();
    assert_eq!(reply.stored.primaries(), 2);
    assert_eq!(hint_count(&cluster), 0);
    cluster.step(Duration::from_secs(1));
    assert_eq!(cluster.nodes[fallbacks[0]].disk.hints().len(), 1);
    cluster.drop_filter = Box::new(|_| false);
    run_handoff(&mut cluster);
    assert_eq!(hint_count(&cluster), 0);
    assert_eq!(cluster.stored_item(unresponsive, &k), cluster.stored_item(owners[0], &k));
}

/// During a network partition that has not been detected yet, links appear to be up but no replies arrive. A client
/// that can reach only non-owners must still be able to write.
#[test]
fn sloppy_write_meets_deadline_when_all_owners_are_unresponsive() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    cluster.budget_ms = 2_000;
    cluster.put(fallbacks[0], &sloppy_put(&k, 1, "before", &Bytes::new())).unwrap_put();
    let cut = owners.clone();
    cluster.drop_filter = Box::new(move |packet| cut.contains(&packet.to) || cut.contains(&packet.from));
    let mut elapsed = Vec::new();
    for id in 2..6 {
        let started = cluster.now.instant;
        let reply = cluster.put(fallbacks[0], &sloppy_put(&k, id, "v", &Bytes::new())).unwrap_put();
        assert_eq!((reply.stored.primaries(), reply.stored.fallbacks()), (0, 2), "put {id}");
        elapsed.push(cluster.now.instant.since(started));
    }
    // Later requests wait less for owners that are already known to be unresponsive.
    assert!(elapsed[1..].iter().all(|later| *later < elapsed[0]), "{elapsed:?}");
    cluster.drop_filter = Box::new(|_| false);
    run_handoff(&mut cluster);
    assert_eq!(hint_count(&cluster), 0);
    let visible = values(&cluster.get(owners[0], &k, 3).unwrap_get());
    assert_eq!(visible, ["before", "v", "v", "v", "v"]);
}

/// I2 (fallbacks coordinate last). `riak_kv` lost writes in this scenario: the fallback's second put had a dot whose
/// history the replicas did not know.
#[test]
fn i2_fallback_puts_before_and_after_handoff_both_survive() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    cluster.crash_all(&owners);
    let first = cluster.put(fallbacks[0], &sloppy_put(&k, 1, "first", &Bytes::new())).unwrap_put();
    assert_eq!(first.stored.primaries(), 0);
    // The first owner restarts, receives the hint and crashes again.
    cluster.boot(owners[0], false);
    run_handoff(&mut cluster);
    assert_eq!(cluster.stored_item(owners[0], &k).versions().len(), 1);
    cluster.crash(owners[0]);
    let second = cluster.put(fallbacks[0], &sloppy_put(&k, 2, "second", &Bytes::new())).unwrap_put();
    assert_ne!(first.dot.actor(), second.dot.actor(), "the actor must rotate after the handoff");
    // A client reads from replicas that may have seen only the second write, and overwrites the result.
    let kept: Vec<usize> = (0..5).filter(|at| !cluster.nodes[*at].disk.hints().is_empty()).collect();
    assert!(!kept.is_empty());
    cluster.boot(owners[1], false);
    cluster.boot(owners[2], false);
    run_handoff(&mut cluster);
    let seen = cluster.get(owners[1], &k, 2).unwrap_get();
    cluster.put(owners[1], &put_request(&k, 3, "third", &seen.token)).unwrap_put();
    cluster.boot(owners[0], false);
    run_handoff(&mut cluster);
    let all = values(&cluster.get(owners[0], &k, 3).unwrap_get());
    let visible = values(&seen);
    assert!(all.contains(&"third".to_owned()), "{all:?}");
    assert!(visible.contains(&"first".to_owned()) || all.contains(&"first".to_owned()), "{visible:?}, then {all:?}");
}

#[test]
fn i2_fallback_coordinates_only_when_no_owner_replies() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    let reply = cluster.put(fallbacks[0], &sloppy_put(&k, 1, "v", &Bytes::new())).unwrap_put();
    assert!(reply.stored.primaries() >= 2, "an owner must coordinate: {reply:?}");
    cluster.crash(owners[0]);
    cluster.crash(owners[1]);
    let reply = cluster.put(fallbacks[1], &sloppy_put(&k, 2, "w", &Bytes::new())).unwrap_put();
    assert_eq!((reply.stored.primaries(), reply.stored.fallbacks()), (1, 2), "the remaining owner must coordinate");
}

#[test]
fn fallback_does_not_coordinate_a_strict_write() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    cluster.crash_all(&owners);
    let failure = cluster.put(fallbacks[0], &put_request(&k, 1, "v", &Bytes::new())).unwrap_failure();
    assert!(failure.message.contains("cannot reach any owner"), "{failure}");
    assert_eq!(hint_count(&cluster), 0);
}

#[test]
fn sloppy_read_finds_hints_and_strict_read_reports_missing_owners() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    cluster.crash_all(&owners);
    cluster.put(fallbacks[0], &sloppy_put(&k, 1, "v", &Bytes::new())).unwrap_put();
    for at in &fallbacks {
        assert_eq!(values(&sloppy_get(&mut cluster, *at, &k).unwrap_get()), ["v"], "at {at}");
    }
    assert!(cluster.get(fallbacks[0], &k, 2).unwrap_failure().message.contains("cannot reach any owner"));
}

#[test]
fn i4_empty_fallback_reply_does_not_prove_absence() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    cluster.put(owners[0], &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.crash_all(&owners);
    let failure = sloppy_get(&mut cluster, fallbacks[0], &k).unwrap_failure();
    assert_eq!(failure.code, FailureCode::QuorumNotMet, "{failure}");
}

#[test]
fn sloppy_read_repairs_stale_replica_before_replying() {
    let KeyFixture { mut cluster, k, owners, .. } = five_nodes();
    let behind = owners[0];
    cluster.drop_filter = Box::new(move |packet| packet.to == behind && packet.frame.kind() == Some(Kind::Merge));
    cluster.put(owners[1], &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.drop_filter = Box::new(|_| false);
    assert!(cluster.stored_item(behind, &k).is_empty());
    assert_eq!(values(&sloppy_get(&mut cluster, behind, &k).unwrap_get()), ["v"]);
    assert_eq!(cluster.stored_item(behind, &k).versions().len(), 1);
    let repairs: u64 =
        cluster.nodes.iter().filter_map(|node| node.shard.as_ref()).map(|s| s.counters().read_repairs).sum();
    assert!(repairs >= 1);
}

#[test]
fn hint_with_invalid_target_or_recipient_is_rejected() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    cluster.put(owners[0], &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    let record = cluster.stored_item(owners[0], &k).to_record();
    let header = Header::new(Kind::Hint, 7, 100, cluster.views[0].layout.id());
    let now = cluster.now;
    let node = |at: usize| cluster.views[0].layout.nodes()[at];
    let cases = [
        (fallbacks[0], NodeId::new(99), "the target is not a member"),
        (fallbacks[0], node(fallbacks[1]), "the target is not an owner"),
        (owners[0], node(owners[1]), "the recipient is an owner"),
    ];
    for (to, target, case) in cases {
        let hint = HintRequest { target, address: k.clone(), record: record.clone() };
        let frame = Frame::new(header, hint.to_body());
        let node = &mut cluster.nodes[to];
        let id = SourceId::new(u64::try_from(owners[2]).unwrap());
        let source = Source::new(id, now.instant);
        node.shard.as_mut().unwrap().handle_request(now, source, frame.into(), &mut node.disk);
        cluster.run_turn(to);
        let reply = cluster.network.pop_back().unwrap();
        assert_eq!(reply.frame.kind(), Some(Kind::Error), "{case}");
    }
    assert_eq!(hint_count(&cluster), 0);
}
