//! An hour of load on all APIs under faults, cluster changes and backups. `make soak SUITE=mixed` runs it.
//!
//! The test runs in *rounds*. Each starts the workloads on fresh keys, deletes the keys of the previous round, injects
//! one fault, and checks the histories. Every workload must make progress after the fault, and on a healthy node also
//! during a kill, a pause or a network fault. Failed requests are only counted. The live data stays bounded, so the
//! memory, file descriptors and disk use of the nodes must level off (`resources`).
//!
//! `MINUTES` sets the duration, which is exceeded until every kind of fault has occurred equally often. `SEED` repeats
//! the random choices of faults, but not the requests or their timing.

mod bank;
mod load;
mod resources;
mod round;

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{env, thread};

use rand_core::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use self::load::{Load, OTHER_SESSION, TARGET_SESSION};
use self::resources::Samples;
use self::round::Round;
use crate::rebalance::{REBALANCE_TIMEOUT, change, progress};
use crate::support::backup::{Repository, Site};
use crate::support::fault_proxy::ProxyPeer::{Clients, Node};
use crate::support::process::Signal;
use crate::support::proxied_cluster::{NAMES, ProxiedCluster};
use crate::{wait_for_slowly, wait_for_within};

const FIRST_MEMBERS: [usize; 3] = [0, 1, 2];
/// The faults that recur, each once per cycle and in random order.
const FAULTS: [Fault; 6] =
    [Fault::Kill, Fault::Pause, Fault::Partition, Fault::DropIncoming, Fault::DropOutgoing, Fault::Backup];
/// The cluster changes, each with the percentage of the duration after which it is due. They alter each node's share of
/// the data, so they precede the samples that are compared.
const CHANGES: [(u32, Fault); 3] = [(8, Fault::Add(3)), (16, Fault::Add(4)), (24, Fault::Remove(2))];
/// The time for which the load runs before each fault.
const WARMUP: Duration = Duration::from_secs(10);
/// The limit on the random part of a fault's duration. It exceeds the idle timeout of a connection.
const FAULT_SECONDS_MAX: u64 = 20;
/// The shortest run in which the resources level off. The recent-writes logs and the records of DynamoDB tokens grow
/// for 15 minutes, and have no setting.
const PLATEAU_MINUTES_MIN: u64 = 30;
/// The smallest caches and short retention times, so that all of them reach their limits early.
const SETTINGS: [(&str, &str); 6] = [
    ("QUORATE_DURABILITY", "sync"),
    ("QUORATE_FEED_RETENTION", "5m"),
    ("QUORATE_S3_TLS", "off"),
    ("QUORATE_STORAGE_BLOCK_CACHE", "8 MiB"),
    ("QUORATE_STORAGE_ITEM_CACHE", "1 MiB"),
    ("QUORATE_STORAGE_WRITE_BUFFERS", "16 MiB"),
];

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
    Backup,
    Add(usize),
    Remove(usize),
}

/// The cluster under test, and the state that selects and injects its faults.
struct FaultInjector {
    cluster: ProxiedCluster,
    /// The indexes of the members, of which the first is always n1.
    members: Vec<usize>,
    repository: Repository,
    rng: Xoshiro256PlusPlus,
}

impl FaultInjector {
    fn start(seed: u64) -> Self {
        let mut cluster = ProxiedCluster::prepare();
        cluster.enable_dynamodb();
        // Purging resumes 1.25 times this long after a restart, which must fit between two kills.
        cluster.set_purge_after("45s");
        for node in 0..NAMES.len() {
            let s3 = cluster.s3_address(node).to_string();
            for (name, value) in SETTINGS.into_iter().chain([("QUORATE_S3_LISTEN", s3.as_str())]) {
                cluster.nodes[node].set_env(name, value);
            }
        }
        cluster.write_profile("admin.toml", "ops");
        (0..FIRST_MEMBERS.len()).for_each(|node| cluster.start_node(node));
        cluster.create_with_nodes(FIRST_MEMBERS.len(), &["--partitions", "16"]).expect_code(0);
        cluster.wait_ready(&FIRST_MEMBERS);
        let rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        Self { cluster, members: FIRST_MEMBERS.to_vec(), repository: Repository::local(), rng }
    }

    fn random_index(&mut self, count: usize) -> usize {
        self.rng.next_u32() as usize % count
    }

    fn run_round(&mut self, load: &Load, round: &Round, previous: Option<&Round>, fault: Fault) {
        self.members.retain(|member| fault != Fault::Remove(*member));
        let spared = usize::from(fault == Fault::Kill);
        let at = spared + self.random_index(self.members.len() - spared);
        let target = self.members[at];
        let other = self.members[(at + 1) % self.members.len()];
        eprintln!("  the target is {}, and the other sessions use {}", NAMES[target], NAMES[other]);
        let clients = [target, other].map(|node| load.clients_of(&self.cluster, node));
        round.run_workloads(&clients, || {
            if let Some(previous) = previous {
                previous.delete_items(&clients[OTHER_SESSION].s3);
            }
            thread::sleep(WARMUP);
            self.inject(fault, target, load);
            load.wait_for_progress("after the fault", &[TARGET_SESSION, OTHER_SESSION]);
            self.cluster.assert_running(&self.members);
            self.cluster.wait_ready(&self.members);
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

fn number_from_env(name: &str) -> Option<u64> {
    env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number, not {text:?}")))
}

#[test]
#[ignore = "soak-mixed"]
fn mixed_load_survives_faults_and_resources_level_off() {
    let minutes = number_from_env("MINUTES").unwrap_or(60);
    let seed = number_from_env("SEED").unwrap_or_else(|| getrandom::u64().unwrap());
    eprintln!("MINUTES={minutes} SEED={seed}");
    let duration = Duration::from_secs(60 * minutes);
    let mut injector = FaultInjector::start(seed);
    let load = Arc::new(Load::start(&injector.cluster));
    let mut samples = Samples::default();
    let mut changes = CHANGES.into_iter().peekable();
    let mut cycle = Vec::new();
    let mut previous = None;
    let started = Instant::now();
    for number in 1..=u32::MAX {
        let elapsed = started.elapsed();
        if cycle.is_empty() && elapsed < duration {
            cycle.extend(FAULTS);
        }
        let fault = match changes.next_if(|(percent, _)| elapsed >= duration * *percent / 100) {
            Some((_, due)) => due,
            None if cycle.is_empty() => break,
            None => cycle.swap_remove(injector.random_index(cycle.len())),
        };
        eprintln!("round {number} after {elapsed:.0?}: {fault:?}");
        let round = Round::new(load.clone(), number);
        injector.run_round(&load, &round, previous.as_ref(), fault);
        samples.record(&injector.cluster, &injector.members, started.elapsed());
        previous = Some(round);
    }
    load.print_counts();
    if minutes >= PLATEAU_MINUTES_MIN {
        samples.assert_level(&injector.members, duration);
    } else {
        eprintln!("not checked: that the resources level off, which needs MINUTES={PLATEAU_MINUTES_MIN} or more");
    }

    // This backup reuses the files of those that were made under load.
    injector.back_up();
    let site = Site::small_with_dynamodb();
    site.restore(&injector.repository, "latest");
    previous.unwrap().check_pages_and_objects(&site.cluster.client(&load.runtime), &site.s3);
    wait_for_slowly("the restored accounts have their index", || load.bank.check_index(&site.dynamodb()));
}
