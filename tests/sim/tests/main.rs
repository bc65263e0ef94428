//! Simulator tests: seeds that must pass, and injected bugs that must be detected.
//!
//! A failure prints its seed, and `quorate-sim --seed N` replays it. When a seed finds a bug, add the seed to
//! `REGRESSION_SEEDS` and write a unit test next to the fixed code.

#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "the harness uses threads, clocks and files")]

mod control;
mod detector;

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;
use std::{fs, thread};

use quorate_protocol::purge::PurgeBug;
use quorate_shard::InjectedBug;
use quorate_sim::scale::{GrowthCost, measure_growth, measure_healing};
use quorate_sim::{
    Checker, DynamoDbScenario, DynamoDbStats, Fault, FaultSet, INJECTED_BUGS, Overrides, RequestCoverage, RunReport,
    SimBug, SimOptions, SimStats, SiteScenario, run,
};
use xxhash_rust::xxh3::xxh3_64;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The commit under test. A seed replays only on the commit that ran it.
const COMMIT: &str = env!("QUORATE_COMMIT");

/// Seeds that once found a bug, each with a description of that bug.
const REGRESSION_SEEDS: &[(u64, &str)] = &[
    (1_799_534_458_686, "the oracle took the owners of new items from a node that had left the cluster"),
    (1_798_808_594_380, "a read that had started before a file became corrupt cleared the finding of a scrub"),
    (1_798_865_314_093, "an old copy of one node remembered a disk epoch that another node's new disk lacked"),
    (17, "a client's own write that no replica had replaced an unseen sibling"),
    (59_324_255_082, "the checker blamed a refusal that a watch had provoked before the feed was enabled"),
    (102, "the sibling count checker did not allow for siblings caused by stale reads"),
    (954, "the oracle treated a dot concurrent with a delete as replaced by it"),
    (143, "a hint was evaluated without the other hints that its coordinator had read"),
    (1_379, "a read returned the first attempt of a write that was later acknowledged under another dot"),
    (1_009_051_890_882_019, "the last owner stayed unverified although the loss of all others had been accepted"),
    (1_798_354_341_211, "the checker expected a sloppy last-writer-wins put to replace a sibling that it never found"),
    (1_798_354_342_738, "an attempt was dropped because of a write that it had itself overwritten"),
    (1_798_354_972_886, "the checker did not wait for a node to learn who had replaced a dead owner"),
    (1_798_354_985_327, "the checker missed a last-writer-wins loser that one commit replaced and pruned"),
    (1_798_427_629_859, "a lost record came back with the node's actor only in its vector, and the actor was reused"),
    (1_798_427_630_635, "the checker took the relative TTL of a read lease for its expiry time"),
    (4_576, "the gossip checker did not allow for the updates that every node sends at startup"),
    (11_074, "the gossip checker did not allow for startup updates in a run of under a second"),
    (6_000_064, "a retry was deduplicated against a logged write that was lost with a corrupt copy"),
    (1_085_481_814_849_303, "a retry was acknowledged by replicas that never had its first attempt"),
    (2_000_000_605, "a range read omitted items that its coordinator had lost with its disk"),
    (2_000_018_894, "a late retry left a version vector that let a deleted value reappear"),
    (3_200_000_803, "a page arrived after its partition had been dropped"),
    (3_600_000_583, "the owners of a fourth pending replica set ran no exchanges, so the move never finished"),
    (1_797_740_956_968, "the gossip checker expected an idle cluster while a member's departure was spreading"),
    (5_100_010_160, "a partition that was lost with its disk was trusted by the next process, without a write"),
    (412_112_839_797_951, "a replica set was promoted although its only owner had left"),
    (5_600_000_152, "a client replaced two dots of a write, and a third from another conflict policy reappeared"),
    (
        375_450_685_513_742,
        "an owner acting as a fallback for another replica set was reported as part of a full quorum",
    ),
    (5_800_000_233, "the checker counted an exchange that had started before convergence"),
    (7_000_000_150, "the only owner with a value deadlocked with the joining owners"),
    (9_310_086_076, "each stage of a move waited for two corrupt copies, and then for its backoff"),
    (9_310_022_851, "a move waited for corrupt copies, and for another backoff after an owner was verified"),
    (5_400_000_560, "a corrupt copy waited for a removed owner, and a move waited for that copy"),
    (9_200_000_887, "an owner that had missed a move completed the reverse move alone, to a node without data"),
    (9_310_069_381, "the checker expected a delivered hint on an owner that had handed over its partition"),
    (9_410_011_765, "the checker expected a hint under a key that was not fsynced yet, instead of the old key"),
    (9_310_036_233, "the checker required a current result from a read with R = 1 on a former owner"),
    (9_650_008_497, "the checker blamed a removal that pauses had delayed for the hint of a later write"),
    (9_650_013_521, "an owner on a stale disk coordinated a read and returned data from another stale disk"),
    (1_798_607_476_738, "the checker required two lost logs to end a watch of a cluster that had shrunk to one node"),
    (9_740_003_195, "two owners with corrupt copies of the same item waited for each other"),
    (9_760_002_766, "the checker did not know which owners a fallback had used before it lost power"),
    (9_862_008_412, "the simulated disk restored a Merkle tree that it had discarded before the fsync"),
    (1_798_364_287_445, "the checker assumed that a sloppy read sees the acknowledged attempt of a retried write"),
    (1_798_371_386_061, "the checker required an object chunk whose replicas had all been destroyed"),
    (1_798_391_142_112, "the checker missed that the horizon passed a tombstone while its only replica was down"),
    (1_798_415_200_568, "the checker counted an expired value that other replicas had purged as a sibling"),
    (825_897_211_325_832, "an attempt under last-writer-wins survived the overwrite of its retry under siblings"),
    (1_798_459_202_881, "the checker forbade a joining owner to coordinate a sloppy put that no owner answered"),
    (1_798_489_564_524, "a partition moved to a node that was known to be dead, and one lost disk then blocked it"),
    (1_798_499_377_562, "the checker expected a put to record its client's previous write, which was destroyed"),
    (1_798_547_956_991, "the replacement of a record did not inherit a timestamp that was days ahead"),
    (1_798_547_958_606, "a node without a copy forwarded only to the one owner that it knew from before a move"),
    (1_798_547_959_885, "the checker overlooked that a slow node caps the time in a write ID"),
    (1_798_553_011_803, "two attempts of one S3 request were renumbered to the same write ID"),
    (1_798_553_904_074, "the checker took a clock to be ahead only if it was ahead of the true time"),
    (1_798_667_756_891, "the snapshot of a small table took one round trip between sites for each partition"),
    (
        1_798_667_758_870,
        "duplicates of retried writes dropped each other after a delete returned the item's timestamp to the present",
    ),
    (1_798_677_332_432, "the final audit sent its requests to nodes that had been removed"),
    (1_798_677_333_613, "the checker expected a link of 2 Mbit/s to carry large items within 300 ms"),
    (1_798_692_935_205, "a scrub removed the file of a row in its next page, because the index had lost that row"),
    (1_798_692_922_680, "the simulator took a corrupt file for intact after its removal had failed"),
    (1_798_692_927_997, "the checker expected a node to drop hints when it got fewer shards"),
    (1_798_706_145_261, "a watch never began if all members that it knew were replaced before they replied"),
    (1_798_769_367_477, "a read of a stream that a trim had overtaken returned an empty page"),
    (1_798_785_102_618, "the checker blamed a read for the round of a write's second attempt"),
    (1_798_785_993_463, "a watch skipped a write because it had first read the entry of that write's expiry"),
    (1_022_100_966_565_325, "the checker expected a sole owner's last write to survive the accepted loss of that node"),
    (1_799_073_992_567, "transfers that a snapshot had suspended resumed after the cluster had counted as idle"),
    (71_524_355, "a query took a definition that was read before its index became active for a current one"),
    (1_799_491_945_609, "a rolled-back copy counted while the failure detector wrongly suspected the other holder"),
    (1_799_492_805_127, "a watch counted a write-off from before its first checkpoint as a second lost log"),
];

