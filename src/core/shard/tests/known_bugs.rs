//! Bugs found in other systems, and the tests that check Quorate for the same failures.
//!
//! Entries `1` to `20` are general failures, and `c1` to `c13` are failures of causality tracking. The cited tests can
//! be anywhere in the workspace; `tests/tidy.rs` checks that they exist.
//!
//! - **1** Riak 2013: LWW dropped concurrent writes at every quorum setting. Tests:
//!   `concurrent_writes_all_survive_unless_table_is_lww`.
//! - **2** `riak_kv`#679, #1094, #1643: a counter was reused after data loss, so new writes were discarded as obsolete.
//!   Tests: `i1_lost_disk_does_not_reuse_dots`, `restored_backup_does_not_reuse_dots`,
//!   `corrupt_copy_is_repaired_and_quarantined_and_actor_rotates`, `replica_that_regains_lost_item_uses_new_actor`.
//! - **3** `riak_kv`#1094 ("doomstone"): a late hint with a purged tombstone deleted a newer value. Tests:
//!   `leftover_tombstone_does_not_delete_a_value_written_after_the_purge`,
//!   `frame_fence_rejects_a_deleted_value_that_arrives_after_the_purge`,
//!   `drain_rule_waits_for_a_hint_with_the_deleted_value`.
//! - **4** `riak_kv`#847: a handoff was not retried until a restart, and the old hint then overwrote a newer value.
//!   Tests: `failed_handoff_is_retried_and_late_hint_overwrites_nothing`.
//! - **5** `riak_core`#349: a partition was opened twice. Tests:
//!   `second_open_of_a_directory_fails_and_names_the_holder`, `directory_stays_locked_while_partitions_are_created`.
//! - **6** Cassandra 2013: clock skew lost writes, and rows were torn. Tests:
//!   `wall_clock_does_not_order_writes_in_siblings_table`, `lww_write_after_read_wins_despite_clock_skew`,
//!   `lww_item_with_future_timestamp_stays_writable_and_deletable`, `failed_commit_is_final_for_every_shard`.
//! - **7** Cassandra: a node that was down for longer than the tombstone grace period resurrected deleted data. Tests:
//!   `unreachable_member_blocks_purging_indefinitely`.
//! - **8** Scylla (Jepsen 2020): membership changes caused split brain and lost writes. Tests:
//!   `concurrent_layout_changes_converge`, `last_node_of_stale_replica_set_does_not_promote_itself`.
//! - **9** Scylla #14991: stale gossip made a removed node an owner again. Tests: `i11_removal_is_permanent`,
//!   `gossip_about_and_from_unknown_nodes_is_counted_and_ignored`.
//! - **10** Aerospike 3.99 (Jepsen 2018): process pauses and clock skew lost updates, and a write reported as failed
//!   was applied. Tests: `paused_coordinator_neither_acknowledges_nor_drops_writes`,
//!   `i7_failed_write_reports_stored_copies`, `i3_retry_at_any_owner_returns_original_dot`,
//!   `paused_node_counts_a_stall_and_suspects_no_peer`.
//! - **11** Redis Sentinel 2013: a leader failover lost acknowledged writes. Not applicable: Quorate has no leader and
//!   no failover, because any owner can coordinate.
//! - **12** NATS 2.12 (Jepsen 2025): writes were acknowledged before the fsync, and one flipped bit caused other
//!   replicas to drop data. Tests: `i7_acks_wait_for_fsync`, `acknowledged_writes_survive_a_crash_of_all_nodes`,
//!   `i5_corrupt_copy_is_neither_returned_nor_replicated`,
//!   `corrupt_sst_files_are_never_served_and_are_salvaged_without_a_restart`.
//! - **13** Garage before 0.10: read-after-write consistency did not hold during a layout change. Tests:
//!   `replica_with_different_config_does_not_count_toward_quorum`,
//!   `strict_read_during_move_waits_for_write_back_to_pending_set`.
//! - **14** `RethinkDB` 2.2 (Jepsen 2016): reconfiguration during a network partition lost data. Tests:
//!   `conflicting_layouts_in_evenly_split_cluster_lose_nothing`.
//! - **15** memberlist#311: live members stayed marked as dead after a mass restart. Tests:
//!   `cluster_converges_quickly_after_a_mass_restart`, `node_with_a_lost_generation_supersedes_its_old_version`.
//! - **16** foca#25: two members replied to each other's failure reports in an endless loop. Tests:
//!   `mutual_accusations_end_and_traffic_stays_bounded`.
//! - **17** chitchat#161, quickwit#6653: dead incarnations accumulated until the gossip digest exceeded its size limit.
//!   Tests: `ten_thousand_restarts_do_not_grow_the_table`.
//! - **18** Turso #4899: after a crash between writing the log and the database, recovery discarded the log. Tests:
//!   `torn_log_loses_only_its_tail`, `crash_at_any_step_of_a_swap_loses_nothing`.
//! - **19** CORDS (FAST 2017), eight systems: repair spread one corrupt block to other replicas. Tests:
//!   `i5_corrupt_copy_is_neither_returned_nor_replicated`, `exchange_with_many_corrupt_items_does_not_overflow_stack`,
//!   `i5_repair_waits_while_an_owner_is_down_or_unverified`, `store_survives_corruption_in_any_part_of_a_table_file`.
//! - **20** fsync failures (ATC 2020), five systems: a failed fsync was retried and falsely reported success. Tests:
//!   `fsync_error_is_final`, `i6_failed_commit_acknowledges_nothing`.
//! - **c1** `riak_kv`#679: a coordinator that lost its disk reused dots. Tests: `i1_lost_disk_does_not_reuse_dots`.
//! - **c2** `riak_kv`#1094, #1040: the "doomstone" of entry 3. Tests:
//!   `leftover_tombstone_does_not_delete_a_value_written_after_the_purge`.
//! - **c3** `riak_kv`#1643: a replica that received a lost item again continued from a counter that it had already
//!   used. Tests: `replica_that_regains_lost_item_uses_new_actor`.
//! - **c4** `riak_kv`#1865: two partitions that started in the same tick shared an actor. Tests:
//!   `nodes_started_simultaneously_use_different_actors`, `actor_is_not_reused_after_restart`,
//!   `missing_record_gets_a_new_actor`.
//! - **c5** `riak_kv`#1813: each recipient gave a tombstone a new dot, so it was replicated forever. Tests:
//!   `replicated_tombstone_keeps_its_dot_and_traffic_stops`.
//! - **c6** `riak_kv`#1046, #838: a forwarded put was coordinated twice and became its own sibling. Tests:
//!   `forwarded_write_gets_one_dot`.
//! - **c7** `riak_kv`#1754: a retry after a lost response duplicated or lost the write. Tests:
//!   `i3_retry_at_any_owner_returns_original_dot`, `i3_late_retry_does_not_resurrect_replaced_value`,
//!   `i3_write_with_duplicate_dots_is_returned_once`.
//! - **c8** `riak_kv`#127: a partition that moved to another node and back continued with a stale counter. See H13
//!   (moves rotate actors). Related test: `fallback_write_after_move_does_not_cover_its_earlier_write`.
//! - **c9** `riak_kv`#1777, #1336, #311, #1850, #330: race conditions in tombstone purging. Tests:
//!   `write_that_races_with_the_purge_of_its_key_survives`, `lost_gossip_is_sent_again`,
//!   `repair_rule_waits_for_an_owner_that_missed_the_delete`, `replicated_tombstone_keeps_its_dot_and_traffic_stops`,
//!   `deleted_item_is_purged_by_all_owners_even_after_a_restart`.
//! - **c10** `riak_kv`#1684: replicas expired a value at different times, and repair resurrected it. Tests:
//!   `expired_value_becomes_a_tombstone_and_is_purged`, `expired_form_wins_the_join`.
//! - **c11** Riak, Dynamo section 4.4: pruned version vectors turned replaced versions into siblings of their
//!   successors. Tests: `vector_with_many_actors_is_not_truncated`,
//!   `entries_below_the_horizon_are_pruned_by_all_owners`.
//! - **c12** K2V: restoring a snapshot rolled a node's counter back while keeping its identity. Tests:
//!   `restored_backup_does_not_reuse_dots`.
//! - **c13** Riak buckets with LWW: the lost concurrent writes of entry 1. Tests:
//!   `concurrent_writes_all_survive_unless_table_is_lww`.

