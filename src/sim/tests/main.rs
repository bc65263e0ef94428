//! The simulated world, as a test: seeds that must find nothing, and broken rules that must be found.
//!
//! A seed that fails prints itself; `quorate sim --seed N` replays it with everything that it drew. A seed that found a
//! defect goes to `FOUND` below, and its defect becomes a named test beside the rule.

#![expect(clippy::print_stdout, reason = "which seeds were run, and how fast, for the log of the run")]

mod detector;
mod foca;

use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;
use std::{fs, thread};

use quorate_shard::Broken;
use quorate_sim::checkers::coverage::{CAPABILITIES, holds_code};
use quorate_sim::scale::{Growth, grow};
use quorate_sim::{Checker, Fault, Faults, Mutation, Options, Overrides, Report, run};
use xxhash_rust::xxh3::xxh3_64;

/// The commit under test. A seed replays only on the commit that ran it.
const COMMIT: &str = env!("QUORATE_COMMIT");

/// Seeds that found a defect once, with what they found.
const FOUND: &[(u64, &str)] = &[
    (17, "an own write that no replica had took an unseen sibling along"),
    (102, "the checker of sibling counts did not know that stale reads make siblings"),
    (954, "the oracle took a dot beside a delete for one that the delete replaced"),
    (143, "a hint was weighed without what its coordinator had read of other hints"),
    (346, "the checker of strips took a sibling below a stripped entry for lost"),
    (384, "a tombstone whose lookup failed once was not looked at again before the next day"),
    (4_576, "the checker of gossip did not allow for the news with which everybody starts"),
    (11_074, "the same, in another run of less than a second"),
    (6_000_064, "a retry was taken for a write that the log knew and a damaged copy had taken along"),
    (1_085_481_814_849_303, "a retry was confirmed by copies that had never had its first attempt"),
    (2_000_000_605, "a range left out what its coordinator had lost with its disk"),
    (2_000_003_404, "an owner on an old disk showed what had been deleted and reaped since"),
    (2_000_018_894, "a late retry left a past behind, over which a deleted value came back"),
    (2_000_021_332, "an owner that had lost its clock was believed before it had those of the others"),
    (1_797_713_307_809, "a value on an old disk was said to have replaced a tombstone that was reaped elsewhere"),
    (3_200_000_803, "a page came after its partition had been given back"),
    (3_400_000_494, "a value was reaped that a new owner had copied just before"),
    (3_400_001_049, "the same, with the copy on its way"),
    (3_600_000_583, "the owners of a fourth open crew were compared with nobody, and the partition never settled"),
    (1_797_740_956_968, "the checker of gossip called a second quiet in which members heard that one had left"),
    (5_100_000_044, "an old disk kept a tombstone, and a partition on the move, until its clock was past a stamp"),
    (5_100_010_160, "a partition that a lost disk had forgotten was believed by the next process, without a write"),
    (1_797_764_656_192, "the checker forgot a last write whose entry was stripped, and missed what that had outlived"),
    (412_112_839_797_951, "a partition was settled on the only owner of its crew, which had left meanwhile"),
    (5_600_000_152, "a client replaced two dots of a write, and the third, of other rules of its table, came back"),
    (5_410_002_329, "the checker of deletes did not know a value whose entry was stripped for one that is over"),
    (375_450_685_513_742, "an owner that stood in for one of another crew was told as one of a full quorum"),
    (5_800_000_233, "the checker counted an exchange that had begun before all were equal"),
    (5_810_000_162, "the checker took questions about what may be reaped to be shorter than they are"),
    (7_000_000_150, "an owner that alone had a value and those who were taking over waited for each other for ever"),
    (569_593_763_303_445, "the checker of deletes asked one that became an owner after the round of reaping"),
    (9_310_050_541, "a refused tombstone waited for an owner that was gone, and a move for the tombstone"),
    (9_310_086_076, "each stage of a move waited for two damaged copies, and then for its back-off"),
    (9_310_022_851, "the same, and for one more back-off after the doubt of an owner had ended"),
    (9_310_020_073, "the checker of deletes expected a clone that had heard of nobody to know what was reaped"),
    (9_310_035_968, "a last write, deleted as a sibling and reaped at once, won against a later one"),
    (9_310_044_575, "a guest was believed with a reaped value because an owner had been unsure three times"),
    (9_310_095_077, "a guest retired a twin beside a reaped value, which owners then took for a write they had lost"),
    (5_400_000_560, "a damaged copy waited for an owner that was gone, and a move for the copy"),
    (9_200_000_887, "an owner that had missed a move settled the way back alone, on a node that had nothing"),
    (772_945_588_565_414, "the checker of clocks missed a twin that gave way to a tombstone reaped elsewhere"),
    (9_310_069_381, "the checker sought a delivered hint with an owner that had handed its partition on"),
    (9_410_011_765, "the checker sought a hint under a key that was not fsynced yet, and not under the old one"),
    (9_310_095_550, "the checker did not wait for a tombstone, and then took its reaping for idle talk"),
    (9_310_036_233, "the checker held a read at R = 1 to its promise at an owner that a move had left behind"),
    (
        9_420_004_767,
        "the checker did not let two owners wait for their clocks with a tombstone that the third had reaped",
    ),
    (9_630_015_033, "a guest took over with a reaped value, because its disk had failed to read it once"),
    (9_650_008_497, "the checker held the hint of a later write against a removal that pauses had delayed"),
    (9_650_013_521, "an owner on an old disk coordinated a read, and showed what another old disk had"),
    (9_670_003_516, "a late page brought a reaped value to an owner that had forgotten its clock with a rotten record"),
    (9_740_003_195, "two owners whose copies of one item had rotted waited for each other"),
    (9_760_002_766, "the checker did not know the owners that a stand-in had gone by before it lost its power"),
    (9_760_028_723, "an owner that could not read its own copy showed a late hint of a reaped value"),
    (9_760_043_544, "the same, beside a value that was written since"),
    (9_760_049_452, "a tombstone that one owner had reaped made another think that its disk had lost a write"),
    (9_780_014_530, "the checker of strips looked into an owner that had confirmed, and left the partition since"),
    (9_820_003_724, "an old disk refused the tombstone of its last write as obsolete, and gave the value to others"),
    (9_840_005_632, "a tombstone took a late hint into its past while it was reaped, and stayed with one owner"),
    (9_860_005_140, "the checker of deletes expected a node that was given up, and lived, to know what was reaped"),
    (9_862_008_412, "the simulated disk brought a hash tree back that it had thrown away before it was fsynced"),
];

