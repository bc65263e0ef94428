//! Salvage: the removal of corrupt table and blob files from a partition or from `hints` while the node runs.
//!
//! A corrupt file stays in place, also across restarts, because lookups then fail for exactly the keys that it may
//! hold: I4 (unknown is not absent). `corruption_monitor` only disables the partition's compactions.
//!
//! ```text
//!   1 survey   the salvage thread finds the gaps (`reader`), and names their unreadable items through the digest index
//!   2 repair   the shard polls those names (`Storage::damage`), and overwrites the items with its peers' copies
//!   3 stage    once all items are readable, the thread copies the partition (`stage`); the shard records its writes
//!   4 pause    the shard's reads of the partition are held back, so that its writes, which follow reads, cease
//!   5 swap     the thread keeps writers out (`gate`), completes the copy and swaps it in (`rebuild`); reads resume
//! ```
//!
//! A swap rewrites RocksDB's options file twice and takes about 20 fsyncs, which is why the shard does not run it.
//!
//! If the items cannot be named, steps 3 and 4 wait until the shard gives them up (`Storage::discard_damage`). An
//! error before the swap changes nothing, and leads back to step 1. Damage that has passed is forgotten there.
//!
//! Hints cannot be repaired, so `hints` skips step 2, and its unreadable rows are given up after [`HINTS_GRACE_TIME`].
//! Their writes survive in the other acknowledged copies. The shards correct their counts as their listings run empty.
//!
//! # Limitations
//!
//! One thread serves all partitions, so a long survey or copy delays the others. A write that needs no read, or whose
//! read preceded the pause by far, blocks its shard for the rest of the swap. A table file that cannot be opened at all
//! has no usable filter, so it makes all older rows in its key range unreadable.

pub(crate) mod bad_sectors;
pub(crate) mod gate;
pub(crate) mod quarantine;
pub(crate) mod reader;
pub(crate) mod stage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use quorate_protocol::replica::{Damage, DigestCodec, ItemKey, KeyKind, ReadError, log_entry_sequence};

use self::reader::{Gaps, RowLookup, SalvageReader, indexed_item, kind_span};
use self::stage::{CopyMode, StagedCopy};
use crate::column_family::CfName;
use crate::compactor::CompactionControl;
use crate::database::Database;
use crate::job_pool::{Job, JobQueue};
use crate::read_pool::{JOBS_MAX, ReadJob};
use crate::rebuild::{RebuildError, Rebuilder, remove_dir};
use crate::sampling::disk_stats;
use crate::threads::StorageThread;

/// The pause between two rounds of the salvage thread. Shards poll at the same rate.
const POLL_INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 1_000 });
/// Minimum pause before a survey is repeated, or a failed step is tried again.
const RETRY_DELAY: Duration = POLL_INTERVAL.saturating_mul(5);
/// The pause between two surveys as a multiple of their duration, which limits their share of the disk's time.
const SURVEY_PAUSE_FACTOR: u32 = 20;
/// The time after which the shard's request to discard damage lapses, unless it is repeated.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which hints must stay unreadable before they are given up.
const HINTS_GRACE_TIME: Duration = RETRY_DELAY.saturating_mul(2);
/// The pause between two checks of the quarantine directory.
const PRUNE_INTERVAL: Duration = POLL_INTERVAL.saturating_mul(10);
/// Maximum number of items in a report, which the shard can repair before the next one.
const REPORT_ITEMS_MAX: usize = 1024;
/// Maximum size of the keys that one survey collects. The next survey continues after them.
const NAME_BYTES_MAX: usize = 4 << 20;
/// The time without a write after which a swap begins. The reads that preceded the pause have normally ended by then.
const QUIET_TIME: Duration = Duration::from_millis(if cfg!(test) { 2 } else { 100 });
/// Maximum number of times that a swap waits for [`QUIET_TIME`], during which the partition serves no reads.
const QUIET_WAITS_MAX: usize = 5;

/// The state of one column family that the salvage thread shares with the shard.
#[derive(Debug, Default)]
pub(crate) struct SalvageState {
    /// Whether the shard has seen the damage, and has thus rewritten the partition's state.
    is_reported: AtomicBool,
    /// Whether commits must check `written`.
    records_writes: AtomicBool,
    /// The keys that the shard has written and the current copy lacks, or `None` if there is no copy.
    written: Mutex<Option<BTreeSet<Bytes>>>,
    /// Whether the shard has written since the salvage thread last cleared this.
    has_new_write: AtomicBool,
    /// Whether the shard must not read on its own thread. This stays set once the column family is replaced.
    is_paused: AtomicBool,
    /// The reads that wait for the swap, or `None` outside of the pause.
    paused_reads: Mutex<Option<Vec<ReadJob>>>,
    progress: Mutex<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    damage: Option<Damage>,
    discard_requested_at: Option<Instant>,
    /// Whether a copy without the unreadable items waits for the shard to repeat its request.
    is_discard_ready: bool,
}