/// Seeds that once found a bug in a long run with five nodes, each with its operation count and a description.
const LONG_REGRESSION_SEEDS: &[(u64, u64, &str)] =
    &[(34, 30_000, "the checker reported pruned history on a stale disk as a false sibling")];
/// The seeds of `make soak`. `make test` runs those before them.
const FIXED_SEEDS: std::ops::Range<u64> = 105..400;
/// The number of fresh seeds per test run. They find common bugs; rare ones need `quorate-sim --soak`.
const FRESH_SEED_COUNT: u64 = 100;
/// The hash of the `Debug` output of the first 200 seeds' options. It must be the same on every machine.
const OPTIONS_HASH: u64 = 0x64d7_0b1a_b69b_b470;
/// Seeds that are run twice.
const DETERMINISM_SEEDS: std::ops::Range<u64> = 1_000..1_020;

fn assert_passes(seed: u64) -> RunReport {
    let report = run(seed, &Overrides::default());
    assert!(report.violation.is_none(), "{}", report.format_failure(COMMIT));
    report
}

/// Applies `work` to each job on one thread per core, and returns the results in order. Each simulation remains
/// single-threaded.
fn parallel_map<Job: Sync, Output: Send>(jobs: &[Job], work: impl Fn(&Job) -> Output + Sync) -> Vec<Output> {
    let (next, done) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    let worker = || {
        // Process tests may run concurrently. They mostly wait, but need priority when they do use the CPU.
        rustix::process::nice(19).expect("any thread can lower its priority");
        while let Some((at, job)) = Some(next.fetch_add(1, Ordering::Relaxed)).and_then(|at| Some((at, jobs.get(at)?)))
        {
            let result = work(job);
            done.lock().expect("the mutex is not poisoned").push((at, result));
        }
    };
    let threads = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(worker))));
    let mut done = done.into_inner().expect("the mutex is not poisoned");
    done.sort_by_key(|(at, _)| *at);
    done.into_iter().map(|(_, result)| result).collect()
}

/// Runs `seeds` in parallel, asserts that they pass, and returns their reports in order.
fn run_passing(seeds: impl IntoIterator<Item = u64>, overrides: &Overrides) -> Vec<RunReport> {
    let reports = parallel_map(&Vec::from_iter(seeds), |seed| run(*seed, overrides));
    for report in &reports {
        assert!(report.violation.is_none(), "{}", report.format_failure(COMMIT));
    }
    reports
}

fn total(reports: &[RunReport]) -> SimStats {
    let mut stats = SimStats::default();
    for report in reports {
        stats.add(&report.stats);
    }
    stats
}

fn assert_deterministic(report: &RunReport) {
    assert_eq!(run(report.options.seed, &report.overrides).hash, report.hash, "the run is not deterministic");
}

/// Asserts that all seeds pass, and prints their range.
fn assert_all_pass(description: &str, seeds: std::ops::Range<u64>) {
    println!("{description} seeds {}..{} on commit {COMMIT}", seeds.start, seeds.end);
    let start_time = Instant::now();
    let seeds: Vec<u64> = seeds.collect();
    let runs = parallel_map(&seeds, |seed| {
        let report = run(*seed, &Overrides::default());
        (report.stats.events, report.hash, report.format_failure(COMMIT))
    });
    let (mut events, mut hash) = (0, 0_u64);
    for (run_events, run_hash, failure) in &runs {
        assert!(failure.is_empty(), "{failure}");
        events += run_events;
        hash = hash.rotate_left(1) ^ run_hash;
    }
    let seconds = start_time.elapsed().as_secs_f64();
    println!("{events} events in {seconds:.1} s ({:.0}/s); combined hash {hash:016x}", events as f64 / seconds);
}

