//! The options of the scenarios of indexes, TTL and streams.

use quorate_dynamodb::InjectedBug;

use super::super::options::DynamoDbScenario;
use super::FIRST_WRITER;
use crate::options::{CLOCK_SKEW_MS_MAX_WITH_TTL, Fault, SimOptions};
use crate::rng::SimRng;

/// A retention period that outlasts every run, except by a wrong clock.
const LONG_RETENTION_MS: u64 = WRONG_CLOCK_MS / 2;
/// The retention period of streams with a size limit. Their sizes are measured about a hundred times within it.
const CUT_RETENTION_MS: u64 = 10_000;
/// The amount by which a wrong clock is ahead. To that clock, a new index entry looks old enough for a fence.
const WRONG_CLOCK_MS: u64 = 3_600 * 1_000;
/// The most by which a clock drifts during a run.
const DRIFT_MS_MAX: u64 = 100;

/// The time for which a table has an index or a stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Lifetime {
    /// The table has none.
    #[default]
    Never,
    /// The table is created with one, and keeps it.
    Always,
    /// They are added and removed under load.
    Changing,
}

/// The parameters of the scenarios of indexes, TTL and streams. Probabilities are in parts per million.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChangeOptions {
    /// The lifetime of the table's indexes.
    pub indexes: Lifetime,
    /// The time at which the only index is added, in a run that tests I51 (late writes are not proposed). All front
    /// ends restart a second later. Other runs are too short for the wait that I51 needs, and omit it.
    pub late_index_ms: Option<u64>,
    /// The lifetime of its streams.
    pub streams: Lifetime,
    /// The number of the newest items, for which the writers compete.
    pub active_items: usize,
    /// The probability that a write creates a new item.
    pub new_items: u32,
    /// The probability that a write is a delete.
    pub deletes: u32,
    /// The probability that a put keeps the index key of the previous one.
    pub same_keys: u32,
    /// The probability that a put has a TTL.
    pub expiring: u32,
    /// The probability that a writer's request is a transaction.
    pub transactions: u32,
    /// The longest additional pause of a writer or of a reader of an index, in milliseconds.
    pub think_ms: u64,
    /// The longest pause between two verify passes, in milliseconds, or zero if only the audit runs them.
    pub verify_ms: u64,
    /// The number of shards of a stream.
    pub shards: u8,
    /// The time for which a stream keeps its records, in milliseconds.
    pub retention_ms: u64,
    /// The size from which streams lose their records earlier.
    pub stream_bytes_max: Option<u64>,
    /// The amount by which the wall clock of the first front end is ahead of its node's, in milliseconds.
    pub wrong_clock_ms: u64,
    /// The most by which any other clock is wrong, in milliseconds.
    pub clock_error_ms: u64,
}

impl ChangeOptions {
    /// Returns whether records can be trimmed during the run.
    pub(super) const fn is_trimmed(&self) -> bool {
        self.retention_ms < LONG_RETENTION_MS
    }
}

/// Chooses the options of `scenario`. Each of the two sometimes includes the features of the other.
pub(crate) fn generate(options: &mut SimOptions, scenario: DynamoDbScenario) {
    let mut rng = SimRng::new(options.seed, "DynamoDB change options");
    let main = rng.pick(&[Lifetime::Always, Lifetime::Always, Lifetime::Changing]);
    let other = rng.pick(&[Lifetime::Never, Lifetime::Never, Lifetime::Never, Lifetime::Always, Lifetime::Changing]);
    let (indexes, streams) = if scenario == DynamoDbScenario::Indexes { (main, other) } else { (other, main) };
    // Otherwise no item would expire, and no dead entry would become old enough for a fence.
    let skew = &mut options.nemesis.clock_skew_ms_max;
    *skew = CLOCK_SKEW_MS_MAX_WITH_TTL.min(*skew);
    let dynamodb = &mut options.load.dynamodb;
    dynamodb.clients = FIRST_WRITER + rng.pick(&[3, 4, 6]);
    dynamodb.sweep_ms = 100;
    dynamodb.sweep_speed = rng.pick(&[1, 4, 10]);
    dynamodb.write_stalls = rng.pick(&[0, 0, 10_000]);
    dynamodb.changes = ChangeOptions {
        indexes,
        late_index_ms: None,
        streams,
        active_items: rng.pick(&[1, 2, 4]),
        new_items: rng.pick(&[20_000, 100_000, 200_000]),
        deletes: rng.pick(&[50_000, 300_000]),
        same_keys: rng.pick(&[200_000, 800_000]),
        expiring: if streams == Lifetime::Never { 0 } else { rng.pick(&[0, 500_000]) },
        transactions: rng.pick(&[0, 100_000, 400_000]),
        think_ms: rng.pick(&[0, 50, 200]),
        verify_ms: if indexes == Lifetime::Never { 0 } else { rng.pick(&[0, 500, 2_000]) },
        shards: rng.pick(&[1, 2]),
        retention_ms: rng.pick(&[0, 1_000, LONG_RETENTION_MS]),
        wrong_clock_ms: rng.pick(&[0, 0, WRONG_CLOCK_MS]),
        clock_error_ms: *skew / 2 + DRIFT_MS_MAX,
        stream_bytes_max: rng.pick(&[None, None, None, None, Some(0), Some(2_000)]),
    };
    if dynamodb.changes.stream_bytes_max.is_some() {
        dynamodb.changes.retention_ms = CUT_RETENTION_MS;
    }
}

