//! Linearizable tables on real processes, under crashes, a pause, network partitions, a wiped disk and cluster changes.
//!
//! Three clients run all workloads at once, and every workload must make progress during and after every fault:
//!
//! - The history of each register is linearizable.
//! - The sums that `add` and `update` return are all different and add up.
//! - Exactly one of 64 concurrent put-if-absent calls wins.
//! - A lock never has two conflicting holders, and its tokens rise.

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_client::{
    Address, Client, ClientError, Condition, Edit, Outcome, REQUEST_TIMEOUT, Revision, Versions, WriteResult,
};
use quorate_history::register::{self as history, RegisterHistory, check_counter};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::rebalance::{change, wait_for_rebalance};
use crate::support::fault_proxy::ProxyPeer::{Clients, Node};
use crate::support::{ClusterOptions, ProxiedCluster, Signal, TestCluster, address, runtime};
use crate::{DEADLINE, wait_for_within};

const TABLE: &str = "chaos.cas";
const LEASE: Duration = Duration::from_secs(2);
/// The pause between the operations of one task, which leaves CPU time for the nodes.
const PACE: Duration = Duration::from_millis(10);
/// The number of counters of each kind. With several, a fault is likely to hit the first owner of one.
const COUNTERS: usize = 3;
/// The time within which every workload must make progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(40);

#[derive(Default)]
struct CounterLog {
    sums: Vec<i64>,
    unknown: usize,
}

/// A period in which a client held the lock with a valid lease.
#[derive(Debug)]
struct LockPeriod {
    time: Range<Instant>,
    token: Revision,
    is_shared: bool,
}

/// The observations of all clients.
#[derive(Default)]
struct Log {
    is_stopped: bool,
    /// A logical clock that orders the starts and ends of register operations.
    time: u64,
    registers: Vec<RegisterHistory>,
    register_writes: usize,
    /// The counters that use `add`, followed by those that use `update`.
    counters: [CounterLog; 2 * COUNTERS],
    races_won: usize,
    lock_periods: Vec<LockPeriod>,
}

impl Log {
    const fn tick(&mut self) -> u64 {
        self.time += 1;
        self.time
    }

    /// Returns each workload's name, its successes, and the number of further ones that counts as progress.
    fn successes(&self) -> Vec<(&'static str, usize, usize)> {
        let others =
            [("register", self.register_writes, 40), ("race", self.races_won, 2), ("lock", self.lock_periods.len(), 8)];
        self.counters.iter().map(|counter| ("counter", counter.sums.len(), 8)).chain(others).collect()
    }
}

#[derive(Clone, Default)]
struct SharedLog(Arc<Mutex<Log>>);

impl SharedLog {
    fn lock(&self) -> MutexGuard<'_, Log> {
        self.0.lock().expect("not poisoned")
    }

    /// Pauses, and returns whether the workload should continue.
    async fn pace(&self, pause: Duration) -> bool {
        sleep(pause).await;
        !self.lock().is_stopped
    }
}

pub(crate) fn random_below(limit: u32) -> u32 {
    getrandom::u32().expect("the system has entropy") % limit
}

fn parse(value: &Bytes) -> i64 {
    String::from_utf8_lossy(value).parse().expect("only numbers are written")
}

pub(crate) fn state_of(read: &Versions) -> (Option<i64>, Revision) {
    (read.single().map(|value| parse(&value.bytes)), read.revision().expect("the table is linearizable"))
}

pub(crate) fn applied(written: &WriteResult) -> (Outcome, Revision) {
    (Outcome::Applied, written.revision().expect("the table is linearizable"))
}

/// Reads an item, however many attempts it takes.
async fn read_value(client: &Client, item: &Address) -> Option<i64> {
    let started = Instant::now();
    loop {
        match client.get(item.clone()).send().await {
            Ok(read) => return state_of(&read).0,
            Err(error) => assert!(started.elapsed() < DEADLINE, "cannot read {item:?}: {error}"),
        }
        sleep(PACE).await;
    }
}

/// Returns the outcome of a write, or `None` if it stays unknown. A write that was not applied counts as canceled.
pub(crate) async fn settle(
    client: &Client,
    item: &Address,
    result: Result<(Outcome, Revision), ClientError>,
) -> Option<(Outcome, Revision)> {
    match result {
        Ok(decided) => Some(decided),
        Err(ClientError::ConditionFailed(failure)) => Some((failure.outcome, failure.revision)),
        Err(ClientError::OutcomeUnknown { write_id, .. }) => {
            for _ in 0..20 {
                match client.resolve(item.clone(), write_id).await {
                    Ok(decision) => return Some((decision.outcome, decision.revision)),
                    Err(_) => sleep(PACE * 10).await,
                }
            }
            None
        }
        Err(_) => Some((Outcome::Canceled, Revision::default())),
    }
}