#[test]
#[ignore = "soak"]
fn fixed_seeds_find_no_violation() {
    assert_all_pass("fixed", FIXED_SEEDS);
}

/// Derives the seeds from the source code, so that every change runs new seeds and a failure stays reproducible. With
/// time-based seeds, a failure would vanish on the next run and be dismissed as flaky.
#[test]
#[ignore = "check"]
fn fresh_seeds_find_no_violation() {
    let first = (source_hash() >> 24) * 1_000;
    assert_all_pass("fresh", first..first + FRESH_SEED_COUNT);
}

/// Returns a hash of the sources of the protocol, shard, model, DynamoDB and simulator crates.
fn source_hash() -> u64 {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let crates = ["src/core/protocol", "src/core/shard", "src/data/model", "src/data/dynamodb", "tests/sim"];
    let mut pending = Vec::from(crates.map(|name| root.join(name)));
    let mut files = Vec::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            let entries = fs::read_dir(&path).expect("the source directory is readable");
            pending.extend(entries.map(|entry| entry.expect("the directory entry is readable").path()));
        } else {
            files.push(path);
        }
    }
    files.sort();
    assert!(files.len() > 100, "too few source files: {files:?}");
    xxh3_64(&files.iter().flat_map(|file| fs::read(file).expect("the source file is readable")).collect::<Vec<u8>>())
}

/// Covers the worst cases of a layout change, which are too rare in a mix of all faults: administrators on both sides
/// of a network partition, crashes in each stage of joining, backups restored during a move, a cluster-wide power loss
/// under a joint quorum, and live nodes that leave or are declared dead.
#[test]
#[ignore = "soak"]
fn layout_changes_with_one_fault_kind_cause_no_violation() {
    for other in [Fault::Partition, Fault::Crash, Fault::RestoreBackup, Fault::ClusterPowerLoss, Fault::LoseDisk] {
        let overrides = Overrides { faults: Some(FaultSet::of(&[Fault::ChangeLayout, other])), ..Overrides::default() };
        let layouts = total(&run_passing(0..60, &overrides)).layouts;
        println!("{other:?}: {layouts} layouts");
        assert!(layouts > 200, "{other:?}: only {layouts} layouts");
    }
}

#[test]
#[ignore = "check"]
fn i37_recurring_pauses_delay_no_request_through_another_node() {
    let overrides = Overrides { faults: Some(FaultSet::of(&[Fault::RecurringPause])), ..Overrides::default() };
    for report in run_passing([0, 1, 2, 18], &overrides) {
        assert!(report.options.load.checks_latency && report.stats.puts > 500, "{:?}", report.stats);
    }
}

#[test]
#[ignore = "check"]
fn i47_default_requests_are_as_right_as_strict_ones_with_one_impaired_node() {
    for models in [false, true] {
        let overrides = Overrides { one_impaired_node: true, models, touches: true, ..Overrides::default() };
        let stats = total(&run_passing(0..6, &overrides));
        assert!(stats.black_box_reads > 100 && stats.failures > 0 && stats.hinted_writes == 0, "{stats:?}");
    }
}

#[test]
#[ignore = "check"]
fn i35_chunk_files_survive_crashes_damage_and_moves() {
    let faults = "Crash,PowerLoss,CorruptValue,ReadErrors,DiskFull,ChangeLayout".parse().ok();
    let overrides = Overrides { nodes: Some(4), faults, chunk_files: true, ..Overrides::default() };
    let stats = total(&run_passing(0..20, &overrides));
    assert!(stats.files_written_max > 100 && stats.files_orphaned_max > 0 && stats.files_corrupt_max > 0, "{stats:?}");
}

#[test]
#[ignore = "check"]
fn members_find_each_other_after_address_changes() {
    let faults = Some(FaultSet::of(&[Fault::ChangeAddress, Fault::Partition, Fault::LoseDisk]));
    let overrides = Overrides { nodes: Some(5), faults, ..Overrides::default() };
    assert!(total(&run_passing(0..30, &overrides)).address_changes > 200);
}

#[test]
#[ignore = "check"]
fn i22_upgrades_and_rollbacks_cause_no_violation() {
    let faults = Some(FaultSet::of(&[Fault::RollBack, Fault::Crash, Fault::Partition, Fault::ChangeLayout]));
    let overrides = Overrides { nodes: Some(4), faults, ..Overrides::default() };
    let stats = total(&run_passing(0..30, &overrides));
    assert!(stats.rollbacks > 10 && stats.formats_enabled > 10, "{stats:?}");
}

/// Runs a scenario with sites, asserts that its seeds pass, and returns their combined stats.
fn assert_sites_pass(scenario: SiteScenario, seeds: std::ops::Range<u64>) -> SimStats {
    let overrides = Overrides { sites: Some(scenario), ..Overrides::default() };
    let mut stats = SimStats::default();
    for report in run_passing(seeds, &overrides) {
        println!("seed {}: {:?}", report.options.seed, report.stats.sites);
        stats.add(&report.stats);
    }
    stats
}

/// The seeds combine links of 100 and 20 Mbit/s with long and short distances.
#[test]
#[ignore = "check"]
fn i36_uploads_fail_no_request_and_cross_each_link_once() {
    let stats = assert_sites_pass(SiteScenario::Uploads, 0..4).sites;
    assert!(stats.payload_bytes == 160 << 20 && stats.requests > 1_000, "{stats:?}");
}