/// Seeds of long histories, of five nodes, that found something once.
const FOUND_LATE: &[(u64, u64, &str)] =
    &[(34, 30_000, "the checker took what an old disk keeps of a stripped past for a false sibling")];
/// Seeds of the fixed batch; about 80 ms each.
const FIXED: std::ops::Range<u64> = 0..400;
/// Fresh seeds of every run: a defect of one seed in two thousand must not live for weeks.
const FRESH: u64 = 1_000;
/// What the first 200 seeds draw, as one number: draws are integers, so it is the same on every machine.
const DRAWN: u64 = 0x3502_b3cf_34d8_3205;
/// Seeds that are run twice.
const TWICE: std::ops::Range<u64> = 1_000..1_020;

fn passes(seed: u64) -> Report {
    let report = run(seed, &Overrides::default());
    assert!(report.finding.is_none(), "{}", report.failure(COMMIT));
    report
}

/// Does something with each job on as many threads as there are processors, and hands the results back in order. Each
/// simulated world has one thread, whatever runs beside it.
fn side_by_side<Job: Sync, Done: Send>(jobs: &[Job], work: impl Fn(&Job) -> Done + Sync) -> Vec<Done> {
    let (next, done) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    let turn = || {
        // Tests of real processes run beside these and mostly wait: when they do not, the processors are theirs.
        rustix::process::nice(19).expect("any thread may give way");
        while let Some((at, job)) = Some(next.fetch_add(1, Ordering::Relaxed)).and_then(|at| Some((at, jobs.get(at)?)))
        {
            let result = work(job);
            done.lock().expect("no thread panics with it").push((at, result));
        }
    };
    let threads = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(turn))));
    let mut done = done.into_inner().expect("no thread panics with it");
    done.sort_by_key(|(at, _)| *at);
    done.into_iter().map(|(_, result)| result).collect()
}

