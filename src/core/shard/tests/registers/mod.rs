//! Scripted scenarios for linearizable items. Most run once as they are, and once with each bug that they must detect.

mod deadlines;
mod dynamodb_tables;
mod feed;
mod full_disk;
mod guesses;
mod lost_votes;
mod recovery;
mod retries;
mod revision_floor;
mod rewrites;
mod rounds;
mod settling;
mod sites;
mod tombstones;
mod waits;

use std::fmt::Debug;

use quorate_protocol::wire::{Decision, GetReply, UpdateReply};

use super::*;

const ALL: [usize; 4] = [0, 1, 2, 3];

/// A cluster with one linearizable item. Frames stay queued until a step of the scenario selects them.
struct Scenario {
    cluster: TestCluster,
    k: Address,
    bug: Option<InjectedBug>,
    callers: u64,
}

/// Asserts that `script` returns `expected`, and that it returns something else with each of `bugs`. It starts with
/// three owners of a counter that node 0 has set to 1, in its second write so that the proposal is open.
#[track_caller]
fn check<T: PartialEq + Debug>(bugs: &[InjectedBug], expected: T, script: impl Fn(&mut Scenario) -> T) {
    check_on(|| three_synced_nodes(Durability::Os), bugs, expected, script);
}

/// Like [`check`], with `nodes` nodes of which the first three are the owners.
#[track_caller]
fn check_with_nodes<T: PartialEq + Debug>(
    nodes: u16,
    bugs: &[InjectedBug],
    expected: T,
    script: impl Fn(&mut Scenario) -> T,
) {
    check_on(|| three_owners_of(nodes), bugs, expected, script);
}

#[track_caller]
#[expect(clippy::needless_pass_by_value, reason = "the callers pass literals")]
fn check_on<T: PartialEq + Debug>(
    cluster: impl Fn() -> TestCluster,
    bugs: &[InjectedBug],
    expected: T,
    script: impl Fn(&mut Scenario) -> T,
) {
    for bug in [None].into_iter().chain(bugs.iter().copied().map(Some)) {
        let mut scenario = Scenario { bug, ..Scenario::new(cluster()) };
        scenario.cluster.inject_bug(bug);
        scenario.write(0, &ALL, Condition::None, Change::add(0));
        assert_eq!(scenario.add(0, &ALL), Some(1));
        let found = script(&mut scenario);
        assert_eq!(
            found == expected,
            bug.is_none(),
            "with {bug:?}: found {found:?}, the correct result is {expected:?}"
        );
    }
}

impl Scenario {
    fn new(mut cluster: TestCluster) -> Self {
        cluster.budget_ms = 10_000;
        Self { cluster, k: table_address("t.cas", "k"), bug: None, callers: 0 }
    }

    fn request(&mut self, condition: Condition, change: Change) -> UpdateRequest {
        self.callers += 1;
        let write_id = WriteId::generate(self.cluster.now.wall_time, self.callers);
        UpdateRequest::new(self.k.clone(), write_id, condition, change)
    }

    fn send(&mut self, at: usize, request: &UpdateRequest) -> u64 {
        self.cluster.send_request(at, Kind::Update, request.to_body().into())
    }

    fn send_add(&mut self, at: usize, delta: i64) -> u64 {
        let request = self.request(Condition::None, Change::add(delta));
        self.send(at, &request)
    }

    /// Delivers the selected frames for up to a second, until request `id` has a response.
    fn run(&mut self, id: u64, is_selected: impl Fn(&Packet) -> bool) -> Option<Response> {
        for _ in 0..100 {
            while let Some(at) = self.cluster.network.iter().position(&is_selected) {
                let packet = self.cluster.network.remove(at).unwrap();
                self.cluster.deliver(packet);
            }
            if let Some(response) = self.cluster.responses.remove(&id) {
                return Some(response);
            }
            self.cluster.advance(Duration::from_millis(10));
        }
        None
    }

    /// Like [`Self::run`] for the frames between `nodes`, except those of anti-entropy.
    fn finish(&mut self, id: u64, nodes: &[usize]) -> Option<Response> {
        self.run(id, |packet| {
            nodes.contains(&packet.from) && nodes.contains(&packet.to) && packet.frame.kind() != Some(Kind::Compare)
        })
    }

    /// Delivers only the frames of the given kinds between `nodes`, which must not finish request `id`.
    fn deliver(&mut self, id: u64, kinds: &[Kind], nodes: &[usize]) {
        let response = self.run(id, |Packet { from, to, frame }| {
            nodes.contains(from) && nodes.contains(to) && kinds.contains(&frame.kind().unwrap())
        });
        assert!(response.is_none(), "{response:?}");
    }

    fn write(&mut self, at: usize, nodes: &[usize], condition: Condition, change: Change) -> Decision {
        let request = self.request(condition, change);
        let id = self.send(at, &request);
        decision(self.finish(id, nodes))
    }

    /// Sends an addition, loses all frames except those of `kinds`, and returns its failure.
    fn lose_add(&mut self, at: usize, delta: i64, kinds: &[Kind]) -> FailureCode {
        let budget_ms = std::mem::replace(&mut self.cluster.budget_ms, 300);
        let id = self.send_add(at, delta);
        self.cluster.budget_ms = budget_ms;
        let response = self.run(id, |packet| kinds.contains(&packet.frame.kind().unwrap()));
        self.cluster.network.clear();
        response.unwrap().unwrap_failure().code
    }

    fn repeat(&mut self, at: usize, nodes: &[usize], request: &UpdateRequest) -> Option<Response> {
        let id = self.cluster.send_with_header(at, Kind::Update, request.to_body().into(), Header::as_repeat);
        self.finish(id, nodes)
    }

    /// Adds 1 and returns the sum.
    fn add(&mut self, at: usize, nodes: &[usize]) -> Option<i64> {
        let id = self.send_add(at, 1);
        number(self.finish(id, nodes))
    }

    fn delete(&mut self) -> Decision {
        self.write(0, &ALL, Condition::None, Change::Delete)
    }

    fn read(&mut self, at: usize, nodes: &[usize]) -> Option<Response> {
        let id = self.cluster.send_get(at, &self.k, 0);
        self.finish(id, nodes)
    }

    fn get(&mut self) -> GetReply {
        self.read(0, &ALL).unwrap().unwrap_get()
    }

    fn stored(&self, at: usize) -> Siblings {
        self.cluster.stored_item(at, &self.k)
    }
}

#[track_caller]
fn decision(response: Option<Response>) -> Decision {
    match response {
        Some(Response::Update(UpdateReply::Decided(decision))) => decision,
        other => panic!("expected a decision, got {other:?}"),
    }
}

/// Returns the sum of an addition or the value of a read, with 0 for an absent item. `None` stands for any failure.
fn number(response: Option<Response>) -> Option<i64> {
    match response? {
        Response::Update(UpdateReply::Decided(Decision { outcome: Outcome::Added(sum), .. })) => Some(sum),
        Response::Get(reply) => Some(values(&reply).first().map_or(0, |value| value.parse().unwrap())),
        _ => None,
    }
}