/// The seeds write values of 48 kB over 20 Mbit/s, and of 6 kB over 5 Mbit/s.
#[test]
#[ignore = "check"]
fn i36_small_writes_fail_only_where_they_exceed_their_link() {
    assert!(assert_sites_pass(SiteScenario::SmallWrites, 0..2).sites.payload_bytes > 20 << 20);
    assert!(assert_sites_pass(SiteScenario::Overload, 0..2).sites.excess_bytes > 0);
}

#[test]
#[ignore = "check"]
fn requests_between_sites_take_the_documented_round_trips() {
    assert!(assert_sites_pass(SiteScenario::RoundTrips, 0..2).sites.shared_write_ms > 0);
}

#[test]
#[ignore = "check"]
fn outage_of_any_site_fails_no_request_in_the_others() {
    let stats = assert_sites_pass(SiteScenario::Outage, 0..3);
    assert!(stats.sites.requests > 1_000 && stats.unreachable_verdicts > 0, "{stats:?}");
}

#[test]
#[ignore = "check"]
fn new_node_is_filled_from_its_own_site() {
    assert!(assert_sites_pass(SiteScenario::NewNode, 0..2).sites.payload_bytes > 2 << 20);
}

#[test]
#[ignore = "check"]
fn lost_disk_is_rebuilt_quickly_over_a_long_link() {
    assert!(assert_sites_pass(SiteScenario::Rebuild, 0..1).sites.payload_bytes > 32 << 20);
}

#[test]
#[ignore = "check"]
fn regression_seeds_find_no_violation() {
    for (seed, description) in REGRESSION_SEEDS {
        println!("seed {seed}: {description}");
        assert_passes(*seed);
    }
}

/// A retry missed its first attempt and overwrote later writes. Another retry then left a receipt for the first
/// attempt, which dropped the only value that was left of them all.
#[test]
#[ignore = "check"]
fn receipt_for_a_replaced_attempt_loses_no_write() {
    let faults = FaultSet::of(&[Fault::CloneNode, Fault::Replay, Fault::LosePurgeGossip, Fault::RestoreLoop]);
    run_passing([112], &Overrides { nodes: Some(6), faults: Some(faults), ..Overrides::default() });
}

/// The only surviving owner was in a pending set that was not the newest, and no node could continue the move.
#[test]
#[ignore = "check"]
fn move_continues_after_the_current_and_the_newest_owners_are_lost() {
    let faults = "AcceptLoss,ChangeLayout,LoseDisk,RestoreBackup,CorruptValue,Partition".parse().ok();
    run_passing([240, 384], &Overrides { nodes: Some(7), faults, ..Overrides::default() });
}

#[test]
#[ignore = "check"]
fn register_regression_seeds_find_no_violation() {
    let seeds = [
        (117, "the acceptance of a majority loss was not fsynced, so a power loss undid it"),
        (1_798_417_748_627, "the purge gossip stopped while a node was an epoch behind"),
        (1_798_417_750_012, "the purge gossip stopped while a node was an epoch behind"),
        (1_798_417_758_144, "an exchange that completed after a partition was dropped kept the node from draining"),
        (1_798_417_760_225, "a dead owner counted as replaced while all nodes were down, so a second one lost data"),
    ];
    for (seed, description) in seeds {
        println!("seed {seed}: {description}");
        run_passing([seed], &Overrides { registers: true, ..Overrides::default() });
    }
}

/// The effects of a pruned version vector entry can appear long after the pruning.
#[test]
#[ignore = "check"]
fn long_regression_seeds_find_no_violation() {
    for (seed, operations, description) in LONG_REGRESSION_SEEDS {
        println!("seed {seed} with {operations} operations: {description}");
        let overrides = Overrides { nodes: Some(5), operations: Some(*operations), ..Overrides::default() };
        run_passing([*seed], &overrides);
    }
}

#[test]
#[ignore = "check"]
fn same_seed_produces_the_same_event_hash() {
    for seed in DETERMINISM_SEEDS {
        let (first, second) = (assert_passes(seed), assert_passes(seed));
        assert_eq!(first.hash, second.hash, "seed {seed} is not deterministic");
        assert_eq!(first.stats, second.stats, "seed {seed} is not deterministic");
    }
    assert_ne!(
        assert_passes(DETERMINISM_SEEDS.start).hash,
        assert_passes(DETERMINISM_SEEDS.start + 1).hash,
        "different seeds produced the same hash"
    );
}

/// Reproducibility across machines rests on three checks. `.clippy.toml` forbids floating point, clocks and hash table
/// order; the previous test compares two runs; and this test pins the generated options.
///
/// The hash of entire runs is printed with the seeds, for comparing two machines at one commit. It is not pinned,
/// because every protocol change alters it, so it would be updated without review.
#[test]
fn generated_options_match_the_pinned_hash() {
    let format_options = |seed| format!("{:?}\n", SimOptions::generate(seed, &Overrides::default()));
    let options_hash = xxh3_64((0..200).map(format_options).collect::<String>().as_bytes());
    assert_eq!(
        options_hash, OPTIONS_HASH,
        "the options of the first 200 seeds do not match OPTIONS_HASH. If tests/sim/options.rs was changed on \
         purpose, set it to {options_hash:#x}; otherwise this machine or compiler generates different options, and \
         seeds cannot be replayed elsewhere"
    );
}

/// A hundred seeds have too few DynamoDB clients to cover each scenario. Its own test shows that a scenario progresses.
#[test]
fn each_dynamodb_scenario_has_its_share_of_the_seeds() {
    let loads: Vec<_> =
        (0..2_000).map(|seed| SimOptions::generate(seed, &Overrides::default()).load.dynamodb).collect();
    for scenario in DynamoDbScenario::ALL {
        let count = loads.iter().filter(|load| load.clients > 0 && load.scenario == *scenario).count();
        assert!(count > 20, "only {count} of 2,000 seeds have {scenario:?}");
    }
}