/// Runs seeds that must find nothing, and says which they were: nextest shows it for these tests when they pass, too
/// (`.config/nextest.toml`).
fn all_pass(what: &str, seeds: std::ops::Range<u64>) {
    println!("{what} seeds {}..{} on commit {COMMIT}", seeds.start, seeds.end);
    let began = Instant::now();
    let seeds: Vec<u64> = seeds.collect();
    let runs = side_by_side(&seeds, |seed| {
        let report = run(*seed, &Overrides::default());
        (report.tally.events, report.hash, report.failure(COMMIT))
    });
    let (mut events, mut hash) = (0, 0_u64);
    for (of_run, hash_of_run, failure) in &runs {
        assert!(failure.is_empty(), "{failure}");
        events += of_run;
        hash = hash.rotate_left(1) ^ hash_of_run;
    }
    let seconds = began.elapsed().as_secs_f64();
    println!("{events} events in {seconds:.1} s: {:.0} a second; hash of all {hash:016x}", events as f64 / seconds);
}

#[test]
fn fixed_seeds_find_nothing() {
    all_pass("fixed", FIXED);
}

/// Each change of the rules or of their world draws seeds that nobody has run. Drawn from the time, a finding would be
/// gone with the next run, and taken for a flake; this one stays for everybody until it is mended. `make soak` runs
/// others.
#[test]
fn fresh_seeds_find_nothing() {
    let first = (sources() >> 24) * 1_000;
    all_pass("fresh", first..first + FRESH);
}

/// A fingerprint of all that a simulated run depends on in this repository.
fn sources() -> u64 {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let (mut places, mut files) = (vec![root.join("protocol"), root.join("shard"), root.join("sim")], Vec::new());
    while let Some(place) = places.pop() {
        if place.is_dir() {
            let entries = fs::read_dir(&place).expect("a directory of sources");
            places.extend(entries.map(|entry| entry.expect("one of its files").path()));
        } else {
            files.push(place);
        }
    }
    files.sort();
    assert!(files.len() > 100, "these are not all: {files:?}");
    xxh3_64(&files.iter().flat_map(|file| fs::read(file).expect("a source")).collect::<Vec<u8>>())
}

/// What a change meets at its worst, and in a mixture of everything too seldom: two administrators on two sides of a
/// cut, nodes that die in each stage of joining, disks put back in the middle, the power of all gone while crews are
/// joint, and nodes that leave or are given up though they live.
#[test]
fn changes_beside_one_kind_of_fault_find_nothing() {
    for other in [Fault::Partition, Fault::Crash, Fault::RestoreBackup, Fault::PowerLossOfAll, Fault::LoseDisk] {
        let overrides = Overrides { faults: Some(Faults::of(&[Fault::Change, other])), ..Overrides::default() };
        let seeds: Vec<u64> = (0..60).collect();
        let runs = side_by_side(&seeds, |seed| run(*seed, &overrides));
        let layouts: u64 = runs.iter().map(|report| report.tally.layouts).sum();
        println!("{other:?}: {layouts} layouts");
        assert!(layouts > 200, "{other:?}: only {layouts} layouts");
        for report in runs {
            assert!(report.finding.is_none(), "{}", report.failure(COMMIT));
        }
    }
}

#[test]
fn seeds_that_found_something_find_nothing_now() {
    for (seed, what) in FOUND {
        println!("seed {seed}: {what}");
        passes(*seed);
    }
}

/// What an entry that was stripped long ago can do shows late.
#[test]
fn long_histories_that_found_something_find_nothing_now() {
    for (seed, operations, what) in FOUND_LATE {
        println!("seed {seed} with {operations} operations: {what}");
        let overrides = Overrides { nodes: Some(5), operations: Some(*operations), ..Overrides::default() };
        let report = run(*seed, &overrides);
        assert!(report.finding.is_none(), "{}", report.failure(COMMIT));
    }
}

