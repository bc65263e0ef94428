//! Tests of touches, which change only the expiry of an item (see `requests::touch`).

use quorate_protocol::wire::GetReply;
use rand_core::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use super::feed::states_of;
use super::purge::is_stored;
use super::retries::intercept_put;
use super::*;

const MINUTE: Duration = Duration::from_secs(60);

fn put(address: &Address, id: u128, value: &str, token: &Bytes) -> PutRequest {
    put_request(address, id, value, token).strict(3)
}

fn delete(address: &Address, id: u128, token: &Bytes) -> PutRequest {
    let request = put(address, id, "", token);
    let mode = if token.is_empty() { WriteMode::DeleteCurrent } else { WriteMode::Delete };
    PutRequest { mode, checksum: checksum(address, request.write_id, true, &[]), ..request }
}

fn touch(address: &Address, id: u128, ttl: Duration) -> PutRequest {
    let expires_at = Expiry::relative(ttl).unwrap();
    PutRequest { mode: WriteMode::Touch, expires_at, ..put(address, id, "", &Bytes::new()) }
}

/// Returns an ID with the current time, which a record update needs.
fn timed_id(cluster: &TestCluster, unique: u64) -> u128 {
    WriteId::generate(cluster.now.wall_time, unique).as_u128()
}

fn read(cluster: &mut TestCluster, address: &Address) -> GetReply {
    cluster.get(0, address, 3).unwrap_get()
}

#[test]
fn touch_without_an_expiry_is_rejected() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    cluster.put(0, &put(&k, 1, "v", &Bytes::new())).unwrap_put();
    let request = PutRequest { expires_at: Expiry::NEVER, ..touch(&k, 2, MINUTE) };
    assert_eq!(cluster.put(0, &request).unwrap_failure().code, FailureCode::BadInput);
}

#[test]
fn touch_keeps_all_siblings_and_their_write_times() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    for (id, value) in [(1, "a"), (2, "a"), (3, "b")] {
        cluster.put(0, &put(&k, id, value, &Bytes::new())).unwrap_put();
    }
    let writes = |reply: GetReply| {
        let mut writes: Vec<_> =
            reply.versions.into_iter().map(|version| (version.write_time(), version.value)).collect();
        writes.sort();
        writes
    };
    let before = writes(read(&mut cluster, &k));
    assert_eq!(cluster.put(1, &touch(&k, 4, MINUTE)).unwrap_put().versions, 3);
    assert_eq!(writes(read(&mut cluster, &k)), before);
    cluster.jump_time(MINUTE);
    assert!(read(&mut cluster, &k).versions.is_empty());
    assert_eq!(cluster.put(1, &touch(&k, 5, MINUTE)).unwrap_failure().code, FailureCode::Conflict);
}

#[test]
fn context_from_before_touches_still_replaces_the_value() {
    let mut cluster = three_synced_nodes(Durability::Os);
    for (key, expected) in [("put", &["new"][..]), ("delete", &[])] {
        let k = address(key);
        cluster.put(0, &put(&k, 1, "old", &Bytes::new())).unwrap_put();
        cluster.put(1, &touch(&k, 2, MINUTE)).unwrap_put();
        let token = read(&mut cluster, &k).token;
        cluster.put(2, &touch(&k, 3, MINUTE)).unwrap_put();
        assert!(cluster.stored_item(0, &k).receipts().is_empty());
        let write = if key == "put" { put(&k, 4, "new", &token) } else { delete(&k, 4, &token) };
        cluster.put(0, &write).unwrap_put();
        assert_eq!(values(&read(&mut cluster, &k)), expected);
    }
}

#[test]
fn concurrent_touches_leave_one_value() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    cluster.put(0, &put(&k, 1, "v", &Bytes::new())).unwrap_put();
    let sent = [(0, 2), (1, 3), (2, 4)].map(|(at, id)| cluster.send_put(at, &touch(&k, id, MINUTE)));
    for id in sent {
        cluster.wait_response(id).unwrap_put();
    }
    assert_eq!(values(&read(&mut cluster, &k)), ["v"]);
}

#[test]
fn read_after_concurrent_touches_has_the_latest_expiry() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let after = |minutes: u32| Expiry::relative(minutes * MINUTE).unwrap();
    for (longest, expiry) in (0..3).flat_map(|at| [(at, after(2)), (at, Expiry::EXPLICIT_NEVER)]) {
        let k = address(&format!("{longest} {expiry:?}"));
        cluster.put(0, &put(&k, 1, "v", &Bytes::new())).unwrap_put();
        let expected = if expiry == after(2) { expiry.resolve(cluster.now.wall_time) } else { Expiry::NEVER };
        let sent = [(0, 2), (1, 3), (2, 4)].map(|(at, id)| {
            let expires_at = if at == longest { expiry } else { after(1) };
            cluster.send_put(at, &PutRequest { expires_at, ..touch(&k, id, MINUTE) })
        });
        cluster.deliver_all();
        for id in sent {
            cluster.wait_response(id).unwrap_put();
        }
        assert_eq!(cluster.stored_item(0, &k).versions().len(), 1);
        assert_eq!(read(&mut cluster, &k).versions[0].lifetime.expires_at, expected, "{k:?}");
    }
}