#[test]
fn first_seeds_cover_each_feature() {
    let reports: Vec<RunReport> = parallel_map(&(0..105).collect::<Vec<_>>(), |seed| assert_passes(*seed));
    let reached = |description: &str, count: usize| assert!(count > 5, "only {count} of 105 seeds have {description}");
    let count = |holds: &dyn Fn(&RunReport) -> bool| reports.iter().filter(|report| holds(report)).count();
    reached("acknowledged writes", count(&|report| report.stats.puts > 50));
    reached("successful reads", count(&|report| report.stats.gets > 50));
    let missing = RequestCoverage::missing(&reports.iter().map(|report| &report.coverage).collect::<Vec<_>>());
    assert!(missing.is_empty(), "no simulated client sends {missing:?}; add them to tests/sim/workload");
    reached("touches", count(&|report| report.stats.touches > 5));
    reached("restoring puts", count(&|report| report.stats.restores > 0));
    reached("register clients", count(&|report| report.stats.register_replies > 50));
    reached("clients of the data models", count(&|report| report.stats.model_histories > 0));
    reached("clients of the DynamoDB API", count(&|report| report.options.load.dynamodb.clients > 0));
    reached("versioned buckets", count(&|report| report.stats.versions.added > 10));
    reached("watchers", count(&|report| report.stats.feed.changes > 10));
    reached("snapshots under load", count(&|report| report.stats.backups.checked > 1));
    reached("liveness probes", count(&|report| report.stats.liveness_probes > 20));
    reached("retries over HTTP", count(&|report| report.stats.http_retries > 5));
    reached("scans", count(&|report| report.stats.scans > 5));
    reached("ranges", count(&|report| report.stats.ranges > 5));
    reached("ordered scans", count(&|report| report.stats.ordered_pages > 5));
    reached("batches", count(&|report| report.stats.batches > 3));
    reached("failures", count(&|report| report.stats.failures > 10));
    reached("timeouts", count(&|report| report.stats.timeouts > 10));
    reached("siblings", count(&|report| report.stats.versions_max > 3));
    reached("concurrent overwrites", count(&|report| report.stats.concurrent_overwrites_max > 2));
    reached("accepted offers", count(&|report| report.stats.offers_accepted_max > 5));
    reached("table changes", count(&|report| report.stats.tables > 3));
    reached("several sites", count(&|report| report.stats.sites.bytes > 0));
    reached("large clusters", count(&|report| report.options.nodes > 10));
    reached("several shards", count(&|report| report.options.shards.iter().any(|shards| *shards > 1)));
    reached("expired values", count(&|report| report.stats.expired > 0));
    reached("purges during the load", count(&|report| report.stats.purged_under_load > 0));
    reached("several losses in turn", count(&|report| report.stats.repaired_nodes > 1));
    let checked = count(&|report| report.stats.black_box_runs > 0);
    assert!(checked > 73, "only {checked} of 105 seeds stay within the fault tolerance");
    reached("delivered key hints", count(&|report| report.stats.key_hints_delivered_max > 0));
    reached("dropped key hints", count(&|report| report.stats.key_hints_dropped_max > 0));
    reached("lost key hints", count(&|report| report.stats.key_hints_lost > 0));
    reached("deferred exchanges", count(&|report| report.stats.exchanges_deferred_max > 0));
    reached("chunk files", count(&|report| report.stats.files_written_max > 10));
    reached("pruned vectors", count(&|report| report.stats.pruned > 0));
    reached("members marked unreachable", count(&|report| report.stats.unreachable_verdicts > 0));
    reached("quorums that tolerate data loss", count(&|report| report.options.data_loss_owners_max() > 0));
}

/// Runs seeds that have only register clients, asserts that they pass, and returns their combined stats.
fn assert_registers_pass(seeds: std::ops::Range<u64>, faults: Option<FaultSet>) -> SimStats {
    let overrides = Overrides { registers: true, faults, ..Overrides::default() };
    total(&run_passing(seeds, &overrides))
}

#[test]
#[ignore = "check"]
fn register_histories_are_linearizable_and_cover_each_feature() {
    let stats = assert_registers_pass(0..100, None);
    assert!(stats.register_histories > 300 && stats.register_replies > 15_000, "{stats:?}");
    assert!(stats.register_histories_cut_short * 10 < stats.register_histories, "{stats:?}");
    let features = [
        stats.register_replays,
        stats.final_reads,
        stats.register_renumbers,
        stats.register_cancellations,
        stats.registers_purged_under_load,
    ];
    assert!(features.iter().all(|count| *count > 10), "{stats:?}");
}

#[test]
#[ignore = "check"]
fn i38_bad_blocks_on_all_nodes_lose_no_vote() {
    let stats = assert_registers_pass(0..20, Some(FaultSet::of(&[Fault::BadBlocks, Fault::Crash, Fault::Partition])));
    assert!(stats.bad_blocks > 10, "{stats:?}");
}

#[test]
#[ignore = "check"]
fn i39_running_nodes_recover_from_discarded_hints_and_feed_logs() {
    let faults = Some(FaultSet::of(&[Fault::BadBlocks, Fault::Partition]));
    let overrides = Overrides { nodes: Some(5), faults, watchers: Some(2), ..Overrides::default() };
    let stats = total(&run_passing(0..20, &overrides));
    assert!(stats.hint_discards > 0 && stats.feed_discards > 0, "{stats:?}");
}

#[test]
#[ignore = "check"]
fn i39_operator_who_obeys_the_stop_check_costs_no_quorum() {
    let faults = "BadBlocks,LoseDisk,Crash,PowerLoss,ChangeLayout".parse().ok();
    let overrides = Overrides { faults, ..Overrides::default() };
    // In seed 172, the checker took the replacement of an unreadable file by its tombstone for a removal.
    let stats = total(&run_passing(160..180, &overrides));
    assert!(stats.stops_allowed > 0 && stats.stops_refused > 0, "{stats:?}");
}