#[test]
fn same_seed_twice_gives_the_same_hash_of_all_events() {
    for seed in TWICE {
        let (first, second) = (passes(seed), passes(seed));
        assert_eq!(first.hash, second.hash, "seed {seed} is not deterministic");
        assert_eq!(first.tally, second.tally, "seed {seed} is not deterministic");
    }
    assert_ne!(passes(TWICE.start).hash, passes(TWICE.start + 1).hash, "the hash does not depend on what happens");
}

/// That runs do not differ between machines has three parts: no floating point, clock or order of a hash table
/// (`tests/tidy.rs` reads the code), equal hashes of two runs (above), and equal draws, pinned here. The hash of whole
/// runs is printed with the seeds, for comparing two machines at one commit; it is not pinned, for every change of the
/// rules changes it, and a number that is renewed with every commit is renewed unread.
#[test]
fn seeds_draw_the_same_on_every_machine() {
    let draw = |seed| format!("{:?}\n", Options::draw(seed, &Overrides::default()));
    let drawn = xxh3_64((0..200).map(draw).collect::<String>().as_bytes());
    assert_eq!(
        drawn, DRAWN,
        "the first 200 seeds draw something else than when DRAWN was noted. If src/sim/options.rs was changed on \
         purpose, note {drawn:#x}; if it was not, this machine or compiler draws differently, and no seed can be \
         replayed elsewhere"
    );
}

#[test]
fn swarm_reaches_what_it_is_for() {
    let reports: Vec<Report> = (0..100).map(passes).collect();
    let reached = |what: &str, count: usize| assert!(count > 5, "only {count} of 100 seeds have {what}");
    let count = |holds: &dyn Fn(&Report) -> bool| reports.iter().filter(|report| holds(report)).count();
    reached("acknowledged writes", count(&|report| report.tally.puts > 50));
    reached("answered reads", count(&|report| report.tally.gets > 50));
    reached("scans", count(&|report| report.tally.scans > 5));
    reached("ranges", count(&|report| report.tally.ranges > 5));
    reached("batches", count(&|report| report.tally.batches > 3));
    reached("failures", count(&|report| report.tally.failures > 10));
    reached("timeouts", count(&|report| report.tally.timeouts > 10));
    reached("siblings", count(&|report| report.tally.versions_max > 3));
    reached("tables that change", count(&|report| report.tally.tables > 3));
    reached("large clusters", count(&|report| report.options.nodes > 10));
    reached("several shards", count(&|report| report.options.shards.iter().any(|shards| *shards > 1)));
    reached("values whose time was over", count(&|report| report.tally.swept > 0));
    reached("reaped items", count(&|report| report.tally.reaped > 0));
    reached("stripped vectors", count(&|report| report.tally.stripped > 0));
    reached("members given up as unreachable", count(&|report| report.tally.verdicts > 0));
    reached("data that may be lost", count(&|report| report.options.damaged_owners_max() > 0));
}

/// Few seeds draw objects, for these runs are long: here are twenty.
#[test]
fn collector_takes_what_no_object_names_and_nothing_else() {
    let has_objects = |seed: &u64| Options::draw(*seed, &Overrides::default()).load.keepers > 0;
    let collected: Vec<u64> = (0..).filter(has_objects).take(20).map(|seed| passes(seed).tally.collected).collect();
    println!("chunks that were collected: {collected:?}");
    assert!(collected.iter().filter(|chunks| **chunks > 0).count() > 5, "{collected:?}");
}