#[test]
fn coordinator_that_missed_a_delete_does_not_bring_the_value_back() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    cluster.put(0, &put(&k, 1, "v", &Bytes::new())).unwrap_put();
    isolate(&mut cluster, 2);
    cluster.put(0, &delete(&k, 2, &Bytes::new()).strict(2)).unwrap_put();
    heal_network(&mut cluster);
    assert_eq!(cluster.put(2, &touch(&k, 3, MINUTE)).unwrap_failure().code, FailureCode::Conflict);
    assert!(read(&mut cluster, &k).versions.is_empty());
}

#[test]
fn late_attempt_does_not_undo_a_later_touch() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    cluster.put(0, &put(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.repeat(0, &touch(&k, 2, MINUTE)).unwrap_put();
    cluster.put(1, &PutRequest { expires_at: Expiry::EXPLICIT_NEVER, ..touch(&k, 3, MINUTE) }).unwrap_put();
    cluster.put(2, &touch(&k, 2, MINUTE)).unwrap_put();
    assert_eq!(read(&mut cluster, &k).versions[0].lifetime.expires_at, Expiry::NEVER);
}

#[test]
fn i3_late_touch_spares_a_value_that_its_retry_has_not_found() {
    for table in ["t", "latest"] {
        for bug in [None, Some(InjectedBug::AbsentTouchWithoutReceipt)] {
            let mut cluster = three_synced_nodes(Durability::Os);
            cluster.inject_bug(bug);
            let k = table_address(table, "k");
            let retried = with_majority(touch(&k, 1, MINUTE));
            isolate(&mut cluster, 2);
            let absent = cluster.repeat(0, &retried).unwrap_failure();
            assert_eq!((absent.code, absent.stored.is_empty()), (FailureCode::Conflict, bug.is_some()));
            cluster.crash(0);
            heal_network(&mut cluster);
            cluster.put(2, &with_majority(put(&k, timed_id(&cluster, 2), "new", &Bytes::new()))).unwrap_put();
            cluster.put(2, &retried);
            cluster.restart(0);
            assert_eq!(read(&mut cluster, &k).versions[0].lifetime.expires_at == Expiry::NEVER, bug.is_none());
        }
    }
}

#[test]
fn receipt_of_a_touch_without_a_value_is_purged() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    cluster.repeat(0, &touch(&k, 1, MINUTE)).unwrap_failure();
    assert!(is_stored(&cluster, 2, &k) && read(&mut cluster, &k).versions.is_empty());
    cluster.purge();
    assert_nothing_stored(&cluster);
}

/// The forwarding node has sent a repeat to a second owner, which is still on its way when the first owner replies.
#[test]
fn forwarded_touch_is_not_reported_as_absent_without_a_receipt() {
    let KeyFixture { mut cluster, k, fallbacks, .. } = five_nodes();
    let request = cluster.send_put(fallbacks[0], &with_majority(touch(&k, 1, MINUTE)));
    let [first, _] = [intercept_put(&mut cluster), intercept_put(&mut cluster)];
    cluster.deliver(first);
    let absent = cluster.finish(request).unwrap_failure();
    assert!(absent.code == FailureCode::Conflict && !absent.stored.is_empty(), "{absent:?}");
}

#[test]
fn malformed_touch_is_rejected() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    let sloppy = touch(&k, 1, MINUTE).sloppy(2);
    assert_eq!(cluster.put(0, &sloppy).unwrap_failure().code, FailureCode::BadInput);
}

fn with_majority(request: PutRequest) -> PutRequest {
    request.strict(2)
}