#[test]
#[ignore = "check"]
fn i17_majority_loss_is_served_only_after_it_is_accepted() {
    let stats = assert_registers_pass(0..20, Some(FaultSet::of(&[Fault::LoseMajority, Fault::Crash])));
    assert!(stats.majority_losses > 5 && stats.accepted_losses > 5, "{stats:?}");
}

#[test]
#[ignore = "check"]
fn i17_short_rollbacks_keep_registers_linearizable() {
    let stats = assert_registers_pass(0..20, Some(FaultSet::of(&[Fault::ShortRollback])));
    assert!(stats.short_rollbacks > 20, "{stats:?}");
}

/// The repair of a corrupt register and the verification of an owner that had lost power waited for each other.
#[test]
#[ignore = "check"]
fn corrupt_register_is_repaired_from_owners_that_lost_power() {
    assert_registers_pass(0..20, Some(FaultSet::of(&[Fault::CorruptValue, Fault::PowerLoss])));
}

/// A corrupt register blocked the move of its partition although the loss of the other owners had been accepted.
#[test]
#[ignore = "check"]
fn corrupt_register_does_not_block_a_move_after_an_accepted_loss() {
    let faults = "ChangeLayout,PowerLoss,CloneNode,AcceptLoss,CorruptValue".parse().ok();
    run_passing(
        1_798_412_497_230..1_798_412_497_265,
        &Overrides { nodes: Some(6), faults, registers: true, ..Overrides::default() },
    );
}

#[test]
#[ignore = "soak"]
fn layout_changes_with_one_fault_kind_keep_registers_linearizable() {
    for other in [Fault::Partition, Fault::RestoreBackup, Fault::CorruptValue, Fault::LoseDisk] {
        let stats = assert_registers_pass(0..60, Some(FaultSet::of(&[Fault::ChangeLayout, other])));
        assert!(stats.layouts > 200 && stats.register_replies > 5_000, "{other:?}: {stats:?}");
    }
}

#[test]
#[ignore = "check"]
fn data_models_keep_their_guarantees_and_cover_each_feature() {
    let overrides = Overrides { models: true, ..Overrides::default() };
    let reports = run_passing(0..30, &overrides);
    reports[..5].iter().for_each(assert_deterministic);
    let stats = total(&reports);
    assert!(stats.model_calls.iter().all(|calls| *calls > 50), "{stats:?}");
    assert!(stats.patches > 100 && stats.model_client_crashes > 10 && stats.feed.lock_wakeups > 50, "{stats:?}");
    assert!(stats.model_histories_cut_short * 4 < stats.model_histories, "{stats:?}");
    assert!(stats.excuses.iter().sum::<u64>() * 10 < stats.model_histories, "{stats:?}");
}

/// Asserts that the first `seeds` seeds of a scenario pass, and returns the sum of their counters.
fn assert_dynamodb_passes(scenario: DynamoDbScenario, seeds: u64) -> DynamoDbStats {
    let overrides = Overrides { dynamodb: true, dynamodb_scenario: Some(scenario), ..Overrides::default() };
    let reports = run_passing(0..seeds, &overrides);
    assert_deterministic(&reports[0]);
    total(&reports).dynamodb
}

#[test]
#[ignore = "check"]
fn i27_i28_i29_dynamodb_transactions_keep_their_guarantees_under_faults() {
    let stats = assert_dynamodb_passes(DynamoDbScenario::Transactions, 12);
    assert!(stats.transactions > 100 && stats.canceled_transactions > 20 && stats.writes > 50, "{stats:?}");
    assert!(stats.unknown_transactions > 10 && stats.repeated_transactions > 10, "{stats:?}");
    assert!(stats.snapshots > 50 && stats.backups > 20, "{stats:?}");
}

#[test]
#[ignore = "check"]
fn i30_dynamodb_indexes_equal_their_tables_under_faults() {
    let stats = assert_dynamodb_passes(DynamoDbScenario::Indexes, 10);
    assert!(stats.writes > 200 && stats.unknown_writes > 10 && stats.table_changes > 2, "{stats:?}");
    assert!(stats.index_listings > 100, "{stats:?}");
}

#[test]
#[ignore = "check"]
fn i31_i32_dynamodb_streams_and_ttl_keep_their_guarantees_under_faults() {
    let stats = assert_dynamodb_passes(DynamoDbScenario::Streams, 10);
    assert!(stats.writes > 200 && stats.unknown_writes > 10 && stats.table_changes > 2, "{stats:?}");
    assert!(stats.stream_records > 500 && stats.expiry_records > 10 && stats.trimmed_reads > 0, "{stats:?}");
}

#[test]
#[ignore = "check"]
fn i25_i26_dynamodb_api_keeps_its_guarantees_under_faults() {
    let stats = assert_dynamodb_passes(DynamoDbScenario::Items, 15);
    assert!(stats.writes > 1_000 && stats.refused_writes > 100 && stats.unknown_writes > 20, "{stats:?}");
    assert!(stats.listings > 100 && stats.table_changes > 20 && stats.purged_items > 0, "{stats:?}");
}

#[test]
#[ignore = "check"]
fn i43_i44_snapshots_are_one_instant_under_faults() {
    let overrides = Overrides { snapshots: true, ..Overrides::default() };
    let reports = run_passing(0..40, &overrides);
    assert_deterministic(&reports[0]);
    // One backup of each run follows the end of the faults.
    let runs = reports.iter().filter(|report| report.stats.backups.checked > 1).count();
    let stats = total(&reports).backups;
    assert!(runs > 20 && stats.checked > 200 && stats.failed_attempts > 20, "{runs} runs, {stats:?}");
    assert!(stats.reused_items > 1_000 && stats.objects > 20 && stats.totals > 5, "{stats:?}");
}

