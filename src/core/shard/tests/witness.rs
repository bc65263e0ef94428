//! Tests of I47 (one node cannot make a quorum sloppy), and of the sloppy requests that must still succeed.

use quorate_protocol::formats::{ClusterFormats, FormatLevel};

use super::*;

/// The longest time of the first write of an outage, which waits for a probe.
const FIRST_WRITE_MAX: Duration = Duration::from_secs(1);
/// The same for a later write, which finds the results of the probes.
const LATER_WRITE_MAX: Duration = Duration::from_millis(400);

/// Five nodes with the default timeout and durability. `a`, `b` and `c` own the item, and `f` and `g` do not.
struct Scenario {
    cluster: TestCluster,
    k: Address,
    a: usize,
    b: usize,
    c: usize,
    f: usize,
    g: usize,
    writes: u64,
}

/// Asserts that `script` returns `true`, and that it returns `false` with `bug`.
#[track_caller]
fn check(bug: InjectedBug, script: impl Fn(&mut Scenario) -> bool) {
    for bug in [None, Some(bug)] {
        let mut scenario = Scenario::new();
        scenario.cluster.inject_bug(bug);
        assert_eq!(script(&mut scenario), bug.is_none(), "with {bug:?}");
    }
}

impl Scenario {
    fn new() -> Self {
        let KeyFixture { k, owners, fallbacks, .. } = five_nodes();
        let mut cluster = TestCluster::new(5, 3, Durability::Sync);
        cluster.budget_ms = 2_000;
        Self { cluster, k, a: owners[0], b: owners[1], c: owners[2], f: fallbacks[0], g: fallbacks[1], writes: 0 }
    }

    /// Takes the links between `node` and each of `others` down, or brings them up.
    fn set_links(&mut self, node: usize, others: &[usize], up: bool) {
        for &other in others {
            self.cluster.set_peer_up(node, other, up);
            self.cluster.set_peer_up(other, node, up);
        }
    }

    /// Drops all frames to and from `nodes`, whose links stay up.
    fn freeze(&mut self, nodes: Vec<usize>) {
        self.cluster.drop_filter = Box::new(move |packet| nodes.contains(&packet.to) || nodes.contains(&packet.from));
    }

    fn request(&mut self, mode: WriteMode) -> PutRequest {
        self.writes += 1;
        let write_id = WriteId::generate(self.cluster.now.wall_time, self.writes).as_u128();
        PutRequest { mode, ..sloppy_put(&self.k, write_id, &format!("v{}", self.writes), &Bytes::new()) }
    }

    fn write(&mut self, at: usize, mode: WriteMode) -> Response {
        let request = self.request(mode);
        let id = self.cluster.send_put(at, &request);
        self.cluster.finish(id)
    }

    /// Returns the time that a successful overwrite takes.
    fn time_overwrite(&mut self, at: usize) -> Duration {
        let started = self.cluster.now.instant;
        self.write(at, WriteMode::Replace).unwrap_put();
        self.cluster.now.instant.since(started)
    }

    fn get(&mut self, at: usize) -> Response {
        let get = GetRequest { address: self.k.clone(), consistency: Consistency::sloppy(0) };
        let id = self.cluster.send_request(at, Kind::Get, get.to_body().into());
        self.cluster.finish(id)
    }

    /// Stores a failed write on `a` alone.
    fn strand_write(&mut self) {
        let others = [self.b, self.c, self.f, self.g];
        self.cluster.nodes[self.a].disk.rejects_key_hints = true;
        self.set_links(self.a, &others, false);
        self.write(self.a, WriteMode::Put).unwrap_failure();
        self.set_links(self.a, &others, true);
    }
}

fn is_quorum_failure(response: &Response) -> bool {
    matches!(response, Response::Failed(failure) if failure.code == FailureCode::QuorumNotMet)
}

#[test]
fn i47_returning_owner_does_not_acknowledge_a_put_with_a_hint() {
    check(InjectedBug::CoordinatorDecidesAlone, |s| {
        s.set_links(s.a, &[s.b, s.c], false);
        let response = s.write(s.a, WriteMode::Put);
        is_quorum_failure(&response) && response.unwrap_failure().stored.len() >= 2
    });
}