/// Adjusts the options of a run without faults so that `bug` is likely to be detected, if it belongs to this scenario.
pub(crate) fn expose(options: &mut SimOptions, bug: InjectedBug) {
    use InjectedBug as Bug;
    let (indexes, streams) = match bug {
        Bug::NoFence
        | Bug::AbsentNotFenced
        | Bug::GuessedBasisNotFenced
        | Bug::EntryWithoutNonce
        | Bug::EntryAfterItem
        | Bug::SkipMovedItem
        | Bug::NoRetiredEntry
        | Bug::NoPageReread
        | Bug::IntentNonceNotNamed => (Lifetime::Always, Lifetime::Never),
        Bug::NoWaitForLeases
        | Bug::NoWaitForWrites
        | Bug::WriteWithoutDeadline
        | Bug::NoCheckAfterWrite
        | Bug::NoChangeSkipsSettle => (Lifetime::Changing, Lifetime::Never),
        Bug::NoSearch
        | Bug::ConflictCountsAsPublished
        | Bug::WriteOverEvent
        | Bug::NoTrimCheck
        | Bug::NoRereadAfterTrim
        | Bug::TrimCheckOnlyAtTheEnd
        | Bug::TrimWithoutSweep
        | Bug::CutWithoutPass
        | Bug::ReaderSkipsGap
        | Bug::ReaderIgnoresTrimPoint
        | Bug::ExpireByOwnClock => (Lifetime::Never, Lifetime::Always),
        _ => return,
    };
    options.nemesis.kinds.clear();
    options.nemesis.clock_skew_ms_max = 0;
    options.load.registers.stalled = 0;
    let dynamodb = &mut options.load.dynamodb;
    dynamodb.scenario = if streams == Lifetime::Never { DynamoDbScenario::Indexes } else { DynamoDbScenario::Streams };
    dynamodb.clients = FIRST_WRITER + 4;
    dynamodb.duration_ms = 6_000;
    dynamodb.lull_ms = 0..0;
    dynamodb.sweep_ms = 20;
    dynamodb.sweep_speed = 10;
    dynamodb.stalls = 30_000;
    dynamodb.stall_ms_max = 1_000;
    dynamodb.changes = ChangeOptions {
        indexes,
        streams,
        active_items: 2,
        new_items: 50_000,
        deletes: 100_000,
        same_keys: 200_000,
        shards: 1,
        retention_ms: LONG_RETENTION_MS,
        clock_error_ms: DRIFT_MS_MAX,
        ..ChangeOptions::default()
    };
    provoke(options, bug);
}