#[test]
#[ignore = "check"]
fn i46_versions_are_kept_under_faults() {
    let overrides = Overrides { versions: true, ..Overrides::default() };
    let reports = run_passing(0..30, &overrides);
    assert_deterministic(&reports[0]);
    let stats = total(&reports).versions;
    assert!(stats.added > 500 && stats.removed > 500 && stats.reads > 2_000, "{stats:?}");
    let features =
        [stats.unversioned, stats.tagged, stats.refused, stats.unknown, stats.retried, stats.expired, stats.saved];
    assert!(features.iter().all(|count| *count > 20), "{stats:?}");
}

/// Each seed impairs the first owner in another way.
#[test]
#[ignore = "check"]
fn i42_jobs_progress_while_their_first_owner_is_impaired() {
    let overrides = Overrides { bug: Some(SimBug::NoStandby), control: true, ..Overrides::default() };
    run_passing([0, 1, 2, 3, 4], &overrides);
}

#[test]
#[ignore = "check"]
fn i33_watchers_skip_nothing_under_faults() {
    let overrides = Overrides { watchers: Some(3), nodes: Some(5), ..Overrides::default() };
    let reports = run_passing(0..40, &overrides);
    assert_deterministic(&reports[0]);
    let stats = total(&reports).feed;
    assert!(stats.changes > 2_000 && stats.audited_items > 500 && stats.resumptions > 30, "{stats:?}");
    assert!(stats.lag_checks > 2_000, "{stats:?}");
    assert!(stats.expiries > 5 && stats.survived_losses > 5 && stats.outages > 0, "{stats:?}");
}

#[test]
#[ignore = "check"]
fn i3_late_attempts_of_http_clients_undo_no_write() {
    let mut stats = SimStats::default();
    for models in [false, true] {
        let overrides = Overrides { retries: true, models, ..Overrides::default() };
        for report in run_passing(0..50, &overrides) {
            stats.add(&report.stats);
        }
    }
    assert!(stats.http_retries > 500 && stats.model_calls.iter().all(|calls| *calls > 50), "{stats:?}");
    assert!(stats.excuses.iter().sum::<u64>() * 20 < stats.http_retries, "{stats:?}");
}

/// An excuse is granted only to a history that would otherwise fail.
#[test]
#[ignore = "check"]
fn excused_seed_fails_without_excuses() {
    let overrides = Overrides { retries: true, ..Overrides::default() };
    let is_excused = |seed: &u64| run(*seed, &overrides).stats.excuses.iter().any(|count| *count > 0);
    // The first seed needs one, until a protocol change alters the runs.
    let seed = (40..240).find(is_excused).expect("some seed needs an excuse");
    assert!(run(seed, &Overrides { no_excuses: true, ..overrides }).violation.is_some(), "seed {seed}");
}

/// Few seeds have object clients, because those runs are long. This test runs the first 20 that do.
#[test]
#[ignore = "check"]
fn object_gc_deletes_only_unreferenced_chunks() {
    let has_objects = |seed: &u64| SimOptions::generate(*seed, &Overrides::default()).load.object_clients > 0;
    let collected: Vec<u64> =
        (0..).filter(has_objects).take(20).map(|seed| assert_passes(seed).stats.gc_chunks).collect();
    println!("collected chunks: {collected:?}");
    assert!(collected.iter().filter(|chunks| **chunks > 0).count() > 5, "{collected:?}");
}

/// Bugs in shared mechanisms that must also be detected if all clients use a linearizable table.
const BUGS_UNDER_REGISTERS: &[(SimBug, &[Checker], u64, u64)] = &[
    (SimBug::Shard(InjectedBug::AcceptFirstAttemptReply), &[Checker::Consensus, Checker::Linearizability], 0, 60),
    (SimBug::Shard(InjectedBug::IgnoreConfigMismatch), &[Checker::Consensus, Checker::Linearizability], 0, 60),
    (SimBug::Shard(InjectedBug::ReadyWithoutExchange), &[Checker::Consensus, Checker::Linearizability], 25, 300),
    (SimBug::Shard(InjectedBug::SkipRecheck), &[Checker::Consensus, Checker::Linearizability], 1, 60),
    (SimBug::Purge(PurgeBug::AdmitStaleDisk), &[Checker::Deletes, Checker::Consensus], 1, 60),
];

/// Reads the variants from the source, because Rust cannot list those of an enum.
#[test]
fn every_injected_bug_is_pinned_or_listed_as_undetected() {
    let enums = [
        ("SimBug", include_str!("../bugs.rs")),
        ("InjectedBug", include_str!("../../../src/core/shard/env/injected_bugs.rs")),
        ("PurgeBug", include_str!("../../../src/core/protocol/purge/tracker.rs")),
        ("ControlBug", include_str!("../../../src/core/protocol/control/hooks.rs")),
        ("JoinBug", include_str!("../../../src/core/protocol/version/join_bug.rs")),
        ("InjectedBug", include_str!("../../../src/data/dynamodb/injected_bug.rs")),
        ("FeedBug", include_str!("../../../src/data/model/feed/mod.rs")),
        ("VersionBug", include_str!("../../../src/data/model/objects/versions/injected_bug.rs")),
    ];
    let mut declared = BTreeSet::new();
    for (name, source) in enums {
        let (_, rest) = source.split_once(&format!("pub enum {name} {{")).expect("the file declares the enum");
        let lines = rest.lines().take_while(|line| *line != "}").filter_map(|line| line.trim().strip_suffix(','));
        declared.extend(lines.filter(|line| line.chars().all(char::is_alphanumeric)).map(String::from));
    }
    let listed: BTreeSet<String> = SimBug::all().map(|bug| bug.to_string()).collect();
    assert_eq!(&declared ^ &listed, BTreeSet::new(), "list these bugs in tests/sim/bug_seeds.rs");
}

