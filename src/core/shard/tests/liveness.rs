//! Tests of I23 (a healthy majority serves). Each runs once as it is, and once with the bug that it must detect.

use std::fmt::Debug;

use super::*;

const TABLES: [&str; 2] = ["t", "t.cas"];
/// The node that owns nothing.
const OUTSIDER: usize = 3;
const TTL: Duration = Duration::from_secs(1);

/// Returns a value that a replica with a full disk does not accept.
fn large_value() -> String {
    "v".repeat(5_000)
}

/// Three owners of one item, and a fourth node. All requests come from the nodes' own HTTP APIs.
struct Scenario {
    cluster: TestCluster,
    k: Address,
    owners: Vec<usize>,
    writes: u64,
}

/// Asserts that `script` returns `expected`, and that it returns something else with `bug`.
#[track_caller]
fn check<T: PartialEq + Debug>(table: &str, bug: InjectedBug, expected: &T, script: impl Fn(&mut Scenario) -> T) {
    for bug in [None, Some(bug)] {
        let mut scenario = Scenario::new(table);
        scenario.cluster.inject_bug(bug);
        let found = script(&mut scenario);
        assert_eq!(found == *expected, bug.is_none(), "{table} with {bug:?}: {found:?}, correct is {expected:?}");
    }
}

impl Scenario {
    fn new(table: &str) -> Self {
        let cluster = three_owners_of(4);
        let k = table_address(table, "k");
        Self { owners: ranked_owners(&cluster, &k), cluster, k, writes: 0 }
    }

    /// Tells `node` and each of `others` that they are disconnected.
    fn cut(&mut self, node: usize, others: &[usize]) {
        for &other in others {
            self.cluster.set_peer_up(node, other, false);
            self.cluster.set_peer_up(other, node, false);
        }
    }

    fn fill_disk(&mut self, at: usize) {
        let shard = self.cluster.nodes[at].shard.as_mut().unwrap();
        shard.set_disk_level(DiskLevel::Emergency, DiskSpace { free: 7, reserve: 100 });
    }

    /// Tells a node that all other clocks are an hour behind its own.
    fn break_clock(&mut self, at: usize) {
        self.cluster.set_peer_clocks(at, &[-3_600_000; 2]);
    }

    fn call(&mut self, at: usize, kind: Kind, body: &impl Body) -> Response {
        let id = self.cluster.send_with_header(at, kind, body.to_body().into(), Header::as_unrouted);
        self.cluster.finish(id)
    }

    fn write(&mut self, at: usize, expires_at: Expiry) -> Response {
        self.writes += 1;
        let write_id = WriteId::generate(self.cluster.now.wall_time, self.writes);
        if self.k.table().is_linearizable() {
            let change = Change::Put { value: large_value().into(), expires_at, preserved_time: None };
            return self.call(at, Kind::Update, &UpdateRequest::new(self.k.clone(), write_id, Condition::None, change));
        }
        let put = put_request(&self.k, write_id.as_u128(), &large_value(), &Bytes::new());
        self.call(at, Kind::Put, &PutRequest { expires_at, ..put })
    }

    fn get(&mut self, at: usize) -> Response {
        self.call(at, Kind::Get, &GetRequest { address: self.k.clone(), consistency: Consistency::strict(0) })
    }

    /// Sends a write, a get, a range read and a scan through one node, and returns their failures.
    fn failures(&mut self, at: usize) -> [Option<FailureCode>; 4] {
        let partition = locate(&self.cluster, &self.k).0;
        let table = self.k.table().as_bytes().clone();
        let scan = ScanRequest { partition, limit: 9, table, after: Bytes::new(), use_quorum: true };
        let range = RangeRequest::from(self.k.clone());
        let responses = [
            self.write(at, Expiry::NEVER),
            self.get(at),
            self.call(at, Kind::Range, &range),
            self.call(at, Kind::Scan, &scan),
        ];
        responses.map(|response| if let Response::Failed(failure) = response { Some(failure.code) } else { None })
    }
}

#[test]
fn i23_forwarder_passes_over_an_owner_that_is_cut_off() {
    for table in TABLES {
        check(table, InjectedBug::RelayMissedQuorum, &[None; 4], |s| {
            s.cut(s.owners[0], &[s.owners[1], s.owners[2]]);
            s.failures(OUTSIDER)
        });
    }
}