/// The coordinator of each write stalls after it has stored its own copy, until a touch is complete.
#[test]
fn i8_touch_undoes_no_concurrent_write() {
    let modes = [WriteMode::DeleteCurrent, WriteMode::Delete, WriteMode::Replace, WriteMode::Patch];
    for (mode, bug) in modes.into_iter().flat_map(|mode| [(mode, None), (mode, Some(InjectedBug::TouchMintsDot))]) {
        let mut cluster = three_synced_nodes(Durability::Os).without_offers();
        cluster.inject_bug(bug);
        let k = address("k");
        let token = cluster.put(0, &put(&k, 1, "old", &Bytes::new())).unwrap_put().token;
        let token = if mode.reads_first() { Bytes::new() } else { token };
        let id = timed_id(&cluster, 2);
        let write = if mode.is_delete() { delete(&k, id, &token) } else { put(&k, id, "new", &token) };
        let consistency = if mode == WriteMode::Delete { Consistency::sloppy(1) } else { Consistency::strict(2) };
        let sent = cluster.send_put(0, &PutRequest { mode, consistency, ..write });
        let stalled = run_until_packet(&mut cluster, Kind::Merge, 1);
        cluster.network.clear();
        isolate(&mut cluster, 0);
        cluster.put(1, &with_majority(touch(&k, 3, MINUTE))).unwrap_put();
        heal_network(&mut cluster);
        cluster.deliver(stalled);
        cluster.wait_response(sent).unwrap_put();
        assert_eq!(values(&read(&mut cluster, &k)).contains(&"old".to_owned()), bug.is_some(), "{mode:?}");
    }
}

#[test]
fn owner_that_missed_a_touch_gets_the_dropped_value_back() {
    let cases = [("t", 1), ("t", 5_000), ("latest", 5_000), (CHUNKS_TABLE, 5_000)];
    for ((table, bytes), reader) in cases.into_iter().flat_map(|case| [None, Some(0), Some(2)].map(|at| (case, at))) {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = table_address(table, "k");
        let value = "v".repeat(bytes);
        let expires_at = Expiry::relative(MINUTE).unwrap();
        cluster.put(0, &PutRequest { expires_at, ..put(&k, 1, &value, &Bytes::new()) }).unwrap_put();
        isolate(&mut cluster, 2);
        cluster.put(0, &with_majority(touch(&k, 2, 60 * MINUTE))).unwrap_put();
        cluster.jump_time(10 * MINUTE);
        assert!(cluster.stored_item(2, &k).versions()[0].tombstone);
        heal_network(&mut cluster);
        match reader {
            // With R = 2, the write-back of node 2 has to wait for its own copy.
            Some(at) => {
                assert_eq!(values(&cluster.get(at, &k, if at == 2 { 2 } else { 3 }).unwrap_get()), [value.as_str()]);
            }
            None => run_exchanges(&mut cluster),
        }
        cluster.deliver_all();
        isolate(&mut cluster, 2);
        let mut body = Vec::new();
        GetRequest { address: k.clone(), consistency: Consistency::sloppy(1) }.encode(&mut body);
        let id = cluster.send_request(2, Kind::Get, body);
        cluster.deliver_all();
        assert!(values(&cluster.wait_response(id).unwrap_get()) == [value], "{k:?}, {bytes} bytes, {reader:?}");
        assert_eq!(cluster.nodes[2].disk.files.files.is_empty(), table != CHUNKS_TABLE);
    }
}

#[test]
fn value_that_was_shortened_without_an_owner_stays_gone_after_the_purge() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    cluster.put(0, &put(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.crash(2);
    cluster.put(0, &with_majority(touch(&k, 2, MINUTE))).unwrap_put();
    cluster.jump_time(10 * MINUTE);
    assert!(!cluster.try_purge());
    cluster.restart(2);
    cluster.purge();
    run_exchanges(&mut cluster);
    assert!((0..3).all(|at| !is_stored(&cluster, at, &k)));
}

#[test]
fn slow_clock_neither_touches_nor_sets_an_expiry_before_the_cut() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let [expired, permanent] = ["expired", "permanent"].map(address);
    let expires_at = Expiry::relative(MINUTE).unwrap();
    let start = cluster.now.wall_time;
    cluster.put(0, &PutRequest { expires_at, ..put(&expired, 1, "v", &Bytes::new()) }).unwrap_put();
    cluster.put(0, &put(&permanent, 2, "v", &Bytes::new())).unwrap_put();
    shift_clocks(&mut cluster, 2);
    assert!(cluster.next_epoch() && cluster.next_epoch());
    cluster.now.wall_time = start;
    assert_values(&mut cluster, &expired, &["v"]);
    assert_eq!(cluster.put(0, &touch(&expired, 3, MINUTE)).unwrap_failure().code, FailureCode::Conflict);
    cluster.put(0, &touch(&permanent, 4, MINUTE)).unwrap_put();
    let cut = cluster.purge_state().cut.wall_time();
    assert_eq!(read(&mut cluster, &permanent).versions[0].lifetime.expires_at.time(), Some(cut));
}