#[test]
fn i47_returning_fallback_does_not_acknowledge_a_put_with_two_hints() {
    check(InjectedBug::CoordinatorDecidesAlone, |s| {
        s.set_links(s.f, &[s.a, s.b, s.c], false);
        is_quorum_failure(&s.write(s.f, WriteMode::Put))
    });
}

/// The first fallback is cut off from two owners, whose fsyncs take longer than the coordinator waits before a hint.
#[test]
fn i47_cut_off_witness_does_not_keep_a_put_from_waiting_for_slow_owners() {
    check(InjectedBug::WitnessDecidesAlone, |s| {
        s.cluster.crash(s.g);
        s.set_links(s.f, &[s.b, s.c], false);
        s.cluster.nodes[s.b].hold_fsync = true;
        s.cluster.nodes[s.c].hold_fsync = true;
        let request = s.request(WriteMode::Put);
        let id = s.cluster.send_put(s.a, &request);
        s.cluster.run_steps(30, Duration::from_millis(10));
        s.cluster.fsync(s.b);
        s.cluster.finish(id).unwrap_put().stored.primaries() == 2
    });
}

#[test]
fn i47_wrong_suspicions_of_healthy_owners_do_not_make_a_put_sloppy() {
    check(InjectedBug::ProbeTrustsDetector, |s| {
        for at in [s.a, s.f, s.g] {
            for suspect in [s.b, s.c] {
                let node = &mut s.cluster.nodes[at];
                let suspect = PeerIndex::new(u16::try_from(suspect).unwrap());
                node.shard.as_mut().unwrap().handle_reachability(s.cluster.now, suspect, false, &mut node.disk);
            }
        }
        s.cluster.nodes[s.b].hold_fsync = true;
        s.cluster.nodes[s.c].hold_fsync = true;
        let request = s.request(WriteMode::Put);
        let id = s.cluster.send_put(s.a, &request);
        s.cluster.run_steps(30, Duration::from_millis(10));
        s.cluster.fsync(s.b);
        s.cluster.finish(id).unwrap_put().stored.primaries() == 2
    });
}

#[test]
fn i47_returning_owner_stores_no_unchecked_overwrite() {
    check(InjectedBug::UncheckedWithoutWitness, |s| {
        s.set_links(s.a, &[s.b, s.c], false);
        assert!(is_quorum_failure(&s.write(s.a, WriteMode::Replace)));
        s.cluster.stored_item(s.a, &s.k).is_empty() && hint_count(&s.cluster) == 0
    });
}

#[test]
fn i47_returning_owner_does_not_read_a_deleted_value_from_a_hint() {
    check(InjectedBug::ReadWithoutWitness, |s| {
        // The hint for `c` is never delivered, and `a` misses the delete.
        s.set_links(s.c, &[s.a, s.f, s.g], false);
        s.write(s.a, WriteMode::Put).unwrap_put();
        s.set_links(s.c, &[s.f, s.g], true);
        s.cluster.drop_filter = Box::new(|packet| packet.frame.header.wants_fsync());
        s.set_links(s.a, &[s.b], false);
        s.set_links(s.b, &[s.f, s.g], false);
        delete(&mut s.cluster, s.b, &s.k, 9);
        s.set_links(s.b, &[s.f, s.g], true);
        is_quorum_failure(&s.get(s.a))
    });
}

/// The links of `a` fail between its read and its write-back, so the next get would miss the value.
#[test]
fn i47_get_does_not_return_a_value_that_it_cannot_write_back_to_healthy_owners() {
    check(InjectedBug::WriteBackWithoutWitness, |s| {
        s.strand_write();
        let a = s.a;
        s.cluster.drop_filter =
            Box::new(move |packet| packet.from == a && matches!(packet.frame.kind(), Some(Kind::Merge | Kind::Probe)));
        is_quorum_failure(&s.get(a))
    });
}

