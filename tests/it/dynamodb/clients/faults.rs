//! Registers and a counter through boto3, while nodes are killed, paused and cut off.
//!
//! `faults.py` sends the requests and logs them. Each phase lasts until the log shows that the fault has struck, and
//! that the clients of the other nodes make progress.

use std::collections::BTreeMap;
use std::fs;
use std::time::Instant;

use quorate_history::register::{Change, Condition, Outcome, RegisterHistory, Write, check_counter};
use serde::Deserialize;

use super::environment;
use crate::support::fault_proxy::ProxyPeer::Node;
use crate::support::process::{Process, Signal};
use crate::support::proxied_cluster::ProxiedCluster;
use crate::wait_for;

const MEMBERS: [usize; 3] = [0, 1, 2];
/// The number of successful requests of each kind, through each healthy node, that counts as progress.
const PROGRESS: usize = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Kind {
    Read,
    Write,
    Add,
    /// The last read of the counter.
    Total,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Reply {
    Ok,
    ConditionFailed,
    /// Status 503, or throttling.
    NotApplied,
    /// Status 500.
    Unknown,
    NotConnected,
    /// A timeout or a broken connection.
    Lost,
}

/// A request and its reply. `val` and `rev` are the attributes of the item in the reply.
#[derive(Debug, Deserialize)]
struct Event {
    kind: Kind,
    node: Option<usize>,
    register: Option<usize>,
    began: u64,
    ended: u64,
    condition: Option<String>,
    seen: Option<u64>,
    put: Option<i64>,
    reply: Reply,
    val: Option<i64>,
    rev: u64,
}

impl Event {
    fn record(&self, history: &mut RegisterHistory) {
        if self.kind == Kind::Read && self.reply == Reply::Ok || self.reply == Reply::ConditionFailed {
            history.read(self.began..=self.ended, self.val, self.rev);
        }
        let condition = match (self.condition.as_deref(), self.seen) {
            (None, _) => return,
            (Some("none"), _) => Condition::None,
            (Some("absent"), _) => Condition::Absent,
            (Some("present"), _) => Condition::Present,
            (Some("revision"), Some(seen)) => Condition::Revision(seen),
            _ => panic!("invalid condition in {self:?}"),
        };
        let change = self.put.map_or(Change::Delete, Change::Put);
        let write = history.begin_write(self.began, Write { condition, change, expires: None });
        match self.reply {
            Reply::Ok => history.decide(write, self.ended, Outcome::Applied, self.rev),
            Reply::ConditionFailed => history.decide(write, self.ended, Outcome::ConditionFailed, self.rev),
            Reply::NotApplied | Reply::NotConnected => history.cancel(write, self.ended),
            Reply::Unknown | Reply::Lost => history.abandon(write),
        }
    }
}

/// The running `faults.py`, and the events that it has logged so far.
struct Workload {
    script: Process,
    events: Vec<Event>,
}

impl Workload {
    fn read_log(&mut self) {
        let log = self.script.log();
        let lines = log.split_inclusive('\n').skip(self.events.len()).filter(|line| line.ends_with('\n'));
        self.events.extend(lines.map(|line| serde_json::from_str::<Event>(line).expect("the script has failed")));
    }

    /// Waits for progress through the `healthy` nodes, and for the `symptom` through each of the others.
    fn expect(&mut self, phase: &str, healthy: &[usize], symptom: Reply) {
        self.read_log();
        let start = self.events.len();
        let started = Instant::now();
        wait_for(phase, || {
            self.read_log();
            for node in MEMBERS {
                let new = || self.events[start..].iter().filter(|event| event.node == Some(node));
                let successes = |kind| new().filter(|event| event.kind == kind && event.reply == Reply::Ok).count();
                let successes = [Kind::Read, Kind::Write, Kind::Add].map(successes);
                if healthy.contains(&node) && successes.iter().any(|count| *count < PROGRESS) {
                    return Err(format!("node {node} has completed {successes:?} reads, writes and additions"));
                }
                if !healthy.contains(&node) && !new().any(|event| event.reply == symptom) {
                    return Err(format!("no request to node {node} has ended with {symptom:?}"));
                }
            }
            Ok(())
        });
        eprintln!("{phase}: {:.1?}", started.elapsed());
    }

    fn expect_progress(&mut self, phase: &str) {
        self.expect(phase, &MEMBERS, Reply::Ok);
    }
}

fn check(events: &[Event]) {
    let mut registers = BTreeMap::<usize, RegisterHistory>::new();
    for event in events {
        if let Some(register) = event.register {
            event.record(registers.entry(register).or_default());
        }
    }
    let check = |(index, history): (_, &RegisterHistory)| history.check().unwrap_or_else(|it| panic!("{index}: {it}"));
    let replies: usize = registers.iter().map(check).sum();

    let additions = || events.iter().filter(|event| event.kind == Kind::Add);
    let sums: Vec<_> = additions().filter_map(|event| event.val).collect();
    let unknown = additions().filter(|event| matches!(event.reply, Reply::Unknown | Reply::Lost)).count();
    let total = events.iter().find(|event| event.kind == Kind::Total).and_then(|event| event.val);
    let total = total.expect("the counter was read at the end");
    check_counter(&sums, unknown, total).unwrap_or_else(|error| panic!("{error}"));
    assert!(sums.len() > 5 * unknown, "{unknown} unknown outcomes say too little about {} additions", sums.len());
    eprintln!("{replies} replies of registers; a total of {total} after {} + {unknown} unknown additions", sums.len());
}

#[test]
fn register_is_linearizable_and_counter_adds_up_under_faults() {
    let mut cluster = ProxiedCluster::prepare();
    cluster.enable_dynamodb();
    (0..MEMBERS.len()).for_each(|node| cluster.start_node(node));
    cluster.create_with_nodes(MEMBERS.len(), &["--partitions", "16"]).expect_code(0);
    cluster.wait_ready(&MEMBERS);
    cluster.nodes.truncate(MEMBERS.len());
    let clients = cluster.dynamodb_clients("app", "admin dynamodb:*");
    let endpoints: Vec<_> = clients.iter().map(|client| format!("http://{}", client.http.address)).collect();
    let line = format!("exec python-aws -W ignore \"$TESTS/clients/faults.py\" {}", endpoints.join(" "));
    let mut script = Process::new(["-c", &(environment(&clients[0]) + &line)], &cluster.path(""), &cluster.path("log"));
    script.set_program("sh");
    script.start();
    let mut load = Workload { script, events: Vec::new() };
    load.expect_progress("no fault");

    // One of the nodes is the first owner of the counter.
    for (node, others) in [(0, [1, 2]), (1, [0, 2]), (2, [0, 1])] {
        cluster.nodes[node].kill();
        load.expect("one node is dead", &others, Reply::NotConnected);
        cluster.start_node(node);
        load.expect_progress("the node is back");
        cluster.wait_ready(&MEMBERS);
    }

    cluster.nodes[1].signal(Signal::STOP);
    load.expect("n2 is paused", &[0, 2], Reply::Lost);
    cluster.nodes[1].signal(Signal::CONT);
    load.expect_progress("n2 has resumed");

    // Both n1 and n2 form a majority with n3, so they compete as coordinators.
    cluster.proxy.cut(&[Node(0)], &[Node(1)]);
    load.expect_progress("n1 and n2 are separated");
    assert!(cluster.proxy.lost(Node(0), Node(1)) > 0, "{}", cluster.proxy.report());
    cluster.proxy.heal();
    cluster.proxy.cut(&[Node(2)], &[Node(0), Node(1)]);
    load.expect("n3 is isolated", &[0, 1], Reply::NotApplied);
    cluster.proxy.heal();
    load.expect_progress("the network has healed");
    cluster.wait_ready(&MEMBERS);

    cluster.nodes.iter_mut().for_each(Process::kill);
    load.expect("all nodes are dead", &[], Reply::NotConnected);
    (0..MEMBERS.len()).for_each(|node| cluster.start_node(node));
    cluster.wait_ready(&MEMBERS);
    load.expect_progress("all nodes are back");

    fs::write(cluster.path("stop"), "").expect("failed to stop the clients");
    assert!(load.script.wait().success());
    load.read_log();
    check(&load.events);
}