impl Progress {
    fn wants_discard(&self) -> bool {
        self.discard_requested_at.is_some_and(|at| at.elapsed() < DISCARD_TIMEOUT)
    }
}

impl SalvageState {
    /// Records a write for the copy in progress. Call this *after* the commit, or the copy could take the old value.
    pub(crate) fn record_write(&self, key: &[u8]) {
        if self.records_writes.load(Ordering::Relaxed)
            && log_entry_sequence(key).is_none()
            && let Some(written) = &mut *self.written.lock()
        {
            written.insert(Bytes::copy_from_slice(key));
            self.has_new_write.store(true, Ordering::Relaxed);
        }
    }

    fn take_written(&self) -> BTreeSet<Bytes> {
        self.written.lock().as_mut().map_or_default(std::mem::take)
    }

    /// Returns the damage of a corrupt partition to its shard.
    pub(crate) fn report(&self) -> Damage {
        self.is_reported.store(true, Ordering::Release);
        self.progress.lock().damage.clone().unwrap_or(Damage::Items(Vec::new()))
    }

    /// Asks for a copy without the unreadable items. If one is ready and `commit_rows` succeeds, pauses the partition
    /// for its swap, and returns `true`.
    pub(crate) fn request_discard(&self, commit_rows: impl FnOnce() -> bool) -> bool {
        let mut progress = self.progress.lock();
        progress.discard_requested_at = Some(Instant::now());
        if !progress.is_discard_ready || !commit_rows() {
            return false;
        }
        progress.is_discard_ready = false;
        self.pause();
        true
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Acquire)
    }

    fn pause(&self) {
        self.paused_reads.lock().get_or_insert_default();
        self.is_paused.store(true, Ordering::Release);
    }

    /// Passes a read of this column family to the read pool, after the swap if one is imminent.
    pub(crate) fn start_read(&self, job: ReadJob, reads: &JobQueue<ReadJob>) {
        match &mut *self.paused_reads.lock() {
            None => reads.push_or_reject(job),
            Some(paused) if paused.len() < JOBS_MAX => paused.push(job),
            Some(_) => job.reject(ReadError("too many reads wait for a repair; try another replica".to_owned())),
        }
    }
}

/// Starts the salvage thread. Stopping it aborts the work in progress.
pub(crate) fn spawn(
    database: Arc<Database>,
    control: Arc<CompactionControl>,
    reads: Arc<JobQueue<ReadJob>>,
) -> std::io::Result<StorageThread> {
    let stopping = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&stopping);
    let stop = move || flag.store(true, Ordering::SeqCst);
    StorageThread::spawn("salvage", move || run(&database, &control, &reads, &stopping), stop)
}

fn run(database: &Database, control: &CompactionControl, reads: &JobQueue<ReadJob>, stopping: &AtomicBool) {
    let mut jobs: BTreeMap<CfName, SalvageJob<'_>> = BTreeMap::new();
    let mut finished: Vec<SalvageJob<'_>> = Vec::new();
    let mut next_prune = Instant::now();
    while !stopping.load(Ordering::SeqCst) {
        if Instant::now() >= next_prune {
            prune_quarantine(database, control.disk_reserve());
            next_prune = Instant::now() + PRUNE_INTERVAL;
        }
        let corrupt = database.corrupt_families();
        jobs.retain(|name, job| corrupt.contains(name) && job.reader.check_current().is_ok());
        // Releasing the last handle of a replaced column family deletes its files, which a shard should not wait for.
        finished.retain(|job| Arc::strong_count(&job.reader.family) > 1);
        database.bad_sectors.poll(database, Instant::now());
        for name in corrupt.into_iter().filter(|name| matches!(name, CfName::Partition(_) | CfName::Hints)) {
            let Ok(mut reader) = SalvageReader::new(database, name) else { continue };
            reader.stopping = Some(stopping);
            let job = jobs.entry(name).or_insert_with(|| SalvageJob::new(reader));
            let started = Instant::now();
            // Like a compaction, the copy may use a part of the reserve.
            let salvage = |job: &SalvageJob<'_>, mode| job.salvage(mode, control.disk_reserve() / 2, reads);
            match job.poll().and_then(|mode| mode.map(|mode| salvage(job, mode)).transpose()) {
                Ok(None) => {}
                Ok(Some(())) => finished.extend(jobs.remove(&name)),
                Err(error) => job.handle_error(&error, started.elapsed()),
            }
        }
        thread::park_timeout(POLL_INTERVAL);
    }
}