#[test]
fn i47_update_that_has_not_read_is_refused_if_a_quorum_is_reachable() {
    check(
        InjectedBug::BlindUpdateWithQuorum,
        |s| matches!(s.write(s.a, WriteMode::Patch), Response::Failed(f) if f.code == FailureCode::Conflict),
    );
    let mut s = Scenario::new();
    s.cluster.crash_all(&[s.b, s.c]);
    s.write(s.a, WriteMode::Patch).unwrap_put();
}

#[test]
fn front_end_request_that_a_witness_refuses_succeeds_through_another_owner() {
    let mut s = Scenario::new();
    let a = s.a;
    let others = [s.b, s.c];
    // `a` can still forward a request, but gets no other frame through to the owners.
    s.cluster.drop_filter = Box::new(move |packet| {
        packet.from == a && others.contains(&packet.to) && packet.frame.kind() != Some(Kind::Put)
    });
    let request = s.request(WriteMode::Replace);
    let id = s.cluster.send_with_header(a, Kind::Put, request.to_body().into(), Header::as_unrouted);
    assert_eq!(s.cluster.finish(id).unwrap_put().stored.primaries(), 2);
}

#[test]
fn writes_continue_within_a_second_after_two_owners_freeze() {
    for is_through_owner in [true, false] {
        let mut s = Scenario::new();
        s.freeze(vec![s.b, s.c]);
        let at = if is_through_owner { s.a } else { s.f };
        for limit in [FIRST_WRITE_MAX, LATER_WRITE_MAX] {
            let time = s.time_overwrite(at);
            assert!(time <= limit, "{time:?}, through an owner: {is_through_owner}");
            s.cluster.run_steps(50, Duration::from_millis(100));
        }
    }
}

#[test]
fn writes_continue_within_a_second_after_the_disks_of_two_owners_hang() {
    for is_own_disk_hung in [false, true] {
        let mut s = Scenario::new();
        s.cluster.nodes[s.b].hold_fsync = true;
        s.cluster.nodes[if is_own_disk_hung { s.a } else { s.c }].hold_fsync = true;
        for limit in [FIRST_WRITE_MAX, LATER_WRITE_MAX] {
            let started = s.cluster.now.instant;
            s.write(s.a, WriteMode::Put).unwrap_put();
            assert!(s.cluster.now.instant.since(started) <= limit, "own disk: {is_own_disk_hung}");
            s.cluster.run_steps(50, Duration::from_millis(100));
        }
    }
}

#[test]
fn writes_continue_at_once_while_two_owners_are_down_or_full() {
    for full_count in 0..=2 {
        let mut s = Scenario::new();
        let owners = [s.b, s.c];
        let (full, down) = owners.split_at(full_count);
        for &at in full {
            s.cluster.shard_mut(at).set_disk_level(DiskLevel::Emergency, DiskSpace { free: 7, reserve: 100 });
        }
        s.cluster.crash_all(down);
        let id = s.cluster.send_put(s.a, &sloppy_put(&s.k, 1, &"v".repeat(900), &Bytes::new()));
        s.cluster.deliver_all();
        assert_eq!(s.cluster.responses.remove(&id).unwrap().unwrap_put().stored.primaries(), 1);
    }
}

/// No two owners are connected, although each of the two that run could form a majority with the other.
#[test]
fn writes_continue_while_one_owner_is_down_and_the_others_are_disconnected() {
    let mut s = Scenario::new();
    s.cluster.crash(s.c);
    s.set_links(s.a, &[s.b], false);
    assert_eq!(s.write(s.a, WriteMode::Replace).unwrap_put().stored.primaries(), 1);
}

#[test]
fn get_gives_up_its_write_back_if_the_disks_of_two_owners_hang() {
    let mut s = Scenario::new();
    s.strand_write();
    s.cluster.nodes[s.b].hold_fsync = true;
    s.cluster.nodes[s.c].hold_fsync = true;
    assert_eq!(values(&s.get(s.a).unwrap_get()), ["v1"]);
}

