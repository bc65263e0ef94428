//! An hour of load on all APIs under faults. In `make soak SUITE=mixed`, an operator changes the cluster and makes
//! backups. In `SUITE=unattended`, backups are scheduled, disks are sick, and no command changes the cluster. Two of
//! its six nodes die in turn, the disk of a third hangs until the node is out, and the first node returns at the end.
//!
//! The test runs in *rounds*. Each starts the workloads on fresh keys, deletes the keys of the previous round, injects
//! one fault, and checks the histories. Every workload must make progress after the fault, and on a healthy node also
//! during a kill, a pause or a network fault. Failed requests are only counted. The live data stays bounded, so the
//! memory and file descriptors of the nodes must level off (`resources`). So must the disk use in the mixed suite. The
//! unattended suite checks the age of the purge horizon instead.
//!
//! `MINUTES` sets the duration, which is exceeded until all changes are over and every kind of fault has occurred
//! equally often. `SEED` repeats the random choices of faults, but not the requests or their timing.

mod bank;
mod load;
mod resources;
mod round;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{env, thread};

use rand_core::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use self::bank::Bank;
use self::load::{Load, OTHER_SESSION, TARGET_SESSION};
use self::resources::{DISK, PROCESS, Samples};
use self::round::{Round, live_keys};
use crate::rebalance::{REBALANCE_TIMEOUT, change, progress};
use crate::resource_faults::{load_shim, set_rule};
use crate::support::backup::{Repository, Site};
use crate::support::cluster::ALL_NAMES as NAMES;
use crate::support::fault_proxy::ProxyPeer::{Clients, Node};
use crate::support::{ProxiedCluster, Signal};
use crate::write_off::{wait_for_all_copies, wait_for_audit, wait_until_written_off};
use crate::{wait_for_slowly, wait_for_within};

const FIRST_MEMBERS: [usize; 3] = [0, 1, 2];
const PARTITIONS: u32 = 16;
const MIXED: Scenario = Scenario {
    members: FIRST_MEMBERS.len(),
    faults: &[Fault::Kill, Fault::Pause, Fault::Partition, Fault::DropIncoming, Fault::DropOutgoing, Fault::Backup],
    changes: &[(8, Fault::Add(3)), (16, Fault::Add(4)), (24, Fault::Remove(2))],
    last: None,
    is_unattended: false,
};
const UNATTENDED: Scenario = Scenario {
    members: NAMES.len(),
    faults: &[
        Fault::Pause,
        Fault::Disk("hang fsync /NODE/"),
        Fault::Disk("slow fsync /NODE/"),
        Fault::Disk("fail fsync /NODE/"),
        Fault::Disk("fail read /NODE/"),
        Fault::Disk("fail write /NODE/chunks/"),
    ],
    changes: &[(3, Fault::Death(2)), (12, Fault::Death(4)), (21, Fault::HungDisk)],
    last: Some(Fault::Return(2)),
    is_unattended: true,
};
/// Purging resumes 1.25 times this long after a restart, which must fit between two kills.
const PURGE_AFTER: Duration = Duration::from_secs(30);
/// The age of the purge horizon from which `status` reports that purging has stalled.
const HORIZON_AGE_MAX: Duration = PURGE_AFTER.saturating_mul(3);
/// The shortest `backup_interval`.
const BACKUP_INTERVAL: Duration = Duration::from_secs(60);
/// One in this many scheduled backups is restored.
const RESTORE_EVERY: u32 = 3;
/// The time for which the load runs before each fault.
const WARMUP: Duration = Duration::from_secs(10);
/// The limit on the random part of a fault's duration. It exceeds the idle timeout of a connection.
const FAULT_SECONDS_MAX: u64 = 20;
/// The shortest run in which the resources level off. The recent-writes logs and the records of DynamoDB tokens grow
/// for 15 minutes, and have no setting.
const PLATEAU_MINUTES_MIN: u64 = 30;
/// The smallest caches and short retention times, so that all of them reach their limits early.
const SETTINGS: [(&str, &str); 5] = [
    ("QUORATE_DURABILITY", "sync"),
    ("QUORATE_FEED_RETENTION", "5m"),
    ("QUORATE_STORAGE_BLOCK_CACHE", "8 MiB"),
    ("QUORATE_STORAGE_ITEM_CACHE", "1 MiB"),
    ("QUORATE_STORAGE_WRITE_BUFFERS", "16 MiB"),
];