/// Adds the requests and delays that `bug` needs in particular.
fn provoke(options: &mut SimOptions, bug: InjectedBug) {
    use InjectedBug as Bug;
    let dynamodb = &mut options.load.dynamodb;
    let changes = &mut dynamodb.changes;
    match bug {
        // A query finds the entry of a write that stalls just before it stores its item.
        Bug::NoFence => {
            changes.new_items = 300_000;
            dynamodb.stalls = 0;
            dynamodb.write_stalls = 200_000;
            dynamodb.stall_ms_max = 100;
        }
        // Nodes that disagree on the purge horizon also disagree on the revision of a new item.
        Bug::AbsentNotFenced => {
            changes.new_items = 800_000;
            dynamodb.stalls = 0;
            dynamodb.write_stalls = 100_000;
            dynamodb.stall_ms_max = 200;
            options.purge_tick_ms = 20;
            options.nemesis.kinds = vec![Fault::LosePurgeGossip];
            options.nemesis.interval_ms = 600;
            options.nemesis.lull_ms = 0;
        }
        // A query finds the entry of a guessed proposal before that is chosen, in an item that is ahead of a clock.
        Bug::GuessedBasisNotFenced => {
            changes.active_items = 1;
            changes.new_items = 150_000;
            changes.deletes = 0;
            changes.same_keys = 0;
            changes.clock_error_ms = CLOCK_SKEW_MS_MAX_WITH_TTL / 2 + DRIFT_MS_MAX;
            dynamodb.clients = FIRST_WRITER + 2;
            dynamodb.duration_ms = 12_000;
            dynamodb.sweep_ms = 1_000;
            dynamodb.stalls = 0;
            dynamodb.write_stalls = 500_000;
            dynamodb.stall_ms_max = 100;
            dynamodb.unchosen_guesses = 1_000_000;
            options.nemesis.clock_skew_ms_max = CLOCK_SKEW_MS_MAX_WITH_TTL;
        }
        Bug::IntentNonceNotNamed => changes.transactions = 500_000,
        Bug::NoRetiredEntry => dynamodb.torn_ranges = 500_000,
        Bug::NoPageReread => {
            changes.transactions = 1_000_000;
            changes.new_items = 500_000;
            changes.active_items = 4;
            dynamodb.torn_ranges = 500_000;
            dynamodb.stall_ms_max = 100;
        }
        // A backfill overtakes the only write of an item.
        Bug::NoWaitForLeases => changes.new_items = 500_000,
        Bug::NoCheckAfterWrite | Bug::NoChangeSkipsSettle => {
            changes.new_items = 500_000;
            changes.think_ms = 200;
            dynamodb.clients = FIRST_WRITER + 12;
            dynamodb.duration_ms = 3_000;
            dynamodb.stalls = 0;
            dynamodb.write_stalls = 100_000;
            dynamodb.stall_ms_max = 2_000;
            dynamodb.restarts = if bug == Bug::NoChangeSkipsSettle { 20_000 } else { 0 };
        }
        // The first write of an item arrives after the backfill, when its writer has stopped.
        Bug::NoWaitForWrites | Bug::WriteWithoutDeadline => {
            changes.late_index_ms = Some(1_000);
            changes.new_items = 1_000_000;
            changes.think_ms = 3_000;
            dynamodb.clients = FIRST_WRITER + 12;
            // Without the wait, a write within its deadline is late, and the run must end before a check repairs it.
            dynamodb.duration_ms = if bug == Bug::NoWaitForWrites { 6_000 } else { 20_000 };
            dynamodb.sweep_ms = 250;
            dynamodb.stalls = 0;
            dynamodb.write_stalls = 1_000_000;
            dynamodb.stall_ms_max = dynamodb.duration_ms - 1_000;
            // The revision of an absent item follows the purge horizon.
            options.purge_tick_ms = 5_000;
        }
        // Trimming overtakes a publisher, or the published event of a writer that has stopped.
        Bug::NoTrimCheck
        | Bug::NoRereadAfterTrim
        | Bug::TrimCheckOnlyAtTheEnd
        | Bug::TrimWithoutSweep
        | Bug::ReaderIgnoresTrimPoint => {
            changes.retention_ms = 0;
            dynamodb.sweep_speed = 50;
            dynamodb.restarts = if bug == Bug::TrimWithoutSweep { 20_000 } else { 0 };
        }
        Bug::CutWithoutPass => {
            changes.retention_ms = CUT_RETENTION_MS;
            changes.stream_bytes_max = Some(0);
            dynamodb.restarts = 20_000;
        }
        Bug::ReaderSkipsGap => dynamodb.torn_ranges = 300_000,
        Bug::ExpireByOwnClock => {
            changes.expiring = 500_000;
            changes.wrong_clock_ms = WRONG_CLOCK_MS;
        }
        _ => {}
    }
}