fn prune_quarantine(database: &Database, reserve: u64) {
    let path = database.db().path();
    // The compactor starts to hurry at the same level.
    let needs_space = disk_stats(path).is_some_and(|disk| disk.free_bytes / 2 < reserve);
    match quarantine::prune(&quarantine::root(path), needs_space) {
        Ok(bytes) => database.stats.set_quarantine_bytes(bytes),
        Err(error) => tracing::warn!(%error, "failed to measure or remove the files in quarantine/"),
    }
}

/// The salvage thread's state for one corrupt column family.
struct SalvageJob<'db> {
    reader: SalvageReader<'db>,
    gaps: Gaps,
    /// The items that were unreadable when they were last looked up.
    unreadable: BTreeSet<ItemKey>,
    /// The item at which the next report starts.
    report_from: Option<ItemKey>,
    /// The index row at which the next survey continues, if the last one could not hold all names.
    survey_from: Option<Vec<u8>>,
    /// Whether the last survey covered the whole digest index.
    has_all_names: bool,
    started_at: Instant,
    next_survey: Instant,
    retry_at: Instant,
}

impl<'db> SalvageJob<'db> {
    fn new(reader: SalvageReader<'db>) -> Self {
        Self {
            reader,
            gaps: Gaps::default(),
            unreadable: BTreeSet::new(),
            report_from: None,
            survey_from: None,
            has_all_names: false,
            started_at: Instant::now(),
            next_survey: Instant::now(),
            retry_at: Instant::now(),
        }
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.reader.family.salvage.progress.lock()
    }

    /// Updates the report for the shard. Returns the mode in which the partition can now be copied, if any.
    fn poll(&mut self) -> Result<Option<CopyMode>, RebuildError> {
        let started = Instant::now();
        if started < self.retry_at {
            return Ok(None);
        }
        let is_hints = self.reader.family.name() == CfName::Hints;
        if is_hints && started < self.next_survey {
            return Ok(None);
        }
        if started >= self.next_survey || self.has_unnamed_gap_closed()? {
            self.gaps = self.reader.find_gaps()?;
            if self.gaps.spans().is_empty() && self.reader.is_intact()? {
                tracing::info!(family = self.reader.family.as_str(), "the column family is readable again");
                self.progress().damage = None;
                self.reader.database.forget_corruption(self.reader.family.name());
                return Ok(None);
            }
            if is_hints {
                self.next_survey = self.started_at + HINTS_GRACE_TIME;
                return Ok((started >= self.next_survey).then_some(CopyMode::Discard));
            }
            self.find_names()?;
            self.next_survey = Instant::now() + RETRY_DELAY.max(started.elapsed() * SURVEY_PAUSE_FACTOR);
        } else if self.unreadable.is_empty() && !self.has_all_names {
            self.find_names()?;
        }
        if self.gaps.may_hide_names() {
            self.progress().damage = Some(Damage::Unnamed);
            return Ok(self.progress().wants_discard().then_some(CopyMode::Discard));
        }
        let items = self.next_report()?;
        self.progress().damage = Some(Damage::Items(items));
        let is_reported = self.reader.family.salvage.is_reported.load(Ordering::Acquire);
        Ok((is_reported && self.unreadable.is_empty() && self.has_all_names).then_some(CopyMode::Lossless))
    }

    /// Returns whether the items have become nameable since the survey, without reading the whole partition.
    fn has_unnamed_gap_closed(&self) -> Result<bool, RebuildError> {
        match self.gaps.of_kind(KeyKind::Digest).next() {
            Some(gap) if self.gaps.may_hide_names() => Ok(self.reader.scan(gap, |_, _| Ok(()))?.spans().is_empty()),
            _ => Ok(false),
        }
    }

    /// Looks up the items that the digest index lists in the gaps.
    fn find_names(&mut self) -> Result<(), RebuildError> {
        self.unreadable.clear();
        self.has_all_names = true;
        if self.gaps.of_kind(KeyKind::Item).next().is_none() || self.gaps.may_hide_names() {
            return Ok(());
        }
        let mut span = kind_span(KeyKind::Digest as u8);
        if let Some(from) = self.survey_from.take() {
            span.start = from;
            self.has_all_names = false;
        }
        let mut codec = DigestCodec::default();
        let mut bytes = 0;
        self.reader.scan(&span, |row, _| {
            if bytes >= NAME_BYTES_MAX {
                self.survey_from.get_or_insert_with(|| row.to_vec());
                self.has_all_names = false;
            } else if let Some(key) = indexed_item(&mut codec, row)
                && self.gaps.contains(&key)
                && self.reader.get(&key)? == RowLookup::Corrupt
            {
                bytes += key.len();
                self.unreadable.extend(ItemKey::from_bytes(Bytes::copy_from_slice(&key)));
            }
            Ok(())
        })?;
        Ok(())
    }