use std::cell::Cell;
use std::collections::BTreeSet;

use super::*;

/// Riak 2013 (aphyr 285): 30 to 70% of the acknowledged writes of concurrent clients were lost, although every write
/// required all replicas. In Quorate, only a table that opts into LWW discards concurrent writes.
#[test]
fn concurrent_writes_all_survive_unless_table_is_lww() {
    let mut cluster = three_nodes();
    let (kept, latest) = (address("k"), table_address("latest", "k"));
    for round in 0..4 {
        let mut request_ids = Vec::new();
        for at in 0..3_usize {
            let id = 1 + round * 6 + at as u128 * 2;
            for (key, id) in [(&kept, id), (&latest, id + 1)] {
                let put = put_request(key, id, &format!("v{id}"), &Bytes::new()).strict(3);
                request_ids.push(cluster.send_put(at, &put));
            }
        }
        cluster.deliver_all();
        for id in request_ids {
            assert_eq!(cluster.wait_response(id).unwrap_put().stored.primaries(), 3);
        }
    }
    for at in 0..3 {
        assert_eq!(cluster.get(at, &kept, 3).unwrap_get().versions.len(), 12, "all twelve writes must survive");
        assert_eq!(cluster.get(at, &latest, 3).unwrap_get().versions.len(), 1, "an LWW table keeps one version");
    }
}