async fn use_registers(client: Client, log: SharedLog) {
    let mut seen = Revision::default();
    while log.pace(PACE * random_below(2)).await {
        let (index, began) = {
            let mut log = log.lock();
            if log.registers.last().is_none_or(RegisterHistory::is_full) {
                log.registers.push(RegisterHistory::default());
            }
            (log.registers.len() - 1, log.tick())
        };
        let item = address(TABLE, &format!("register {index}"));
        let (condition, recorded) = match random_below(8) {
            0 => (Condition::None, history::Condition::None),
            1 => (Condition::Absent, history::Condition::Absent),
            2 => (Condition::Present, history::Condition::Present),
            3 | 4 => (Condition::Revision(seen), history::Condition::Revision(seen.as_u64())),
            _ => {
                if let Ok(read) = client.get(item).send().await {
                    let ((value, revision), ended) = (state_of(&read), log.lock().tick());
                    log.lock().registers[index].read(began..=ended, value, revision.as_u64());
                    seen = revision;
                }
                continue;
            }
        };
        let (request, change) = match random_below(4) {
            0 => (client.delete(item.clone()), history::Change::Delete),
            _ => (client.put(item.clone(), began.to_string()), history::Change::Put(began.cast_signed())),
        };
        let write = history::Write { condition: recorded, change, expires: None };
        let handle = log.lock().registers[index].begin_write(began, write);
        let outcome =
            settle(&client, &item, request.condition(condition).send().await.map(|response| applied(&response))).await;
        let mut log = log.lock();
        let (ended, register) = (log.tick(), &mut log.registers[index]);
        match outcome {
            Some((Outcome::Applied, revision)) => {
                register.decide(handle, ended, history::Outcome::Applied, revision.as_u64());
                log.register_writes += 1;
                seen = revision;
            }
            Some((Outcome::ConditionFailed, revision)) => {
                register.decide(handle, ended, history::Outcome::ConditionFailed, revision.as_u64());
            }
            Some((Outcome::Canceled, _)) => register.cancel(handle, ended),
            Some(other) => panic!("{item:?}: {other:?}"),
            None => register.abandon(handle),
        }
    }
}

fn counter_address(index: usize) -> Address {
    address(TABLE, &format!("counter {index}"))
}

async fn use_counter(client: Client, log: SharedLog, index: usize) {
    let item = counter_address(index);
    while log.pace(PACE * random_below(10)).await {
        let (sender, proposed) = std::sync::mpsc::channel();
        let result = if index < COUNTERS {
            client.add(item.clone(), 1).send().await.map(|added| added.sum)
        } else {
            let updated = client.update(item.clone(), move |old| {
                let sum = old.map_or(0, parse) + 1;
                sender.send(sum).expect("the caller is waiting");
                Edit::Put(sum.to_string().into())
            });
            updated.await.map(|updated| parse(&updated.new.expect("the function stores a value")))
        };
        let outcome = settle(&client, &item, result.map(|sum| (Outcome::Added(sum), Revision::default()))).await;
        let counter = &mut log.lock().counters[index];
        match outcome {
            Some((Outcome::Added(sum), _)) => counter.sums.push(sum),
            Some((Outcome::Applied, _)) => counter.sums.extend(proposed.try_iter().last()),
            Some(_) => {}
            None => counter.unknown += 1,
        }
    }
}

/// Sends 64 put-if-absent calls for a new item, checks their outcomes against its value, and returns them.
async fn race(clients: &[Client], item: &Address) -> Vec<Option<Outcome>> {
    let calls = clients.iter().cycle().zip(0..64).map(|(client, number)| async move {
        let result = client.put(item.clone(), format!("{number}")).if_absent().send().await;
        settle(&clients[0], item, result.map(|response| applied(&response))).await.map(|(outcome, _)| outcome)
    });
    let outcomes = join_all(calls.collect::<Vec<_>>()).await;
    let stored = read_value(&clients[0], item).await;
    let is_consistent = (0..).zip(&outcomes).all(|(number, outcome)| match outcome {
        Some(Outcome::ConditionFailed) if stored.is_none() => false,
        Some(outcome) => outcome.is_applied() == (stored == Some(number)),
        None => true,
    });
    assert!(is_consistent, "{item:?} has the value {stored:?} after {outcomes:?}");
    outcomes
}