#[test]
fn probes_end_when_the_owners_answer_again() {
    let mut s = Scenario::new();
    s.freeze(vec![s.b, s.c]);
    s.time_overwrite(s.a);
    heal_network(&mut s.cluster);
    s.cluster.run_steps(10, Duration::from_millis(100));
    s.cluster.drop_filter = Box::new(|packet| {
        assert!(!matches!(packet.frame.kind(), Some(Kind::Probe | Kind::Witness)));
        false
    });
    s.cluster.run_steps(10, Duration::from_millis(100));
    assert_eq!(s.write(s.f, WriteMode::Replace).unwrap_put().stored.primaries(), 2);
}

#[test]
fn older_format_level_sends_no_probe_and_needs_no_witness() {
    let mut s = Scenario::new();
    for at in 0..5 {
        Arc::make_mut(&mut s.cluster.views[at]).formats = ClusterFormats::at(FormatLevel::OLDEST);
        s.cluster.restart(at);
    }
    let owners = [s.a, s.b, s.c];
    s.cluster.drop_filter = Box::new(move |packet| {
        assert!(!matches!(packet.frame.kind(), Some(Kind::Probe | Kind::Witness)));
        owners.contains(&packet.to)
    });
    assert_eq!(s.write(s.f, WriteMode::Replace).unwrap_put().stored.fallbacks(), 2);
}

/// The state of the link between the impaired node and another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Link {
    Up,
    Down,
    /// The link counts as up, but loses the frames that the impaired node sends.
    LosesSent,
    /// The link counts as up, but loses the frames to the impaired node.
    LosesReceived,
}

/// One case of the model. Nodes are given by their position in `[a, b, c, f, g]`.
#[derive(Debug, Clone, Copy)]
struct Impairment {
    node: usize,
    /// The links to the four other nodes.
    links: [Link; 4],
    receiver: usize,
}

impl Impairment {
    /// Returns all cases, up to the choice between owners and between fallbacks.
    fn all() -> impl Iterator<Item = Self> {
        let states = [Link::Up, Link::Down, Link::LosesSent, Link::LosesReceived];
        let links = (0..256).map(move |bits: usize| [0, 2, 4, 6].map(|shift| states[bits >> shift & 3]));
        let roles = [(0, 0), (0, 1), (0, 3), (3, 0), (3, 3), (3, 4)];
        links.flat_map(move |links| roles.map(|(node, receiver)| Self { node, links, receiver }))
    }

    /// Overwrites a value, and returns the guarantee that this violates, if any.
    fn violation(self, bug: Option<InjectedBug>) -> Option<&'static str> {
        let mut s = Scenario::new();
        let nodes = [s.a, s.b, s.c, s.f, s.g];
        let impaired = nodes[self.node];
        s.write(s.a, WriteMode::Replace).unwrap_put();
        s.cluster.deliver_all();
        s.cluster.inject_bug(bug);
        let mut lossy = Vec::new();
        for (other, link) in nodes.into_iter().filter(|node| *node != impaired).zip(self.links) {
            match link {
                Link::Up => {}
                Link::Down => s.set_links(impaired, &[other], false),
                Link::LosesSent => lossy.push((impaired, other)),
                Link::LosesReceived => lossy.push((other, impaired)),
            }
        }
        s.cluster.drop_filter = Box::new(move |packet| lossy.contains(&(packet.from, packet.to)));
        let response = s.write(nodes[self.receiver], WriteMode::Replace);
        if matches!(response, Response::Failed(_)) {
            return (self.receiver != self.node).then_some("a healthy node serves");
        }
        if response.unwrap_put().stored.primaries() < 2 {
            return Some("a majority of the owners has an acknowledged write");
        }
        let found = values(&s.get(s.b).unwrap_get());
        (found.is_empty() || found.iter().any(|value| value != "v2")).then_some("a read returns the last write")
    }
}

/// An exhaustive model of one impaired node, which runs the real shards under every state of that node's links.
#[test]
#[ignore = "check"]
fn i47_model_finds_no_sloppy_write_unless_the_witness_is_omitted() {
    let first_violation = |bug| Impairment::all().find_map(|case| Some((case, case.violation(bug)?)));
    let found = first_violation(None);
    assert!(found.is_none(), "{found:?}");
    assert!(first_violation(Some(InjectedBug::CoordinatorDecidesAlone)).is_some());
}