/// The first owner reaches only one other, and its own copy does not count.
#[test]
fn i23_owner_forwards_the_reads_for_which_it_has_no_quorum() {
    check("t", InjectedBug::FailWithoutForwarding, &[None; 4], |s| {
        s.cut(s.owners[0], &[s.owners[2]]);
        s.cluster.set_verification(s.owners[0], Verification::Lost);
        s.failures(s.owners[0])
    });
}

#[test]
fn i23_owner_with_a_full_disk_forwards_writes() {
    for table in TABLES {
        check(table, InjectedBug::FailWithoutForwarding, &[None; 4], |s| {
            s.fill_disk(s.owners[0]);
            s.failures(s.owners[0])
        });
    }
}

#[test]
fn i23_value_expires_although_its_first_owner_has_a_wrong_clock() {
    check("t.cas", InjectedBug::ExpiryNeedsFirstOwner, &[0; 4], |s| {
        s.write(OUTSIDER, Expiry::relative(TTL).unwrap());
        s.cluster.jump_time(2 * TTL);
        s.break_clock(s.owners[0]);
        [OUTSIDER, 0, 1, 2].map(|at| values(&s.get(at).unwrap_get()).len())
    });
}

#[test]
fn i23_next_owner_deletes_an_expired_value_that_the_first_one_leaves() {
    check("t.cas", InjectedBug::ExpiryNeedsFirstOwner, &true, |s| {
        s.write(OUTSIDER, Expiry::relative(TTL).unwrap());
        s.break_clock(s.owners[0]);
        s.cluster.jump_time(HLC_AHEAD_MAX);
        (0..3).for_each(|_| run_exchanges(&mut s.cluster));
        s.cluster.stored_item(s.owners[1], &s.k).is_deleted()
    });
}

/// The first owner stores the write and misses its quorum, because the other disks are full. They then refuse it.
#[test]
fn write_that_may_apply_is_not_reported_as_refused_by_later_owners() {
    for (table, through_first_owner) in TABLES.into_iter().flat_map(|table| [(table, false), (table, true)]) {
        let mut s = Scenario::new(table);
        s.fill_disk(s.owners[1]);
        s.fill_disk(s.owners[2]);
        let at = if through_first_owner { s.owners[0] } else { OUTSIDER };
        let failure = s.write(at, Expiry::NEVER).unwrap_failure();
        assert!(failure.code.may_have_applied(), "{table} through node {at}: {failure}");
    }
}

/// Regression test for seed 1798547958606. The owners announce a move only to each other, so the fourth node kept
/// forwarding to the one owner that it knew.
#[test]
fn i23_forwarder_finds_the_owners_after_a_move_that_it_has_missed() {
    let mut cluster = three_owners_of(4);
    for owners in [&[0][..], &[0, 1, 2]] {
        rebalance_to(&mut cluster, owners);
        // A former owner would correct this node, but the only remaining one serves its requests.
        cluster.get(OUTSIDER, &table_address("t", "k"), 0).unwrap_get();
    }
    let mut s = Scenario { cluster, k: table_address("t", "k"), owners: Vec::new(), writes: 0 };
    s.cut(0, &[1, 2, OUTSIDER]);
    assert_eq!(s.failures(OUTSIDER), [None; 4]);
}

#[test]
fn forwarder_waits_for_a_late_owner_after_a_future_owner_has_refused() {
    let mut cluster = three_owners_of(4);
    let address = table_address("t", "k");
    rebalance_to(&mut cluster, &[0]);
    cluster.get(OUTSIDER, &address, 0).unwrap_get();
    change_layout(&mut cluster, &[0, 1]);
    let id = cluster.send_get(OUTSIDER, &address, 0);
    let mut held = Vec::new();
    let mut is_refused = false;
    for _ in 0..30 {
        cluster.advance(Duration::from_millis(10));
        while let Some(packet) = cluster.network.pop_front() {
            if matches!([packet.from, packet.to], [1, OUTSIDER] | [OUTSIDER, 1]) {
                is_refused |= packet.frame.kind() == Some(Kind::ReplicaConfigReply);
                cluster.deliver(packet);
            } else {
                held.push(packet);
            }
        }
    }
    assert!(is_refused);
    cluster.network.extend(held);
    cluster.finish(id).unwrap_get();
}