/// Few ordinary seeds have a refused offer or a guessed update, so this runs the scenarios of two bugs without them.
#[test]
#[ignore = "check"]
fn i54_refused_undecided_and_guessed_offers_cause_no_violation() {
    let run_control = |bug| {
        let overrides = Overrides { bug: Some(SimBug::Shard(bug)), control: true, ..Overrides::default() };
        total(&run_passing(0..6, &overrides))
    };
    let puts = run_control(InjectedBug::NoBasisCheck);
    assert!(puts.offers_refused_max > 0 && puts.offers_undecided_max > 0, "{puts:?}");
    let updates = run_control(InjectedBug::UpdateFromLocalCopy);
    assert!(updates.guessed_patches > 10, "{updates:?}");
}

#[test]
#[ignore = "check"]
fn every_pinned_bug_is_detected_by_its_checker() {
    assert_detected(INJECTED_BUGS, Overrides::default());
}

#[test]
#[ignore = "check"]
fn register_checkers_detect_bugs_in_shared_mechanisms() {
    assert_detected(BUGS_UNDER_REGISTERS, Overrides { registers: true, ..Overrides::default() });
}

fn assert_detected(bugs: &[(SimBug, &[Checker], u64, u64)], overrides: Overrides) {
    let missed = parallel_map(bugs, |(bug, checkers, pinned, seeds)| {
        let overrides = Overrides { bug: Some(*bug), ..overrides };
        let violation = |seed| run(seed, &overrides).violation.map(|violation| (seed, violation));
        // A bug may violate another guarantee first, so search until one of its expected checkers reports it. A write
        // that a read misses is reported by the black-box checker first.
        let is_expected = |checker| {
            checkers.contains(&checker) || checker == Checker::BlackBox && checkers.contains(&Checker::AckedWrites)
        };
        let mut violations = [*pinned].into_iter().chain(0..*seeds).filter_map(violation);
        match violations.find(|(_, violation)| is_expected(violation.checker)) {
            Some((seed, violation)) => {
                println!("{bug}: seed {seed}: {violation}\n");
                if seed != *pinned {
                    // A search can take minutes, and the runner hides what a passing test prints with the macros.
                    writeln!(io::stderr(), "*** {bug}: pin seed {seed} instead of {pinned}").expect("stderr is open");
                }
                // The scenario must pass without the bug, or the violation proves nothing.
                let control = run(seed, &Overrides { control: true, ..overrides });
                control.violation.is_some().then(|| control.format_failure(COMMIT))
            }
            None => Some(format!("{bug}: not detected by {checkers:?} within {seeds} seeds")),
        }
    });
    let missed: Vec<String> = missed.into_iter().flatten().collect();
    assert!(missed.is_empty(), "{}", missed.join("\n"));
}

/// Also prints the table in the module comment of `tests/sim/scale.rs`.
#[test]
#[ignore = "soak"]
fn large_clusters_grow_at_constant_cost_per_node() {
    println!("nodes       copies metadata   configs  frames/s  gossip/s    time  CPU per node");
    let [small, large, doubled] = [(10, 11), (100, 101), (100, 200)].map(|(from, to)| {
        let start_time = Instant::now();
        let cost = measure_growth(from, to, 4_096);
        let GrowthCost { copies, metadata_bytes, replica_config_bytes, frame_bytes, gossip_bytes, seconds, .. } = cost;
        let cpu = start_time.elapsed().as_secs_f64() * 1_000.0 / f64::from(to);
        println!(
            "{from:>3} -> {to:<3}  {copies:>6}  {:>5} K  {:>6} K  {frame_bytes:>6} B  {gossip_bytes:>6} B  \
             {seconds:>4} s  {cpu:>8.0} ms",
            metadata_bytes >> 10,
            replica_config_bytes >> 10
        );
        cost
    });
    // With ten or twenty times the nodes, no cost per node may even double.
    for cost in [large, doubled] {
        let costs = format!("{cost:?} compared with {small:?}");
        assert!(cost.metadata_bytes < 2 * small.metadata_bytes, "{costs}");
        assert!(cost.replica_config_bytes < 2 * small.replica_config_bytes, "{costs}");
        assert!(cost.frame_bytes < 2 * small.frame_bytes, "{costs}");
        assert!(cost.gossip_bytes < 2 * small.gossip_bytes, "{costs}");
    }
}

#[test]
#[ignore = "check"]
fn i10_h14_healing_and_changes_of_n_cause_no_violation() {
    let overrides = Overrides { healing: true, ..Overrides::default() };
    // In the last seed, a new pin got only the rest of the time for which an older one had kept its partition.
    let stats = total(&run_passing((0..20).chain([1_798_848_338_523]), &overrides));
    assert!(stats.automatic_layouts > 10 && stats.replica_changes > 10 && stats.healed_deaths > 2, "{stats:?}");
}

#[test]
#[ignore = "check"]
fn i45_out_nodes_return_at_every_stage_without_a_violation() {
    // The scenario of this bug has only long outages.
    let bug = Some(SimBug::Purge(PurgeBug::ReturnAfterWriteOff));
    let overrides = Overrides { bug, control: true, ..Overrides::default() };
    let stats = total(&run_passing(0..12, &overrides));
    assert!(!stats.outage_ends.contains(&0) && stats.discards > 5 && stats.purges_without_dead > 5, "{stats:?}");
}

#[test]
#[ignore = "check"]
fn each_death_among_100_nodes_is_healed_from_many_senders() {
    for cost in measure_healing(100, 256, 5) {
        println!("{cost:?}");
        assert!(cost.senders >= 4 && cost.layouts <= 2 && cost.moved * 10 <= cost.missing * 12, "{cost:?}");
    }
}