/// `riak_kv`#679 and #1094, and Garage's K2V after a metadata snapshot: restoring a disk rolled a counter back. The
/// next write reused a dot that other replicas had seen, so they discarded the acknowledged write as obsolete.
#[test]
fn restored_backup_does_not_reuse_dots() {
    for noticed in [true, false] {
        let mut cluster = three_nodes();
        let k = address("k");
        cluster.put(0, &put_request(&k, 1, "backed up", &Bytes::new())).unwrap_put();
        let backup = cluster.nodes[0].disk.clone();
        let second = cluster.put(0, &put_request(&k, 2, "after the backup", &Bytes::new())).unwrap_put();
        cluster.crash(0);
        cluster.nodes[0].disk = backup;
        cluster.boot(0, noticed);
        let third = cluster.put(0, &put_request(&k, 3, "after the restore", &Bytes::new())).unwrap_put();
        assert_ne!(second.dot, third.dot);
        let all = values(&cluster.get(1, &k, 2).unwrap_get());
        assert_eq!(all, ["after the backup", "after the restore", "backed up"], "restore noticed: {noticed}");
    }
}

/// `riak_kv`#1643: a replica lost an item that it had coordinated and received it again through another node's write.
/// It then continued from a counter below the one that other replicas had seen, so they discarded its next acknowledged
/// write.
#[test]
fn replica_that_regains_lost_item_uses_new_actor() {
    let mut cluster = three_nodes();
    let k = address("k");
    let first = cluster.put(0, &put_request(&k, 1, "a", &Bytes::new())).unwrap_put();
    cluster.swap_disk(0, TestDisk::bootstrapped(&cluster.views[0]));
    cluster.put(1, &put_request(&k, 2, "b", &Bytes::new())).unwrap_put();
    assert!(cluster.stored_item(0, &k).knows(first.dot), "replication must return n1's own earlier write");
    let seen = cluster.get(1, &k, 2).unwrap_get().token;
    let third = cluster.put(0, &put_request(&k, 3, "c", &seen)).unwrap_put();
    assert_ne!(first.dot.actor(), third.dot.actor());
    assert_all_read(&mut cluster, &k, 2, &["c"]);
}

/// `riak_kv`#847: after one failed handoff, a fallback did not retry until it was restarted. Months later, the old
/// value was delivered and overwrote a newer one.
#[test]
fn failed_handoff_is_retried_and_late_hint_overwrites_nothing() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    let (fallback, target) = (fallbacks[0], owners[2]);
    cluster.crash(target);
    cluster.put(owners[0], &sloppy_put(&k, 1, "old", &Bytes::new())).unwrap_put();
    assert_eq!(cluster.nodes[fallback].disk.hints().len(), 1);
    cluster.drop_filter = Box::new(move |packet| packet.from == fallback && packet.to == target);
    cluster.boot(target, false);
    let seen = cluster.get(owners[0], &k, 2).unwrap_get().token;
    cluster.put(owners[0], &put_request(&k, 2, "new", &seen)).unwrap_put();
    cluster.run_steps(12, Duration::from_secs(600));
    assert_eq!(hint_count(&cluster), 1, "the hint must survive hours of failed deliveries");
    cluster.drop_filter = Box::new(|_| false);
    for _ in 0..10 {
        cluster.advance(Duration::from_secs(60));
        run_handoff(&mut cluster);
    }
    assert_eq!(hint_count(&cluster), 0, "the handoff must be retried without a restart");
    for at in owners {
        assert_eq!(values(&cluster.get(at, &k, 3).unwrap_get()), ["new"], "at n{}", at + 1);
    }
}