struct Scenario {
    /// The number of nodes with which the cluster is created.
    members: usize,
    /// The faults that recur, each once per cycle and in random order.
    faults: &'static [Fault],
    /// The changes of the members, each with the percentage of the duration after which it is due. They alter each
    /// node's share of the data, so they precede the samples that are compared.
    changes: &'static [(u32, Fault)],
    /// The change that follows all other rounds, and all samples.
    last: Option<Fault>,
    /// Whether backups are scheduled, and the purge horizon is checked instead of the disk use.
    is_unattended: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// A crash and restart of any node but n1.
    Kill,
    Pause,
    /// A network partition between one node and all other nodes and Rust clients.
    Partition,
    /// The loss of all packets from the other nodes to one node.
    DropIncoming,
    /// The loss of all packets from one node to the other nodes.
    DropOutgoing,
    /// A rule of `tests/data/io_faults.c` on any node but n1. A node that exits is restarted, as by systemd.
    Disk(&'static str),
    /// A disk of any node but n1 that hangs until the others have rebuilt its copies. The fault ends when the node has
    /// taken its share back.
    HungDisk,
    /// A crash without a restart. The fault ends when the node is written off.
    Death(usize),
    /// The start of a dead node with its old disk. The fault ends when the node has taken its share back.
    Return(usize),
    Backup,
    Add(usize),
    Remove(usize),
}

/// The cluster under test, and the state that selects and injects its faults.
struct FaultInjector {
    cluster: ProxiedCluster,
    /// The indexes of the members, of which the first is always n1.
    members: Vec<usize>,
    /// The key prefix of the round in which each dead node died. Its disk has values that the next round has deleted.
    stale_prefixes: BTreeMap<usize, String>,
    scenario: &'static Scenario,
    repository: Repository,
    rng: Xoshiro256PlusPlus,
}

impl FaultInjector {
    fn start(scenario: &'static Scenario, seed: u64) -> Self {
        let members = scenario.members;
        let mut cluster = ProxiedCluster::prepare_nodes(NAMES.len());
        load_shim(&mut cluster);
        cluster.enable_all_apis();
        cluster.set_purge_after(&format!("{}s", PURGE_AFTER.as_secs()));
        for (name, value) in SETTINGS {
            cluster.nodes.iter_mut().for_each(|node| node.set_env(name, value));
        }

        let flags = ["--partitions", &PARTITIONS.to_string(), "--set=heal_after=1m", "--set=backup_interval=1m"];
        cluster.launch_first(members, &flags);
        let members = (0..members).collect();
        let rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        Self { cluster, members, stale_prefixes: BTreeMap::new(), scenario, repository: Repository::local(), rng }
    }

    fn random_index(&mut self, count: usize) -> usize {
        self.rng.next_u32() as usize % count
    }

    fn run_round(&mut self, load: &Load, round: &Round, previous: Option<&Round>, fault: Fault) {
        self.members.retain(|member| fault != Fault::Remove(*member) && fault != Fault::Death(*member));
        let spared = usize::from(matches!(fault, Fault::Kill | Fault::Disk(_) | Fault::HungDisk));
        let at = spared + self.random_index(self.members.len() - spared);
        let target = self.members[at];
        let other = self.members[(at + 1) % self.members.len()];
        eprintln!("  the target is {}, and the other sessions use {}", NAMES[target], NAMES[other]);
        let clients = [target, other].map(|node| load.clients_of(&self.cluster, node));
        if let Fault::Death(node) = fault {
            self.stale_prefixes.insert(node, round.prefix.clone());
        }
        round.run_workloads(&clients, || {
            if let Some(previous) = previous {
                previous.delete_items(&clients[OTHER_SESSION].s3);
            }
            thread::sleep(WARMUP);
            self.inject(fault, target, load);
            load.wait_for_progress("after the fault", &[TARGET_SESSION, OTHER_SESSION]);
            self.cluster.assert_running(&self.members);
            self.cluster.wait_ready(&self.members);
            if self.scenario.is_unattended {
                self.check_horizon(fault);
            }
        });
        round.check(&clients[TARGET_SESSION]);
    }

