//! Registers, a counter, transactions, indexes, streams and a backup through boto3, while nodes are killed, paused, cut
//! off and added.
//!
//! `faults.py` sends the requests and logs them. Each phase lasts until the log shows that the fault has struck, and
//! that the clients of the other nodes make progress. This file checks the registers and the counter, and `ledger.py`
//! the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use quorate_history::register::{Change, Condition, Outcome, RegisterHistory, Write, check_counter};
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::environment;
use crate::dynamodb::create_index;
use crate::rebalance::{change, wait_until_done};
use crate::support::backup::Repository;
use crate::support::dynamodb::DynamoDbClient;
use crate::support::fault_proxy::ProxyPeer::Node;
use crate::support::{Process, ProxiedCluster, Signal};
use crate::wait_for;

const MEMBERS: [usize; 3] = [0, 1, 2];
/// The number of successful requests of each kind, through each healthy node, that counts as progress.
const PROGRESS: [(Kind, usize); 7] = [
    (Kind::Read, 5),
    (Kind::Write, 8),
    (Kind::Swap, 5),
    (Kind::Add, 15),
    (Kind::Transfer, 2),
    (Kind::Audit, 1),
    (Kind::Note, 2),
];
/// The time after which the record of a pending transaction expires, which aborts the transaction.
const PENDING_TTL: Duration = Duration::from_secs(5);
/// The items of the concurrent transactions of [`kill_during_transactions`]. Their sizes keep them out of step.
const LOCKED_ITEMS: [Range<usize>; 5] = [0..1, 1..3, 3..7, 7..13, 13..21];
/// The number of kills within which one must leave a pending transaction. The first one usually does.
const KILLS_MAX: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Kind {
    Read,
    Write,
    ReadSlot,
    /// A put or delete of a slot, whose reply has the old item.
    Swap,
    Add,
    Transfer,
    /// A `TransactGetItems` of all accounts of a bank.
    Audit,
    Note,
    /// A `GetRecords`.
    Poll,
    /// The last read of the counter.
    Total,
    /// A call that adds to a second counter, with all of the SDK's retries.
    RetriedAdd,
    RetriedTotal,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Reply {
    Ok,
    ConditionFailed,
    /// A transaction has met another one.
    Conflict,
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
    attempts: Option<u32>,
}

impl Event {
    fn is_unknown(&self) -> bool {
        matches!(self.reply, Reply::Unknown | Reply::Lost)
    }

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
            Reply::Conflict | Reply::NotApplied | Reply::NotConnected => history.cancel(write, self.ended),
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
        for line in lines {
            let rest = || log.split_once(line).unwrap_or_default().1;
            let event =
                serde_json::from_str(line).unwrap_or_else(|_| panic!("the script has failed: {line}{}", rest()));
            self.events.push(event);
        }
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
                let lacking = PROGRESS.iter().find(|(kind, count)| successes(*kind) < *count);
                if let Some((kind, _)) = lacking.filter(|_| healthy.contains(&node)) {
                    return Err(format!("node {node} has completed {} requests of kind {kind:?}", successes(*kind)));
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

/// Searches for an order of the calls of one slot that respects real time and explains every reply. A swap of unknown
/// outcome may come at any time after its start, or never.
fn is_slot_linearizable(calls: &[&Event]) -> bool {
    let mut stack = vec![((0..calls.len()).collect::<BTreeSet<_>>(), None)];
    let mut visited = BTreeSet::new();
    while let Some((left, value)) = stack.pop() {
        let calls = || left.iter().map(|index| (index, calls[*index]));
        let Some(deadline) = calls().filter(|(_, call)| !call.is_unknown()).map(|(_, call)| call.ended).min() else {
            return true;
        };
        for (index, call) in
            calls().filter(|(_, call)| call.began <= deadline && (call.is_unknown() || call.val == value))
        {
            let mut next = (left.clone(), if call.kind == Kind::Swap { call.put } else { value });
            next.0.remove(index);
            if visited.insert(next.clone()) {
                stack.push(next);
            }
        }
    }
    false
}

fn check(events: &[Event]) {
    let mut registers = BTreeMap::<usize, RegisterHistory>::new();
    for event in events {
        if let Some(register) = event.register {
            event.record(registers.entry(register).or_default());
        }
    }
    let check = |(index, history): (_, &RegisterHistory)| {
        history.check().unwrap_or_else(|violation| panic!("{index}: {violation}"))
    };
    let replies: usize = registers.iter().map(check).sum();

    for register in registers.keys() {
        let counts = |event: &&Event| match event.kind {
            Kind::ReadSlot => event.reply == Reply::Ok,
            Kind::Swap => event.reply == Reply::Ok || event.is_unknown(),
            _ => false,
        };
        let calls: Vec<_> = events.iter().filter(|event| event.register == Some(*register)).filter(counts).collect();
        assert!(is_slot_linearizable(&calls), "slot {register} is not linearizable: {calls:#?}");
    }

    let transfers = |is_counted: fn(&Event) -> bool| {
        events.iter().filter(|event| event.kind == Kind::Transfer && is_counted(event)).count()
    };
    eprintln!(
        "transfers: {} successes, {} conflicts and {} unknown outcomes",
        transfers(|event| event.reply == Reply::Ok),
        transfers(|event| event.reply == Reply::Conflict),
        transfers(Event::is_unknown),
    );

    let additions = || events.iter().filter(|event| event.kind == Kind::Add);
    let sums: Vec<_> = additions().filter_map(|event| event.val).collect();
    let unknown = additions().filter(|event| event.is_unknown()).count();
    let total = events.iter().find(|event| event.kind == Kind::Total).and_then(|event| event.val);
    let total = total.expect("the counter was read at the end");
    check_counter(&sums, unknown, total).unwrap_or_else(|error| panic!("{error}"));
    assert!(sums.len() > 5 * unknown, "{unknown} unknown outcomes say too little about {} additions", sums.len());
    eprintln!("{replies} replies of registers; a total of {total} after {} + {unknown} unknown additions", sums.len());

    check_retried_counter(events);
}

/// Checks I40 (DynamoDB retries apply once). Until a call has failed, the counter is the number of successful calls.
fn check_retried_counter(events: &[Event]) {
    let calls = || events.iter().filter(|event| event.kind == Kind::RetriedAdd);
    let sums: Vec<_> = calls().filter_map(|event| event.val).collect();
    let unknown = || calls().filter(|event| event.is_unknown());
    let total = events.iter().find(|event| event.kind == Kind::RetriedTotal).and_then(|event| event.val);
    let total = total.expect("the counter was read");
    check_counter(&sums, unknown().count(), total).unwrap_or_else(|error| panic!("{error}"));

    let first_failure = unknown().map(|event| event.began).min().unwrap_or(u64::MAX);
    let exact = || calls().filter(|event| event.ended < first_failure);
    let last = exact().filter_map(|event| event.val).max().unwrap_or(0);
    assert_eq!((1..=last).find(|sum| !sums.contains(sum)), None, "no call has returned this sum");
    let retried = exact().filter(|event| event.attempts > Some(1)).count();
    assert!(retried >= 10, "only {retried} calls were retried before the first failure");
    eprintln!("{last} calls, of which {retried} were retried, are exact; {} of {total} failed", unknown().count());
}

#[test]
#[ignore = "system"]
fn slot_checker_finds_an_item_that_returns_after_its_delete() {
    let call = |began: u64, kind: &str, put: Option<i64>, val: Option<i64>, reply: &str| -> Event {
        let event = json!({
            "kind": kind, "began": began, "ended": began + 1, "put": put, "val": val, "reply": reply, "rev": 0,
        });
        serde_json::from_value(event).unwrap()
    };
    let put = call(0, "swap", Some(7), None, "ok");
    let read = call(4, "read_slot", None, Some(7), "ok");
    assert!(!is_slot_linearizable(&[&put, &call(2, "swap", None, Some(7), "ok"), &read]));
    assert!(is_slot_linearizable(&[&put, &call(2, "swap", None, None, "lost"), &read]));
}

/// Kills `node` while `victim`, its client, runs transactions. If that leaves a pending one, returns the time from the
/// kill until `survivor` has written each of the items.
fn kill_during_transactions(
    node: &mut Process,
    victim: &DynamoDbClient,
    survivor: &DynamoDbClient,
) -> Option<Duration> {
    let put = |id: usize| json!({ "TableName": "locked", "Item": { "id": { "S": id.to_string() } } });
    let transact = |client: &DynamoDbClient, ids: Range<usize>| {
        let actions: Json = ids.map(|id| json!({ "Put": put(id) })).collect();
        client.call("TransactWriteItems", json!({ "TransactItems": actions }))
    };
    let (sender, replies) = mpsc::channel();
    let killed = thread::scope(|scope| {
        for ids in LOCKED_ITEMS {
            let sender = sender.clone();
            scope.spawn(move || {
                while !transact(victim, ids.clone()).is_err_and(|error| error.status == 0) {
                    sender.send(()).expect("the receiver outlives the scope");
                }
            });
        }
        drop(sender);
        replies.iter().take(2 * LOCKED_ITEMS.len()).for_each(drop);
        node.kill();
        Instant::now()
    });
    let all = 0..LOCKED_ITEMS.into_iter().flatten().count();
    let is_pending = transact(survivor, all.clone()).is_err_and(|error| error.name == "TransactionCanceledException");
    thread::scope(|scope| {
        for id in all {
            let write = move || survivor.call("PutItem", put(id)).map_err(|error| error.message);
            scope.spawn(move || wait_for("the item is writable", write));
        }
    });
    is_pending.then(|| killed.elapsed())
}

/// Runs a `quorate backup` subcommand as the administrator.
fn backup(cluster: &ProxiedCluster, repository: &Repository, line: &str) {
    repository.command(line).env("QUORATE_PROFILE", cluster.path("admin.toml")).run().expect_code(0);
}

#[test]
#[ignore = "long"]
fn items_transactions_indexes_streams_and_backups_hold_under_faults() {
    let mut cluster = ProxiedCluster::prepare();
    cluster.enable_dynamodb();
    cluster.launch_first(MEMBERS.len(), &["--partitions", "16"]);
    let spare_nodes = cluster.nodes.split_off(MEMBERS.len());
    let clients = cluster.dynamodb_clients("app", "admin dynamodb:*");
    let endpoints: Vec<_> = clients.iter().map(|client| format!("http://{}", client.http.address)).collect();
    let line = format!("exec python-aws -B -W ignore \"$TESTS/clients/faults.py\" {}", endpoints.join(" "));
    let mut script = Process::new(["-c", &(environment(&clients[0]) + &line)], &cluster.path(""), &cluster.path("log"));
    script.set_program("sh");
    script.start();
    let mut load = Workload { script, events: Vec::new() };
    load.expect_progress("no fault");

    // One of the nodes is the first owner of the counter, and one runs the backfill.
    clients[0].create_table("locked");
    create_index(&clients[0], "receipts", "colors", "color", "S");
    let mut blocked = None;
    for kill in 0..KILLS_MAX {
        let node = kill % MEMBERS.len();
        let others = [1, 2].map(|offset| (node + offset) % MEMBERS.len());
        if blocked.is_none() {
            blocked = kill_during_transactions(&mut cluster.nodes[node], &clients[node], &clients[others[0]]);
        } else {
            cluster.nodes[node].kill();
        }
        load.expect("one node is dead", &others, Reply::NotConnected);
        cluster.start_node(node);
        load.expect_progress("the node is back");
        cluster.wait_ready(&MEMBERS);
        if kill + 1 >= MEMBERS.len() && blocked.is_some() {
            break;
        }
    }
    let blocked = blocked.expect("no kill has left a pending transaction");
    eprintln!("the transaction of a killed node has blocked its items for {blocked:.1?}");
    assert!(blocked < 4 * PENDING_TTL);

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

    let transfers = load.events.iter().filter(|event| event.kind == Kind::Transfer && event.reply == Reply::Ok);
    let transfers: Json = transfers.map(|event| event.put).collect();
    cluster.write("before-backup.json", transfers.to_string());
    let repository = Repository::local();
    backup(&cluster, &repository, "create");

    cluster.nodes.iter_mut().for_each(Process::kill);
    load.expect("all nodes are dead", &[], Reply::NotConnected);
    (0..MEMBERS.len()).for_each(|node| cluster.start_node(node));
    cluster.wait_ready(&MEMBERS);
    load.expect_progress("all nodes are back");

    cluster.nodes.extend(spare_nodes.into_iter().take(1));
    cluster.start_node(3);
    change(&cluster, &["--add", &format!("n4={}", cluster.address(3))]);
    create_index(&clients[1], "accounts", "colors", "color", "S");
    for table in ["accounts", "receipts"] {
        backup(&cluster, &repository, &format!("restore latest --dynamodb-table {table} --as restored-{table} --yes"));
    }
    wait_until_done(&cluster);
    load.expect_progress("n4 has joined");

    cluster.write("stop", "");
    let status = load.script.wait();
    load.read_log();
    assert!(status.success());
    check(&load.events);
    for table in ["accounts", "receipts"] {
        eprintln!(
            "{}",
            cluster.quorate().args(["dynamodb", "verify", table, "--admin", "ops"]).run().expect_code(0).text()
        );
    }
}