/// Cassandra 2013 (aphyr 294): a write from a node with a fast clock won against later writes, so acknowledged writes
/// with lower timestamps were lost.
#[test]
fn wall_clock_does_not_order_writes_in_siblings_table() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "ahead", &Bytes::new())).unwrap_put();
    let seen = cluster.get(1, &k, 2).unwrap_get().token;
    shift_clocks(&mut cluster, -600);
    cluster.put(1, &put_request(&k, 2, "behind", &Bytes::new())).unwrap_put();
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()), ["ahead", "behind"], "concurrent writes must both survive");
    cluster.put(2, &put_request(&k, 3, "after", &seen)).unwrap_put();
    assert_eq!(
        values(&cluster.get(0, &k, 3).unwrap_get()),
        ["after", "behind"],
        "a put must replace the version in its context"
    );
}

/// Cassandra 2013 (aphyr 294), applied to an LWW table: a client read a value and overwrote it, but the new value lost
/// because its coordinator's clock was behind.
#[test]
fn lww_write_after_read_wins_despite_clock_skew() {
    let mut cluster = three_nodes();
    let k = table_address("latest", "k");
    cluster.put(0, &put_request(&k, 1, "old", &Bytes::new())).unwrap_put();
    let seen = cluster.get(1, &k, 2).unwrap_get().token;
    shift_sampled_clocks(&mut cluster, -4);
    cluster.put(1, &put_request(&k, 2, "new", &seen)).unwrap_put();
    assert_all_read(&mut cluster, &k, 3, &["new"]);
}

/// Aerospike 3.99 (Jepsen 2018): a node that resumed after a 27 s pause discarded the writes that other nodes had
/// accepted in the meantime. In addition, a write that was reported as failed had been applied.
#[test]
fn paused_coordinator_neither_acknowledges_nor_drops_writes() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "old", &Bytes::new())).unwrap_put();
    let seen = cluster.get(0, &k, 3).unwrap_get().token;
    let paused = cluster.send_put(0, &put_request(&k, 2, "slept", &seen));
    // The coordinator's frames are still in its socket buffer when it pauses.
    let unsent = std::mem::take(&mut cluster.network);
    assert!(!unsent.is_empty());
    cluster.drop_filter = Box::new(|packet| packet.to == 0 || packet.from == 0);
    cluster.put(1, &put_request(&k, 3, "awake", &seen)).unwrap_put();
    assert_eq!(values(&cluster.get(2, &k, 2).unwrap_get()), ["awake"]);
    cluster.advance(Duration::from_secs(30));
    let failure = cluster.wait_response(paused).unwrap_failure();
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    assert!(failure.message.contains("may still take effect"), "the error must report an unknown outcome: {failure}");
    cluster.drop_filter = Box::new(|_| false);
    cluster.network.extend(unsent);
    cluster.deliver_all();
    assert_all_read(&mut cluster, &k, 3, &["awake", "slept"]);
}

/// `riak_kv`#1865: actor IDs were derived from the node name and the time. Two partitions that started in the same tick
/// shared an actor, and their writes replaced each other indefinitely.
#[test]
fn nodes_started_simultaneously_use_different_actors() {
    let mut cluster = three_nodes();
    let moment = cluster.now.instant;
    let mut actors = BTreeSet::new();
    let mut id = 0;
    for _ in 0..5 {
        for at in 0..3 {
            cluster.restart(at);
        }
        for at in 0..3 {
            id += 1;
            let reply = cluster.put(at, &put_request(&address(&format!("k{at}")), id, "v", &Bytes::new())).unwrap_put();
            assert!(actors.insert(reply.dot.actor()), "the actor of {} was used before", reply.dot);
        }
    }
    assert_eq!(cluster.now.instant, moment, "the clock must not advance during this test");
}