    /// Injects a fault, and returns when it has ended.
    fn inject(&mut self, fault: Fault, target: usize, load: &Load) {
        let time = Duration::from_secs(self.rng.next_u64() % FAULT_SECONDS_MAX);
        let hold = || {
            thread::sleep(time);
            load.wait_for_progress("during the fault", &[OTHER_SESSION]);
        };
        let mut others = ProxiedCluster::peers(&self.members);
        others.retain(|peer| *peer != Node(target));
        match fault {
            Fault::Kill => {
                self.cluster.nodes[target].kill();
                hold();
                self.cluster.start_node(target);
            }
            Fault::Pause => {
                self.cluster.nodes[target].signal(Signal::STOP);
                hold();
                self.cluster.nodes[target].signal(Signal::CONT);
            }
            Fault::Partition => {
                others.push(Clients(0));
                self.cluster.proxy.cut(&[Node(target)], &others);
                hold();
            }
            Fault::DropIncoming => {
                self.cluster.proxy.cut_one_way(&others, &[Node(target)]);
                hold();
            }
            Fault::DropOutgoing => {
                self.cluster.proxy.cut_one_way(&[Node(target)], &others);
                hold();
            }
            Fault::Disk(rule) => {
                set_rule(&self.cluster, target, Some(&rule.replace("NODE", NAMES[target])));
                hold();
                set_rule(&self.cluster, target, None);
                if rule.starts_with("fail fsync") {
                    self.cluster.nodes[target].wait();
                    self.cluster.start_node(target);
                }
            }
            Fault::HungDisk => {
                set_rule(&self.cluster, target, Some(&format!("hang fsync /{}/", NAMES[target])));
                hold();
                let healthy: Vec<_> = self.members.iter().copied().filter(|member| *member != target).collect();
                wait_for_all_copies(&self.cluster, &healthy, PARTITIONS);
                set_rule(&self.cluster, target, None);
                self.wait_for_return(target);
            }
            Fault::Death(node) => {
                self.cluster.nodes[node].kill();
                hold();
                wait_for_all_copies(&self.cluster, &self.members, PARTITIONS);
                wait_until_written_off(&self.cluster, node);
            }
            Fault::Return(node) => self.return_with_old_disk(node, load),
            Fault::Backup => self.back_up(),
            Fault::Add(node) => {
                self.cluster.start_node(node);
                self.rebalance(&["--add", &format!("{}={}", NAMES[node], self.cluster.address(node))]);
                self.members.push(node);
            }
            Fault::Remove(node) => {
                self.rebalance(&["--remove", NAMES[node]]);
                assert!(self.cluster.nodes[node].wait().success(), "{} has failed while leaving", NAMES[node]);
            }
        }
        self.cluster.proxy.heal();
    }

    fn wait_for_return(&self, node: usize) {
        wait_for_audit(&self.cluster, node, "back");
        wait_for_all_copies(&self.cluster, &self.members, PARTITIONS);
    }

    /// Starts a dead node, and asserts that none of the deleted keys on its disk returns. A write of unknown outcome
    /// can outlast the deletes, so some of those keys may have existed all along.
    fn return_with_old_disk(&mut self, node: usize, load: &Load) {
        let prefix = self.stale_prefixes.remove(&node).expect("the node has died");
        let s3 = load.clients_of(&self.cluster, 0).s3;
        let before = live_keys(load, &s3, &prefix);
        self.cluster.start_node(node);
        self.members.push(node);
        self.wait_for_return(node);
        // Every replica is repaired, and every hint delivered, before the horizon passes this moment.
        self.wait_for_horizon(Some(Instant::now()));
        assert_eq!(live_keys(load, &s3, &prefix), before, "deleted keys have returned with {}", NAMES[node]);
    }

    /// Returns the greatest age of the purge horizon among the members.
    fn horizon_age(&self) -> Duration {
        let age = |member: &usize| self.cluster.http(*member).metric("quorate_purge_horizon_age_seconds");
        Duration::from_secs_f64(self.members.iter().map(age).fold(0.0, f64::max))
    }

    /// Waits until the purge horizon is younger than [`HORIZON_AGE_MAX`], and has passed `instant` if there is one.
    fn wait_for_horizon(&self, instant: Option<Instant>) {
        wait_for_within(REBALANCE_TIMEOUT, "the purge horizon catches up", || {
            let limit = instant.map_or(HORIZON_AGE_MAX, |instant| instant.elapsed().min(HORIZON_AGE_MAX));
            let age = self.horizon_age();
            if age < limit { Ok(()) } else { Err(format!("its age is {age:?}, and should be below {limit:?}")) }
        });
    }

    /// Checks that purging recovers from a fault that has just ended. Any fault may delay it, as restarts and moves do
    /// by design, but a node that stays dead must not.
    fn check_horizon(&self, fault: Fault) {
        self.wait_for_horizon(matches!(fault, Fault::Death(_) | Fault::HungDisk).then(Instant::now));
        if let Fault::Death(node) = fault {
            // The age is at least `PURGE_AFTER`, so a horizon that stands still exceeds the limit within this time.
            let end = Instant::now() + 2 * PURGE_AFTER;
            while Instant::now() < end {
                thread::sleep(Duration::from_secs(1));
                let age = self.horizon_age();
                assert!(age < HORIZON_AGE_MAX, "the purge horizon is {age:?} old while {} is dead", NAMES[node]);
            }
        }
        eprintln!("  the purge horizon is {:.0?} old", self.horizon_age());
    }

    fn back_up(&self) {
        self.repository.command("create").env("QUORATE_PROFILE", self.cluster.path("admin.toml")).run().expect_code(0);
        self.repository.run("prune --keep-last 2");
        self.repository.run("verify --read-data");
    }