/// How a rule is broken, who may find it, and within how many seeds. Measured on seeds from 0; the bound is several
/// times what was needed.
const BROKEN: &[(Mutation, &[Checker], u64)] = &[
    (Mutation::ReuseActor, &[Checker::Siblings, Checker::Bounds], 60),
    (Mutation::NewIdOnRetry, &[Checker::Siblings], 60),
    (Mutation::ErrorAsAbsent, &[Checker::AckedWrites, Checker::Sessions, Checker::Siblings, Checker::Durability], 200),
    (Mutation::TrustLostDisk, &[Checker::AckedWrites, Checker::Sessions], 400),
    (Mutation::JudgeByNewDurability, &[Checker::AckedWrites, Checker::Sessions], 800),
    (Mutation::OverlookCopies, &[Checker::AckedWrites, Checker::Sessions], 800),
    (Mutation::Shard(Broken::PassLatch), &[Checker::AckedWrites, Checker::Siblings], 60),
    (Mutation::Shard(Broken::TrimNeededLog), &[Checker::Convergence], 60),
    (Mutation::Shard(Broken::KeepActorOfLostRecord), &[Checker::Siblings, Checker::AckedWrites], 800),
    (Mutation::Shard(Broken::CompareBeforeFsync), &[Checker::Durability], 60),
    (Mutation::Shard(Broken::SettleOtherLife), &[Checker::Convergence], 60),
    (Mutation::Shard(Broken::ConfirmUnverified), &[Checker::Deletes], 60),
    (Mutation::BlessRot, &[Checker::Siblings], 400),
    (Mutation::RetrySync, &[Checker::Durability], 400),
    (Mutation::ConfirmUnstored, &[Checker::Durability, Checker::AckedWrites, Checker::Sessions], 60),
    (Mutation::DropCommits, &[Checker::Durability, Checker::AckedWrites, Checker::Sessions], 60),
    (Mutation::AcknowledgeBeforeCommit, &[Checker::Durability, Checker::AckedWrites, Checker::Sessions], 60),
    (Mutation::ReleaseBeforeDurable, &[Checker::Durability], 60),
    (Mutation::RemintForwarded, &[Checker::Siblings], 60),
    (Mutation::Shard(Broken::KeepTwins), &[Checker::Siblings], 60),
    (Mutation::PlanTwoOnOne, &[Checker::Owners], 60),
    (Mutation::SkipWriteBack, &[Checker::Sessions], 1_000),
    (Mutation::PanicOnGarbage, &[Checker::Bounds], 60),
    (Mutation::SendNewVersionOnly, &[Checker::Siblings], 60),
    (Mutation::DropContextOnMerge, &[Checker::Siblings], 60),
    (Mutation::SwallowAnswers, &[Checker::Termination], 60),
    (Mutation::StoreElsewhere, &[Checker::Owners], 60),
    (Mutation::LoseHint, &[Checker::AckedWrites, Checker::Durability], 60),
    (Mutation::CountHintsAsOwners, &[Checker::Durability], 60),
    (Mutation::Shard(Broken::KeepStandInActor), &[Checker::Siblings, Checker::AckedWrites, Checker::Bounds], 200),
    (Mutation::SkipTreeLeaf, &[Checker::Convergence], 200),
    (Mutation::Shard(Broken::ReapTooEarly), &[Checker::Deletes], 100),
    (Mutation::Shard(Broken::ReapDespiteHints), &[Checker::Deletes], 800),
    // What was stripped comes back as a sibling of what replaced it, what was reaped as a value.
    (Mutation::Shard(Broken::TakeObsoleteBack), &[Checker::Deletes, Checker::Siblings], 200),
    (Mutation::Shard(Broken::StripUnproven), &[Checker::Deletes], 400),
    (Mutation::Shard(Broken::ExpireLocally), &[Checker::Siblings], 60),
    (Mutation::BelieveStaleTree, &[Checker::Convergence], 400),
    (Mutation::Shard(Broken::TrustHead), &[Checker::Siblings], 400),
    (Mutation::Shard(Broken::WriteBesideHead), &[Checker::Siblings], 60),
    (Mutation::KeepOldHead, &[Checker::AckedWrites, Checker::Siblings, Checker::Sessions], 60),
    (Mutation::Shard(Broken::ReplaceOwnCopy), &[Checker::Siblings], 60),
    (Mutation::Shard(Broken::ForgetWrites), &[Checker::Siblings], 400),
    (Mutation::Shard(Broken::ConsultOnce), &[Checker::Siblings], 400),
    (Mutation::Shard(Broken::ConfirmNameless), &[Checker::Siblings], 60),
    (Mutation::Shard(Broken::TrustEarlyCopies), &[Checker::Deletes], 400),
    (Mutation::Shard(Broken::ShowUnjudged), &[Checker::Deletes], 400),
    (Mutation::Shard(Broken::ShowBesideUnreadable), &[Checker::Deletes], 400),
    (Mutation::Shard(Broken::KeepLastWrite), &[Checker::Deletes], 400),
    (Mutation::Shard(Broken::AskByWholePast), &[Checker::Convergence], 1_500),
    (Mutation::Shard(Broken::ForgetWholeClock), &[Checker::Deletes], 400),
    (Mutation::Shard(Broken::CountGoneCopies), &[Checker::Durability], 60),
    (Mutation::Shard(Broken::JoinByNewPolicy), &[Checker::Siblings, Checker::Convergence], 60),
    (Mutation::CollectByMajority, &[Checker::AckedWrites], 150),
    (Mutation::Shard(Broken::ListByOneOwner), &[Checker::AckedWrites], 100),
    (Mutation::Shard(Broken::TrustOwnPage), &[Checker::AckedWrites, Checker::Sessions], 100),
    (Mutation::ForgetArrival, &[Checker::Termination], 60),
    (Mutation::ForgetUnreachable, &[Checker::Detector], 400),
    (Mutation::RepeatGossip, &[Checker::Detector], 60),
    (Mutation::KeepReturnsFromShards, &[Checker::Convergence, Checker::Termination], 200),
    // Partitions on the move, by the rules of `protocol::ring::ownership` and `protocol::shard::moving`.
    (Mutation::Shard(Broken::AnswerUnderAnyName), &[Checker::Convergence], 60),
    (Mutation::Shard(Broken::ReadOldCrewOnly), &[Checker::AckedWrites, Checker::Sessions], 1_500),
    (Mutation::Shard(Broken::CountOldCrewOnly), &[Checker::AckedWrites, Checker::Sessions], 800),
    (Mutation::Shard(Broken::StoreMergeOnOldCrewOnly), &[Checker::Sessions], 400),
    (Mutation::Shard(Broken::CompareSettledCrewOnly), &[Checker::AckedWrites, Checker::Sessions], 400),
    (Mutation::Shard(Broken::DropBeforeLastExchange), &[Checker::AckedWrites], 100),
    (Mutation::Shard(Broken::TakeLateSettle), &[Checker::Convergence], 60),
    (Mutation::Shard(Broken::ForgetHolding), &[Checker::Bounds, Checker::AckedWrites], 60),
    (Mutation::Shard(Broken::SettleUncompared), &[Checker::AckedWrites, Checker::Sessions], 400),
    (Mutation::Shard(Broken::ReadyWithoutClock), &[Checker::Deletes], 400),
    (Mutation::Shard(Broken::JoinerJudges), &[Checker::Deletes], 100),
    // It takes over with the value, or never agrees with the owners.
    (Mutation::Shard(Broken::KeepReaped), &[Checker::Deletes, Checker::Convergence], 200),
    (Mutation::Shard(Broken::KeepHintsOfFormerOwners), &[Checker::Convergence, Checker::AckedWrites], 100),
    (Mutation::Shard(Broken::LeaveAtOnce), &[Checker::Convergence, Checker::AckedWrites, Checker::Deletes], 400),
    (Mutation::Shard(Broken::ReapBySettledCrew), &[Checker::Deletes], 400),
    (Mutation::Shard(Broken::KeepActorOnMove), &[Checker::Siblings, Checker::AckedWrites], 800),
];