async fn run_races(clients: [Client; 3], log: SharedLog) {
    while log.pace(PACE * 20).await {
        let item = address(TABLE, &format!("race {}", log.lock().tick()));
        let outcomes = race(&clients, &item).await;
        log.lock().races_won += usize::from(outcomes.contains(&Some(Outcome::Applied)));
    }
}

async fn use_lock(client: Client, log: SharedLog) {
    while log.pace(PACE).await {
        let (lock, is_shared) = (client.lock(address(TABLE, "lock")).lease(LEASE), random_below(3) == 0);
        let guard = if is_shared { lock.shared() } else { lock }.acquire().await.expect("the wait has no limit");
        let granted = Instant::now();
        let mut lease_end = granted + guard.remaining();
        // Some holders stay long enough to renew their lease.
        sleep(if random_below(40) == 0 { LEASE / 2 } else { PACE * 3 }).await;
        if let (now, false) = (Instant::now(), guard.remaining().is_zero()) {
            lease_end = now;
        }
        if granted < lease_end {
            let time = granted..lease_end.min(Instant::now());
            log.lock().lock_periods.push(LockPeriod { time, token: guard.token(), is_shared });
        }
    }
}

struct Workloads {
    log: SharedLog,
    tasks: JoinSet<()>,
}

impl Workloads {
    fn start(clients: &[Client; 3], runtime: &Runtime) -> Self {
        let _entered = runtime.enter();
        let (log, mut tasks) = (SharedLog::default(), JoinSet::new());
        tasks.spawn(run_races(clients.clone(), log.clone()));
        for client in clients {
            tasks.spawn(use_registers(client.clone(), log.clone()));
            tasks.spawn(use_lock(client.clone(), log.clone()));
            for index in 0..2 * COUNTERS {
                tasks.spawn(use_counter(client.clone(), log.clone(), index));
            }
        }
        Self { log, tasks }
    }

    /// Keeps the current fault until requests and leases that it blocks have timed out, and then expects progress.
    fn hold_fault(&mut self, phase: &str) {
        std::thread::sleep(REQUEST_TIMEOUT.max(LEASE) * 3 / 2);
        self.expect_progress(phase);
    }

    fn expect_progress(&mut self, phase: &str) {
        let (before, started) = (self.log.lock().successes(), Instant::now());
        wait_for_within(PROGRESS_TIMEOUT, &format!("progress in the phase {phase:?}"), || {
            assert!(self.tasks.try_join_next().is_none(), "a workload failed in the phase {phase:?}");
            let now = self.log.lock().successes();
            let is_enough = before.iter().zip(&now).all(|((_, before, step), (_, now, _))| *now >= before + step);
            if is_enough { Ok(()) } else { Err(format!("from {before:?}\nto {now:?}")) }
        });
        eprintln!("{phase}: progress after {:.1?}", started.elapsed());
    }

    async fn stop_and_check(self, client: &Client) {
        self.log.lock().is_stopped = true;
        tokio::time::timeout(DEADLINE, self.tasks.join_all()).await.expect("all clients finish their operations");
        let mut log = std::mem::take(&mut *self.log.lock());
        for (index, register) in log.registers.iter_mut().enumerate() {
            // The final read shows whether a later fault has lost the register's last write.
            let read = client.get(address(TABLE, &format!("register {index}"))).timeout(PROGRESS_TIMEOUT).send().await;
            let (value, revision) = state_of(&read.expect("the cluster is healthy"));
            register.read(log.time + 1..=log.time + 1, value, revision.as_u64());
            register.check().unwrap_or_else(|error| panic!("register {index}: {error}"));
        }
        for (index, CounterLog { sums, unknown }) in log.counters.iter().enumerate() {
            let total = read_value(client, &counter_address(index)).await.unwrap_or_default();
            assert!(sums.len() > 2 * *unknown, "counter {index}: {unknown} outcomes stayed unknown");
            check_counter(sums, *unknown, total).unwrap_or_else(|error| panic!("counter {index}: {error}"));
            eprintln!("counter {index}: {total} additions, {unknown} unknown outcomes");
        }
        log.lock_periods.sort_by_key(|period| period.token);
        for (index, earlier) in log.lock_periods.iter().enumerate() {
            for later in &log.lock_periods[index + 1..] {
                let is_compatible = earlier.is_shared && later.is_shared || earlier.time.end <= later.time.start;
                assert!(earlier.token < later.token && is_compatible, "{earlier:?} conflicts with {later:?}");
            }
        }
        let Log { register_writes, races_won, lock_periods, .. } = log;
        eprintln!("{register_writes} register writes, {races_won} races, {} lock grants", lock_periods.len());
    }
}