    /// Returns the next items that are still unreadable. Reports rotate, so that irreparable items block no others.
    fn next_report(&mut self) -> Result<Vec<ItemKey>, RebuildError> {
        let from = self.report_from.take();
        let mut keys: Vec<_> = self.unreadable.iter().cloned().collect();
        let reported = keys.partition_point(|key| Some(key) < from.as_ref());
        keys.rotate_left(reported);
        let mut report = Vec::new();
        for key in keys {
            if report.len() == REPORT_ITEMS_MAX {
                self.report_from = Some(key);
                break;
            }
            if self.reader.get(key.as_bytes())? == RowLookup::Corrupt {
                report.push(key);
            } else {
                self.unreadable.remove(&key);
            }
        }
        Ok(report)
    }

    /// Replaces the column family with a copy.
    fn salvage(&self, mode: CopyMode, reserve: u64, reads: &JobQueue<ReadJob>) -> Result<(), RebuildError> {
        let family = &self.reader.family;
        let state = &family.salvage;
        *state.written.lock() = Some(BTreeSet::new());
        state.records_writes.store(true, Ordering::Relaxed);
        // The commits that may have missed the flag must end before the copy begins.
        drop(self.reader.database.swap_gate.begin_swap(family.name()));
        let result = StagedCopy::create(&self.reader, &self.gaps, mode, reserve).and_then(|copy| self.swap(copy));
        self.progress().is_discard_ready = false;
        *state.written.lock() = None;
        state.is_paused.store(family.is_replaced(), Ordering::Release);
        let paused = state.paused_reads.lock().take();
        paused.into_iter().flatten().for_each(|job| reads.push_or_reject(job));
        if let Err(error) = remove_dir(&Rebuilder::new(self.reader.database).partial_dir(family.name())) {
            tracing::warn!(%error, "failed to remove a staging directory; the next start removes it");
        }
        result
    }

    fn swap(&self, mut copy: StagedCopy) -> Result<(), RebuildError> {
        let database = self.reader.database;
        let name = self.reader.family.name();
        let state = &self.reader.family.salvage;
        match copy.mode {
            CopyMode::Discard if name != CfName::Hints => self.wait_for_discard_request()?,
            CopyMode::Discard | CopyMode::Lossless => state.pause(),
        }
        let paused_at = Instant::now();
        for _ in 0..QUIET_WAITS_MAX {
            state.has_new_write.store(false, Ordering::Relaxed);
            thread::sleep(QUIET_TIME);
            if !state.has_new_write.load(Ordering::Relaxed) {
                break;
            }
        }
        let _swap = database.swap_gate.begin_swap(name);
        self.reader.check_current()?;
        copy.complete(&self.reader)?;
        Rebuilder::new(database).replace(name)?;
        let paused = paused_at.elapsed();
        if name == CfName::Hints {
            tracing::error!(
                kept = copy.kept,
                gaps = self.gaps.spans().len(),
                ?paused,
                "gave up the unreadable hints, whose writes the other copies have; the files are in quarantine/hints"
            );
        } else {
            let mode = copy.mode;
            tracing::warn!(family = %name, ?mode, items = copy.kept, ?paused, "salvaged a corrupt partition");
        }
        Ok(())
    }

    /// Waits until the shard confirms that it gives up the unreadable items, which pauses the partition.
    fn wait_for_discard_request(&self) -> Result<(), RebuildError> {
        self.progress().is_discard_ready = true;
        loop {
            thread::park_timeout(QUIET_TIME);
            self.reader.check_current()?;
            let mut progress = self.progress();
            if !progress.is_discard_ready {
                return Ok(());
            }
            if !progress.wants_discard() {
                progress.is_discard_ready = false;
                return Err(RebuildError::Canceled);
            }
        }
    }

    fn handle_error(&mut self, error: &RebuildError, spent: Duration) {
        self.retry_at = Instant::now() + RETRY_DELAY.max(spent);
        if !matches!(error, RebuildError::NoSpace { .. }) {
            self.next_survey = self.retry_at;
        }
        if !matches!(error, RebuildError::Canceled) {
            tracing::warn!(family = self.reader.family.as_str(), %error, "cannot salvage a corrupt column family yet");
        }
    }
}