    fn rebalance(&self, arguments: &[&str]) {
        change(&self.cluster, arguments);
        wait_for_within(REBALANCE_TIMEOUT, "all replicas are in place", || {
            // The proxy keeps a thread for every connection that a command has made.
            thread::sleep(Duration::from_secs(1));
            let progress = progress(&self.cluster);
            if progress["done"] == true { Ok(()) } else { Err(progress.to_string()) }
        });
    }
}

/// Runs the command of the backup timer until the sender of `stop` is dropped, and restores some of the backups.
fn run_scheduled_backups(profile: &Path, bank: &Bank, stop: &Receiver<()>) {
    let repository = Repository::local();
    let command = repository.command("run --keep-last 2 --failure-delay 0s").env("QUORATE_PROFILE", profile);
    let mut count = 0;
    while stop.recv_timeout(BACKUP_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let bounds = bank.bounds_during(|| drop(command.clone().run().expect_code(0)));
        let backups = repository.run("list --json").json();
        let latest = backups.as_array().and_then(|backups| backups.last()).expect("no backup is listed");
        assert_eq!(latest["snapshot"], true, "{latest}");
        if count % RESTORE_EVERY == 0 {
            let site = Site::small_with_dynamodb();
            site.restore(&repository, "latest");
            wait_for_slowly("the restored accounts are readable", || bounds.check_index(&site.dynamodb()));
        }
        count += 1;
    }
    assert!(count > 0, "no backup was due");
    eprintln!("{count} scheduled snapshots, of which {} were restored", count.div_ceil(RESTORE_EVERY));
}

fn number_from_env(name: &str) -> Option<u64> {
    env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number, not {text:?}")))
}

#[test]
#[ignore = "soak-mixed"]
fn mixed_load_survives_faults_and_resources_level_off() {
    run(&MIXED);
}

#[test]
#[ignore = "soak-unattended"]
fn six_nodes_heal_and_back_up_without_an_operator() {
    run(&UNATTENDED);
}

fn run(scenario: &'static Scenario) {
    let minutes = number_from_env("MINUTES").unwrap_or(60);
    let seed = number_from_env("SEED").unwrap_or_else(|| getrandom::u64().expect("failed to draw a seed"));
    eprintln!("MINUTES={minutes} SEED={seed}");
    let duration = Duration::from_secs(60 * minutes);
    let mut injector = FaultInjector::start(scenario, seed);
    let load = Arc::new(Load::start(&injector.cluster));
    let (running, stop) = mpsc::channel();
    let backups = scenario.is_unattended.then(|| {
        let load = load.clone();
        let profile = injector.cluster.path("admin.toml");
        thread::spawn(move || run_scheduled_backups(&profile, &load.bank, &stop))
    });
    let mut samples = Samples::default();
    let mut changes = scenario.changes.iter().copied().peekable();
    let mut last = scenario.last;
    let mut cycle = Vec::new();
    let mut previous = None;
    let started = Instant::now();
    for number in 1..=u32::MAX {
        let elapsed = started.elapsed();
        if cycle.is_empty() && elapsed < duration {
            cycle.extend_from_slice(scenario.faults);
        }
        let fault = match changes.next_if(|(percent, _)| elapsed >= duration * *percent / 100) {
            Some((_, due)) => due,
            None if cycle.is_empty() => match last.take() {
                Some(last) => last,
                None => break,
            },
            None => cycle.swap_remove(injector.random_index(cycle.len())),
        };
        eprintln!("round {number} after {elapsed:.0?}: {fault:?}");
        let round = Round::new(load.clone(), number);
        injector.run_round(&load, &round, previous.as_ref(), fault);
        if scenario.last != Some(fault) {
            samples.record(&injector.cluster, &injector.members, started.elapsed());
        }
        previous = Some(round);
        assert!(!backups.as_ref().is_some_and(thread::JoinHandle::is_finished), "a scheduled backup has failed");
    }
    drop(running);
    assert!(backups.is_none_or(|thread| thread.join().is_ok()), "a scheduled backup has failed");
    wait_for_all_copies(&injector.cluster, &injector.members, PARTITIONS);
    load.print_counts();
    if minutes >= PLATEAU_MINUTES_MIN {
        samples.assert_level(PROCESS, duration);
        if !scenario.is_unattended {
            samples.assert_level(DISK, duration);
        }
    } else {
        eprintln!("not checked: that the resources level off, which needs MINUTES={PLATEAU_MINUTES_MIN} or more");
    }

    // This backup reuses the files of any that the operator has made under load.
    injector.back_up();
    let site = Site::small_with_dynamodb();
    site.restore(&injector.repository, "latest");
    previous.expect("no round has run").check_pages_and_objects(&site.cluster.client(&load.runtime), &site.s3);
    wait_for_slowly("the restored accounts have their index", || load.bank.check_index(&site.dynamodb()));
}