/// A watch reads once for each such entry, so its last read follows the quorum even if its first one does not.
#[test]
fn i33_each_owner_logs_the_key_alone_when_a_touch_reaches_it() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    let logged = |cluster: &mut TestCluster| {
        [0, 1, 2].map(|at| states_of(cluster, at, "t", LogStart::Beginning).contains(&LoggedState::Unknown))
    };
    cluster.put(0, &put(&k, 1, "v", &Bytes::new())).unwrap_put();
    drop_merges_to(&mut cluster, 2);
    let sent = cluster.send_put(0, &with_majority(touch(&k, 2, MINUTE)));
    run_until_packet(&mut cluster, Kind::Merge, 1);
    assert_eq!(logged(&mut cluster), [true, false, false]);
    cluster.wait_response(sent).unwrap_put();
    assert_eq!(logged(&mut cluster), [true, true, false]);
    run_exchanges(&mut cluster);
    assert_eq!(logged(&mut cluster), [true; 3]);
}

/// A cluster whose messages are reordered and duplicated. Those that no response depends on stay in flight.
struct ShuffledCluster {
    cluster: TestCluster,
    rng: Xoshiro256PlusPlus,
}

impl ShuffledCluster {
    fn below(&mut self, end: usize) -> usize {
        usize::try_from(self.rng.next_u32()).unwrap() % end
    }

    fn new_id(&mut self) -> u128 {
        timed_id(&self.cluster, self.rng.next_u64())
    }

    fn deliver_one(&mut self) {
        if self.cluster.network.is_empty() {
            return self.cluster.advance(Duration::from_millis(1));
        }
        let at = self.below(self.cluster.network.len());
        let packet = self.cluster.network.remove(at).unwrap();
        if self.below(8) == 0 {
            self.cluster.network.push_back(packet.clone());
        }
        self.cluster.deliver(packet);
    }

    fn send(&mut self, request: PutRequest) -> u64 {
        let at = self.below(3);
        self.cluster.send_put(at, &request.strict(2))
    }

    fn wait(&mut self, id: u64) -> Response {
        for _ in 0..10_000 {
            if let Some(response) = self.cluster.responses.remove(&id) {
                return response;
            }
            self.deliver_one();
        }
        panic!("the request received no response");
    }

    fn read(&mut self, address: &Address) -> GetReply {
        let at = self.below(3);
        let id = self.cluster.send_get(at, address, 2);
        self.wait(id).unwrap_get()
    }

    /// Runs a random write and two touches, and checks the result. Returns the item's values.
    fn run_round(&mut self, k: &Address, value: &str) -> Vec<String> {
        self.cluster.advance(Duration::from_millis(2));
        let before = self.read(k);
        let id = self.new_id();
        let write = match self.below(5) {
            0 => delete(k, id, &Bytes::new()),
            1 => delete(k, id, &before.token),
            2 => PutRequest { mode: WriteMode::Replace, ..put(k, id, value, &Bytes::new()) },
            3 => PutRequest { mode: WriteMode::Patch, ..put(k, id, value, &before.token) },
            _ => put(k, id, value, &before.token),
        };
        let written = if write.mode.is_delete() { Vec::new() } else { vec![value.to_owned()] };
        let write = self.send(write);
        let is_concurrent = self.below(2) == 0;
        if !is_concurrent {
            self.wait(write).unwrap_put();
        }
        let mut touches = Vec::new();
        for _ in 0..2 {
            let request = touch(k, self.new_id(), 60 * MINUTE);
            touches.push(self.send(request));
            (0..self.below(4)).for_each(|_| self.deliver_one());
        }
        for id in touches {
            if let Response::Failed(failure) = self.wait(id) {
                assert_eq!(failure.code, FailureCode::Conflict, "{k:?}: {failure:?}");
            }
        }
        if is_concurrent {
            self.wait(write).unwrap_put();
        }
        let after = values(&self.read(k));
        assert_eq!(after, written, "{k:?}, round {value}");
        after
    }
}

#[test]
fn touches_among_random_writes_lose_nothing_and_converge() {
    let mut shuffled =
        ShuffledCluster { cluster: three_synced_nodes(Durability::Os), rng: Xoshiro256PlusPlus::seed_from_u64(1) };
    let mut expected = Vec::new();
    for number in 0..40 {
        let key = number.to_string();
        let k = if number % 4 == 0 { table_address("latest", &key) } else { address(&key) };
        let mut last = Vec::new();
        for round in 0..8 {
            last = shuffled.run_round(&k, &round.to_string());
        }
        expected.push((k, last));
    }
    let mut cluster = shuffled.cluster;
    run_exchanges(&mut cluster);
    for (k, last) in expected {
        let live = [0, 1, 2].map(|at| cluster.stored_item(at, &k).visible(cluster.now.wall_time).live);
        assert!(live[0] == live[1] && live[1] == live[2], "{k:?}: {live:?}");
        assert_eq!(values(&read(&mut cluster, &k)), last, "{k:?}");
    }
}