/// The seeds that found a broken rule last, where that took many: they are tried first. When the world draws otherwise
/// the search is as long as without them, and prints the new ones.
const FOUND_BY: &[(Mutation, u64)] = &[
    (Mutation::Shard(Broken::ReadOldCrewOnly), 740),
    (Mutation::Shard(Broken::CountOldCrewOnly), 755),
    (Mutation::Shard(Broken::KeepActorOfLostRecord), 230),
    (Mutation::ForgetUnreachable, 166),
    (Mutation::Shard(Broken::TrustEarlyCopies), 113),
    (Mutation::Shard(Broken::ShowUnjudged), 78),
    (Mutation::SkipWriteBack, 66),
    (Mutation::CollectByMajority, 62),
    (Mutation::OverlookCopies, 52),
    (Mutation::Shard(Broken::AskByWholePast), 49),
    (Mutation::Shard(Broken::ReapDespiteHints), 47),
    (Mutation::Shard(Broken::LeaveAtOnce), 47),
    (Mutation::Shard(Broken::KeepLastWrite), 45),
    (Mutation::Shard(Broken::ReadyWithoutClock), 42),
    (Mutation::LoseHint, 41),
    (Mutation::Shard(Broken::ForgetWholeClock), 38),
];

/// Rules that were broken for thousands of seeds without a checker finding it, and what shows them instead. One that is
/// found belongs into `BROKEN` with its bound.
const UNSEEN: &[(Mutation, &str)] = &[
    (
        Mutation::VouchForAnything,
        "`older_disk_is_known_however_often_it_was_started_without_reaching_anybody`: a lost disk is doubted for what \
         it has forgotten, a copied one for where it lies, and nobody puts a volume's snapshot back here",
    ),
    (
        Mutation::Shard(Broken::ObsoleteOverGaps),
        "`rule_8_what_follows_a_gap_in_the_clock_is_not_obsolete`: it takes a record that is lost without a word",
    ),
];