/// Cuts off n3 together with a client that holds a lock. The majority must take over, but only after the lease.
async fn isolate_lock_holder(cluster: &ProxiedCluster, clients: &[Client; 3]) {
    let acquire = async |client: &Client| {
        let guard = client.lock(address(TABLE, "takeover")).lease(LEASE).wait(PROGRESS_TIMEOUT).acquire().await;
        guard.expect("the client reaches a majority")
    };
    let isolated = acquire(&clients[2]).await;
    cluster.proxy.cut(&[Node(2), Clients(2)], &[Node(0), Node(1), Clients(0), Clients(1)]);
    let successor = acquire(&clients[0]).await;
    assert!(isolated.remaining().is_zero() && isolated.token() < successor.token(), "{isolated:?} {successor:?}");
}

#[test]
#[ignore = "system"]
fn registers_counters_and_locks_stay_correct_under_faults() {
    const MEMBERS: [usize; 3] = [0, 1, 2];
    let mut cluster = ProxiedCluster::prepare();
    cluster.set_purge_after("2s");
    cluster.launch_first(3, &[]);
    let runtime = runtime();
    let clients = [0, 1, 2].map(|side| cluster.client(&runtime, side, &MEMBERS));
    let mut load = Workloads::start(&clients, &runtime);
    load.expect_progress("no fault");

    cluster.nodes[0].kill();
    load.hold_fault("n1 killed");
    (1..3).for_each(|node| cluster.nodes[node].kill());
    (0..3).for_each(|node| cluster.start_node(node));
    cluster.wait_ready(&MEMBERS);
    load.expect_progress("all killed and restarted");

    cluster.nodes[1].signal(Signal::STOP);
    load.hold_fault("n2 paused");
    cluster.nodes[1].signal(Signal::CONT);
    load.expect_progress("n2 resumed");

    // Both n1 and n2 form a majority with n3, and each has a client, so they compete as coordinators.
    cluster.proxy.cut(&[Node(0), Clients(0)], &[Node(1), Clients(1)]);
    load.hold_fault("n1 and n2 separated");
    cluster.proxy.heal();
    runtime.block_on(isolate_lock_holder(&cluster, &clients));
    load.expect_progress("n3 isolated");
    cluster.proxy.heal();
    cluster.wait_ready(&MEMBERS);
    load.expect_progress("network healed");

    cluster.kill_and_wipe(1);
    cluster.start_node(1);
    load.expect_progress("n2 wiped");
    cluster.create_with_nodes(3, &[]).expect_code(0);
    cluster.wait_ready(&MEMBERS);
    cluster.nodes[2].kill();
    load.hold_fault("n2 recovered and n3 killed");
    cluster.start_node(2);
    cluster.wait_ready(&MEMBERS);

    cluster.start_node(3);
    change(&cluster, &["--add", &format!("n4={}", cluster.address(3))]);
    load.expect_progress("n4 joining");
    wait_for_rebalance(&cluster, &[0, 1, 2, 3]);
    load.expect_progress("four nodes");
    change(&cluster, &["--remove", "n3"]);
    load.expect_progress("n3 leaving");
    wait_for_rebalance(&cluster, &[0, 1, 3]);
    load.expect_progress("three nodes");

    runtime.block_on(load.stop_and_check(&clients[0]));
    cluster.assert_running(&[0, 1, 3]);
}

#[test]
#[ignore = "system"]
fn one_of_64_put_if_absent_wins() {
    let (cluster, runtime) = (TestCluster::start(ClusterOptions::DURABLE), runtime());
    let clients = [(); 3].map(|()| cluster.client(&runtime));
    for round in 0..8 {
        let outcomes = runtime.block_on(race(&clients, &address(TABLE, &format!("race {round}"))));
        let count = |outcome| outcomes.iter().filter(|observed| **observed == Some(outcome)).count();
        assert_eq!((count(Outcome::Applied), count(Outcome::ConditionFailed)), (1, 63), "{outcomes:?}");
    }
}