/// `riak_kv`#1813: each cluster gave a replicated tombstone a new dot. The other cluster therefore treated it as a new
/// write, and the two sent it back and forth forever.
#[test]
fn replicated_tombstone_keeps_its_dot_and_traffic_stops() {
    let KeyFixture { mut cluster, k, owners, .. } = five_nodes();
    cluster.put(owners[0], &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    let seen = cluster.get(owners[0], &k, 3).unwrap_get().token;
    cluster.crash(owners[2]);
    let deleted = cluster.put(owners[0], &delete_request(&k, 2, &seen).sloppy(0)).unwrap_put().dot;
    assert_eq!(hint_count(&cluster), 1, "one copy must be stored as a hint");
    cluster.boot(owners[2], false);
    run_handoff(&mut cluster);
    assert_eq!(hint_count(&cluster), 0);
    let carried = Rc::new(Cell::new(0));
    let counter = carried.clone();
    cluster.drop_filter = Box::new(move |packet| {
        let carries_write = matches!(packet.frame.kind(), Some(Kind::Merge | Kind::Hint | Kind::Put));
        counter.set(counter.get() + u32::from(carries_write));
        false
    });
    for _ in 0..6 {
        run_handoff(&mut cluster);
    }
    assert_eq!(carried.get(), 0, "converged replicas must send no more writes");
    for at in owners {
        let copy = cluster.stored_item(at, &k);
        assert!(copy.versions().iter().all(|version| version.dot == deleted), "at n{}: {copy:?}", at + 1);
        assert!(cluster.get(at, &k, 3).unwrap_get().versions.is_empty());
    }
}

/// `riak_kv`#1046 and #838: the recipient of a forwarded put coordinated it a second time, so one write became two
/// indistinguishable siblings.
#[test]
fn forwarded_write_gets_one_dot() {
    let KeyFixture { mut cluster, k, owners, fallbacks } = five_nodes();
    let request_id = cluster.send_put(fallbacks[0], &put_request(&k, 1, "v", &Bytes::new()));
    let forwarded = cluster.network.front().cloned().unwrap();
    assert_eq!(forwarded.frame.kind(), Some(Kind::Put), "the put must be forwarded to an owner");
    // Duplicate the forwarded put, and also deliver it to a node that is not an owner.
    let mut misrouted = forwarded.clone();
    misrouted.to = fallbacks[1];
    cluster.network.push_back(forwarded);
    cluster.network.push_back(misrouted);
    let reply = cluster.finish(request_id).unwrap_put();
    for at in owners {
        let dots: Vec<_> = cluster.stored_item(at, &k).versions().iter().map(|version| version.dot).collect();
        assert_eq!(dots, [reply.dot], "at n{}", at + 1);
    }
    assert_eq!(hint_count(&cluster), 0, "a non-owner must not store a forwarded put as a hint");
}

/// Riak prunes version vector entries beyond 50 or older than a day, and Dynamo kept about ten. A context that has lost
/// an entry no longer covers the versions that its client read, so replaced values reappear as siblings.
#[test]
fn vector_with_many_actors_is_not_truncated() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v1", &Bytes::new())).unwrap_put();
    let first = cluster.get(1, &k, 2).unwrap_get().token;
    for id in 2..=120 {
        cluster.restart(0);
        let seen = cluster.get(1, &k, 2).unwrap_get().token;
        cluster.put(0, &put_request(&k, id, &format!("v{id}"), &seen)).unwrap_put();
    }
    assert_eq!(values(&cluster.get(2, &k, 3).unwrap_get()), ["v120"]);
    assert!(cluster.stored_item(2, &k).vector().len() >= 119, "expected one actor per restart");
    cluster.put(1, &put_request(&k, 200, "from the first context", &first)).unwrap_put();
    let both = cluster.get(2, &k, 3).unwrap_get();
    assert_eq!(values(&both), ["from the first context", "v120"]);
    cluster.put(1, &put_request(&k, 201, "all", &both.token)).unwrap_put();
    assert_eq!(values(&cluster.get(0, &k, 3).unwrap_get()), ["all"]);
}