#[test]
fn every_mutation_has_a_bound() {
    for mutation in Mutation::all() {
        let has_bound = BROKEN.iter().any(|(broken, _, _)| *broken == mutation);
        assert!(has_bound || UNSEEN.iter().any(|(broken, _)| *broken == mutation), "{mutation} is not in BROKEN");
    }
}

#[test]
fn every_broken_rule_is_found() {
    let missed = side_by_side(BROKEN, |(mutation, checkers, seeds)| {
        let overrides = Overrides { mutation: Some(*mutation), ..Overrides::default() };
        let finding = |seed| run(seed, &overrides).finding.map(|finding| (seed, finding));
        // A broken rule may break another promise first; what counts is that its own checker sees it too.
        let last = FOUND_BY.iter().filter(|(broken, _)| broken == mutation).map(|(_, seed)| *seed);
        match last.chain(0..*seeds).filter_map(finding).find(|(_, finding)| checkers.contains(&finding.checker)) {
            Some((seed, finding)) => {
                println!("{mutation}: seed {seed}: {finding}\n");
                // A world that fails by itself finds every rule broken, and proves nothing of any.
                let control = run(seed, &Overrides { control: true, ..overrides });
                control.finding.is_some().then(|| control.failure(COMMIT))
            }
            None => Some(format!("{mutation}: not found by {checkers:?} within {seeds} seeds")),
        }
    });
    let missed: Vec<String> = missed.into_iter().flatten().collect();
    assert!(missed.is_empty(), "{}", missed.join("\n"));
}

/// A checker that is off waits for code that does not exist. When it does, the checker is due.
#[test]
fn checkers_are_on_for_every_capability_that_exists() {
    for (at, capability) in (1..).zip(CAPABILITIES) {
        assert_eq!(capability.checker.number(), at, "the table is in the order of the promises");
        assert_eq!(capability.on, capability.waits_for.is_none(), "{:?}: off only while waiting", capability.checker);
        let Some(file) = capability.waits_for else { continue };
        let source =
            fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(file)).unwrap_or_default();
        assert!(
            !holds_code(&source),
            "{file} holds code now: turn on checker {at} ({:?}) in src/sim, add a mutation for it to \
             src/sim/mutation.rs, and say so in src/sim/checkers/coverage.rs",
            capability.checker
        );
    }
}

/// The table at the head of `src/sim/scale.rs`.
#[test]
#[ignore = "minutes, for the table in src/sim/scale.rs"]
fn large_clusters_grow_at_the_same_cost_for_each_node() {
    println!("nodes       copies  charter  holdings  frames/s  gossip/s    time  CPU of a node");
    for (from, to) in [(10, 11), (100, 101), (100, 200)] {
        let began = Instant::now();
        let Growth { copies, charter_bytes, holdings_bytes, frame_bytes, gossip_bytes, seconds, .. } =
            grow(from, to, 4_096);
        let cpu = began.elapsed().as_secs_f64() * 1_000.0 / f64::from(to);
        println!(
            "{from:>3} -> {to:<3}  {copies:>6}  {:>5} K  {:>6} K  {frame_bytes:>6} B  {gossip_bytes:>6} B  \
             {seconds:>4} s  {cpu:>8.0} ms",
            charter_bytes >> 10,
            holdings_bytes >> 10
        );
    }
}
