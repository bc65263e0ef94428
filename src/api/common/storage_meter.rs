//! One node's account of the bytes in a table, a bucket or a pattern of buckets that has a storage quota.
//!
//! The usage is measured in the background, so it lags. The node therefore adds the *pending* bytes: those that it has
//! admitted, and that the latest measurement may have missed. A write that does not fit the measured usage fails for
//! good. One that only the pending bytes rule out can be retried, because those may have replaced other values.
//!
//! A node does not know the pending bytes of other nodes, so each can fill the remaining space once.
//!
//! # Overhead
//!
//! Requests also cause bytes that must not count toward the quota, or deleting would free no space: the [`Overhead`].
//! Usage and overhead together may take twice the quota plus [`SLACK_BYTES`]. At that limit, every write is refused
//! with a retryable error, except for a delete that removes data. Nothing is dropped early, so retries stay exact.
//!
//! The tombstones of a table are measured. Buckets and DynamoDB tables leave their overhead in shared tables, so each
//! node adds up what its requests cause, subtracts that after its lifetime, and reports the sum to the others.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use quorate_protocol::access::{Overhead, OverheadStatus, QuotaStatus, QuotaSubject};
use quorate_protocol::wire::Failure;
use quorate_report::units;

/// The retry delay suggested to a write that has to wait for the next measurement.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// Maximum number of samples. Beyond it, a slow measurement leaves more bytes pending than necessary.
const SAMPLES_MAX: usize = 256;
/// The part of the limit on the overhead that does not depend on the quota. It holds thousands of locks or tombstones,
/// and leaves the rest of the documented megabyte for [`LOCK_RESERVE_BYTES`] and the requests in flight.
const SLACK_BYTES: u64 = 512 * 1024;
/// The further room for the renewals and releases of locks, so that other writes cannot make a holder lose its lock.
const LOCK_RESERVE_BYTES: u64 = 256 * 1024;
/// The time until garbage is deleted. For chunks, that is their grace period and the pause between two passes of GC.
const GARBAGE_LIFETIME: Duration = Duration::from_mins(3);
/// The time until a receipt is removed: the 30 minutes for which it counts, and the grace period of an expired value.
const RECEIPT_LIFETIME: Duration = Duration::from_mins(35);
/// The number of samples per lifetime. Bytes count for up to one such step too long.
const LIFETIME_STEPS: u32 = 16;
/// The time without a new measurement after which standbys measure too, in addition to three times its usual delay.
const OVERDUE_AFTER: Duration = Duration::from_secs(10);
/// The least time between the starts of two measurements. Two reports of one measurement differ by less.
const MEASUREMENT_GAP_MIN: Duration = Duration::from_millis(500);

/// The limit, the measured usage and the pending bytes of one storage quota. Admitting a write takes no lock.
#[derive(Debug)]
pub struct StorageMeter {
    subject: QuotaSubject,
    limit: AtomicU64,
    measured: AtomicU64,
    /// The overhead that the latest measurement has found.
    measured_overhead: AtomicU64,
    /// The usage and measured overhead to which garbage is added. For a bucket, it is one [`GARBAGE_LIFETIME`] old.
    earlier_bytes: AtomicU64,
    pending: RecentBytes,
    /// The bytes of each kind of [`Overhead`] that the requests to this node have caused.
    overhead: [RecentBytes; 4],
    /// The sum of [`OverheadStatus::local_garbage`] over the other members.
    remote_garbage: AtomicU64,
    /// The sum of [`OverheadStatus::local_records`] over the other members.
    remote_records: AtomicU64,
    rejections: AtomicU64,
    history: Mutex<History>,
}

/// A sum from which bytes are subtracted again after some time.
#[derive(Debug, Default)]
struct RecentBytes {
    total: AtomicU64,
    /// The bytes of the writes that have ended since the latest sample.
    finished: AtomicU64,
    /// Parts of the total, each with the time at which it expires.
    samples: Mutex<VecDeque<(Instant, u64)>>,
}

impl RecentBytes {
    /// Starts the `lifetime` of the finished bytes.
    fn sample(&self, now: Instant, lifetime: Duration) {
        let mut samples = self.samples.lock();
        let bytes @ 1.. = self.finished.swap(0, SeqCst) else { return };
        let is_full = samples.len() == SAMPLES_MAX;
        match samples.back_mut() {
            Some((end, sum)) if is_full || *end >= now + lifetime => {
                *end = (now + lifetime).max(*end);
                *sum += bytes;
            }
            _ => samples.push_back((now + lifetime + lifetime / LIFETIME_STEPS, bytes)),
        }
    }

    fn expire(&self, time: Instant) {
        let mut samples = self.samples.lock();
        let expired = samples.partition_point(|(end, _)| *end <= time);
        self.total.fetch_sub(samples.drain(..expired).map(|(_, bytes)| bytes).sum(), SeqCst);
    }
}

#[derive(Debug, Default)]
struct History {
    /// The start of the latest measurement.
    measured_at: Option<Instant>,
    /// The age that the latest measurement had when it arrived.
    delay: Duration,
    /// The recent sizes of a bucket, each with the start of its measurement.
    earlier: VecDeque<(Instant, u64)>,
}

impl History {
    /// Remembers the size of a bucket, and returns the one from a [`GARBAGE_LIFETIME`] before, or else the first.
    fn record_size(&mut self, bytes: u64, now: Instant) -> u64 {
        if self.earlier.back().is_none_or(|(at, _)| *at + GARBAGE_LIFETIME / LIFETIME_STEPS <= now) {
            self.earlier.push_back((now, bytes));
        }
        while self.earlier.get(1).is_some_and(|(at, _)| *at + GARBAGE_LIFETIME <= now) {
            self.earlier.pop_front();
        }
        self.earlier.front().map_or(bytes, |(_, earlier)| *earlier)
    }
}

impl StorageMeter {
    /// Creates a meter that assumes no usage until the first measurement.
    #[must_use]
    pub fn new(subject: QuotaSubject, limit: u64) -> Self {
        Self {
            subject,
            limit: limit.into(),
            measured: AtomicU64::default(),
            measured_overhead: AtomicU64::default(),
            earlier_bytes: AtomicU64::default(),
            pending: RecentBytes::default(),
            overhead: Default::default(),
            remote_garbage: AtomicU64::default(),
            remote_records: AtomicU64::default(),
            rejections: AtomicU64::default(),
            history: Mutex::default(),
        }
    }

    /// Returns the subject of the quota.
    #[must_use]
    pub const fn subject(&self) -> &QuotaSubject {
        &self.subject
    }

    /// Returns whether the quota is that of a pattern. Its refusals have no figures, because the client may have no
    /// access to the other buckets.
    #[must_use]
    pub const fn is_shared(&self) -> bool {
        matches!(self.subject, QuotaSubject::BucketPattern(_))
    }

    /// Changes the limit.
    pub fn set_limit(&self, limit: u64) {
        self.limit.store(limit, SeqCst);
    }

    /// Admits a write that ends promptly.
    ///
    /// # Errors
    /// Fails with `TooLarge` if the write does not fit, and with `Overloaded` if it may fit later.
    pub fn admit(&self, bytes: u64) -> Result<(), Failure> {
        self.add_pending(bytes, bytes)?;
        self.pending.finished.fetch_add(bytes, SeqCst);
        Ok(())
    }

    /// Counts the overhead of an admitted write.
    pub fn add_overhead(&self, kind: Overhead, bytes: u64) {
        let recent = &self.overhead[kind as usize];
        recent.total.fetch_add(bytes, SeqCst);
        recent.finished.fetch_add(bytes, SeqCst);
    }

    /// Returns the measured usage plus the pending bytes.
    #[must_use]
    pub fn usage_with_pending(&self) -> u64 {
        self.measured.load(SeqCst).saturating_add(self.pending.total.load(SeqCst))
    }

    /// Returns whether usage and overhead leave room for another `bytes`.
    #[must_use]
    pub fn has_room(&self, bytes: u64) -> bool {
        self.total_bytes().saturating_add(bytes) < self.total_limit()
    }

    /// Returns whether there is room to rewrite the queue of a lock.
    #[must_use]
    pub fn has_lock_reserve(&self) -> bool {
        self.total_bytes() < self.total_limit().saturating_add(LOCK_RESERVE_BYTES)
    }

    fn total_limit(&self) -> u64 {
        self.limit.load(SeqCst).saturating_mul(2).saturating_add(SLACK_BYTES)
    }

    /// Like [`Self::has_room`], but fails with [`Self::no_room`].
    pub fn require_room(&self, bytes: u64) -> Result<(), Failure> {
        if self.has_room(bytes) { Ok(()) } else { Err(self.no_room()) }
    }

    /// Counts and returns the refusal of a write that has no room. It is retryable, because overhead goes away.
    #[cold]
    pub fn no_room(&self) -> Failure {
        self.rejections.fetch_add(1, SeqCst);
        let total = units::bytes(self.total_bytes());
        let excess = match self.is_shared() {
            true => "they hold twice the quota, which is the limit".to_owned(),
            false => format!("it holds {total}, where twice the quota is the limit"),
        };
        let problem = format!("with tombstones, receipts and replaced data {excess}");
        Failure::overloaded(self.describe(&problem, "delete data, retry later"), RETRY_AFTER)
    }

    /// Returns an upper estimate of usage and overhead together.
    fn total_bytes(&self) -> u64 {
        let local = self.overhead_status();
        let stored = self.measured.load(SeqCst).saturating_add(local.measured);
        // A chunk that awaits object GC was part of the bucket one lifetime ago, or has been written since.
        let garbage = local.local_garbage.saturating_add(self.remote_garbage.load(SeqCst));
        let with_garbage = self.earlier_bytes.load(SeqCst).saturating_add(garbage);
        let others = [&self.pending.total, &self.overhead[Overhead::Unmeasured as usize].total, &self.remote_records];
        let others = others.into_iter().map(|bytes| bytes.load(SeqCst)).fold(local.local_records, u64::saturating_add);
        stored.max(with_garbage).saturating_add(others)
    }

    fn overhead_status(&self) -> OverheadStatus {
        let local = |kind: Overhead| self.overhead[kind as usize].total.load(SeqCst);
        OverheadStatus {
            measured: self.measured_overhead.load(SeqCst),
            local_garbage: local(Overhead::Garbage),
            local_records: local(Overhead::Receipts).saturating_add(local(Overhead::Tombstones)),
        }
    }

    /// Adopts the latest reports of the other members.
    pub fn set_remote_overhead(&self, reports: &[OverheadStatus]) {
        let sum = |field: fn(&OverheadStatus) -> u64| reports.iter().map(field).fold(0, u64::saturating_add);
        self.remote_garbage.store(sum(|report| report.local_garbage), SeqCst);
        self.remote_records.store(sum(|report| report.local_records), SeqCst);
    }

    /// Adds `more` pending bytes to a write that then has `total` bytes. Even an empty write needs some space.
    fn add_pending(&self, more: u64, total: u64) -> Result<(), Failure> {
        let limit = self.limit.load(SeqCst);
        let space = || limit.saturating_sub(self.measured.load(SeqCst));
        if total.max(1) > space() {
            self.rejections.fetch_add(1, SeqCst);
            let problem = format!("a write of {} does not fit", units::bytes(total));
            return Err(Failure::over_quota(self.describe(&problem, "delete data")));
        }
        self.require_room(more)?;
        let add = |pending: u64| pending.checked_add(more).filter(|sum| *sum <= space());
        self.pending.total.try_update(SeqCst, SeqCst, add).map(drop).map_err(|pending| {
            let [size, pending] = [total, pending].map(units::bytes);
            let problem = match self.is_shared() {
                true => format!("a write of {size} may not fit after the recent writes"),
                false => format!("a write of {size} may not fit after {pending} of recent writes"),
            };
            Failure::overloaded(self.describe(&problem, "retry in a second"), RETRY_AFTER)
        })
    }

    #[cold]
    fn describe(&self, problem: &str, remedy: &str) -> String {
        let subject = &self.subject;
        if self.is_shared() {
            return format!(
                "the buckets {subject} share a storage quota, and {problem}; {remedy}, or an administrator can run: \
                 quorate quota set '{subject}' SIZE"
            );
        }
        let [used, limit] = [self.measured.load(SeqCst), self.limit.load(SeqCst)].map(units::bytes);
        format!(
            "{subject} uses {used} of its storage quota of {limit}, and {problem}; {remedy}, or an administrator \
             can run: quorate quota set {subject} SIZE"
        )
    }

    /// Records that a measurement that starts after `now` includes the writes that have ended, and subtracts the
    /// overhead that is gone by now. `purge_after` is the cluster setting.
    pub fn sample(&self, now: Instant, purge_after: Duration) {
        let [unmeasured, garbage, receipts, tombstones] = &self.overhead;
        self.pending.sample(now, Duration::ZERO);
        unmeasured.sample(now, Duration::ZERO);
        // The archived receipts and transaction records of a DynamoDB table become tombstones when they expire.
        let expiry = if matches!(self.subject, QuotaSubject::DynamoDb(_)) { RECEIPT_LIFETIME } else { Duration::ZERO };
        let purge = expiry + purge_after + purge_after / 4;
        for (recent, lifetime) in [(garbage, GARBAGE_LIFETIME), (receipts, RECEIPT_LIFETIME), (tombstones, purge)] {
            recent.sample(now, lifetime);
            recent.expire(now);
        }
    }

    /// Adopts a measurement of the usage and the overhead that began at `started`, unless the meter has a later one.
    pub fn record(&self, bytes: u64, overhead: u64, started: Instant) {
        let mut history = self.history();
        if history.measured_at.is_some_and(|latest| latest >= started) {
            return;
        }
        if history.measured_at.replace(started).is_none_or(|latest| started >= latest + MEASUREMENT_GAP_MIN) {
            history.delay = started.elapsed();
        }
        self.measured.store(bytes, SeqCst);
        self.measured_overhead.store(overhead, SeqCst);
        self.pending.expire(started);
        self.overhead[Overhead::Unmeasured as usize].expire(started);
        let size = bytes.saturating_add(overhead);
        let is_bucket = matches!(self.subject, QuotaSubject::Bucket(_) | QuotaSubject::BucketPattern(_));
        self.earlier_bytes.store(if is_bucket { history.record_size(size, started) } else { size }, SeqCst);
    }

    /// Returns whether the node that should measure seems to have stopped. A slow listing does not count as that.
    pub fn is_overdue(&self, now: Instant) -> bool {
        let history = self.history();
        history.measured_at.is_none_or(|at| now.saturating_duration_since(at) > OVERDUE_AFTER + history.delay * 3)
    }

    /// Returns the limit and the latest measurement.
    pub fn status(&self, now: Instant) -> QuotaStatus {
        let history = self.history();
        QuotaStatus {
            subject: self.subject.clone(),
            limit: self.limit.load(SeqCst),
            usage: history.measured_at.map(|_| self.measured.load(SeqCst)),
            overhead: self.overhead_status(),
            age: history.measured_at.map_or_default(|at| now.saturating_duration_since(at)),
            local_demand: 0,
            rejections: self.rejections.load(SeqCst),
        }
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }
}

/// The space of an upload in progress. No measurement includes it, so it stays pending until after the drop.
#[derive(Debug)]
pub struct StorageReservation {
    meter: Arc<StorageMeter>,
    bytes: AtomicU64,
}

impl StorageReservation {
    /// Reserves `bytes`. Fails like [`StorageMeter::admit`].
    pub fn new(meter: Arc<StorageMeter>, bytes: u64) -> Result<Self, Failure> {
        meter.add_pending(bytes, bytes)?;
        Ok(Self { meter, bytes: bytes.into() })
    }

    /// Raises the reservation to at least `total` bytes. Fails like [`StorageMeter::admit`].
    pub fn grow_to(&self, total: u64) -> Result<(), Failure> {
        if let more @ 1.. = total.saturating_sub(self.bytes.load(SeqCst)) {
            self.meter.add_pending(more, total)?;
            self.bytes.fetch_add(more, SeqCst);
        }
        Ok(())
    }
}

impl Drop for StorageReservation {
    fn drop(&mut self) {
        self.meter.pending.finished.fetch_add(*self.bytes.get_mut(), SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::wire::FailureCode;

    use super::*;

    const LIMIT: u64 = 1_000;
    const HOUR: Duration = Duration::from_hours(1);

    fn meter() -> Arc<StorageMeter> {
        Arc::new(StorageMeter::new("table:carts".parse().unwrap(), LIMIT))
    }

    /// Checks the bound in `src/docs/operate/quotas.md`, with measurements that arrive after up to ten rounds of
    /// writes.
    #[test]
    fn each_node_overshoots_by_at_most_the_remaining_space() {
        for (nodes, lag) in [1, 3].into_iter().flat_map(|nodes| [0, 1, 10].map(|lag| (nodes, lag))) {
            let meters: Vec<_> = (0..nodes).map(|_| meter()).collect();
            let start = Instant::now();
            let initial = 400;
            let mut stored = initial;
            let mut measurements = VecDeque::new();
            for meter in &meters {
                meter.record(stored, 0, start);
            }
            for now in (1..100).map(|round| start + Duration::from_secs(round)) {
                for meter in &meters {
                    stored += (0..20).filter_map(|_| meter.admit(10).ok()).map(|()| 10).sum::<u64>();
                    meter.sample(now, HOUR);
                }
                measurements.push_back((stored, now));
                for (bytes, started) in measurements.drain(..measurements.len().saturating_sub(lag)) {
                    for meter in &meters {
                        meter.record(bytes, 0, started);
                    }
                }
            }
            assert!((LIMIT..=initial + nodes * (LIMIT - initial)).contains(&stored), "{nodes}, {lag}: {stored}");
            assert_eq!(meters[0].admit(10).unwrap_err().code, FailureCode::TooLarge);
        }
    }

    #[test]
    fn overwrites_wait_only_for_a_measurement_that_began_after_them() {
        let meter = meter();
        let [before, written, after] = [0, 1, 2].map(|seconds| Instant::now() + Duration::from_secs(seconds));
        meter.admit(LIMIT).unwrap();
        meter.sample(written, HOUR);
        meter.record(0, 0, before);
        assert_eq!(meter.admit(1).unwrap_err().code, FailureCode::Overloaded);
        meter.record(100, 0, after);
        meter.record(LIMIT, 0, before);
        meter.admit(LIMIT - 100).unwrap();
    }

    #[test]
    fn overhead_blocks_writes_on_all_nodes_for_its_lifetime() {
        for (subject, kind, minutes) in [
            ("bucket:photos", Overhead::Garbage, 3),
            ("bucket:photos", Overhead::Tombstones, 75),
            ("dynamodb:Orders", Overhead::Receipts, 35),
            ("dynamodb:Orders", Overhead::Tombstones, 110),
        ] {
            let [meter, other] = [(); 2].map(|()| StorageMeter::new(subject.parse().unwrap(), LIMIT));
            let start = Instant::now();
            let lifetime = Duration::from_mins(minutes);
            meter.add_overhead(kind, 2 * LIMIT + SLACK_BYTES);
            let refused = Err(FailureCode::Overloaded);
            for (age, expected) in [(Duration::ZERO, refused), (lifetime, refused), (lifetime * 9 / 8, Ok(()))] {
                meter.sample(start + age, HOUR);
                meter.record(0, 0, start + age);
                other.set_remote_overhead(&[meter.status(start).overhead]);
                assert_eq!([&meter, &other].map(|meter| meter.admit(1).map_err(|error| error.code)), [expected; 2]);
            }
        }
    }

    #[test]
    fn bucket_has_room_for_its_quota_twice_within_a_chunk_lifetime() {
        const QUOTA: u64 = 1 << 30;
        for subject in ["bucket:photos", "bucket:data-*"] {
            let meter = StorageMeter::new(subject.parse().unwrap(), QUOTA);
            let start = Instant::now();
            let measure = |bytes, seconds| {
                meter.sample(start + Duration::from_secs(seconds), HOUR);
                meter.record(bytes, 0, start + Duration::from_secs(seconds));
            };
            measure(QUOTA, 0);
            measure(0, 20);
            meter.admit(QUOTA).unwrap();
            meter.add_overhead(Overhead::Garbage, QUOTA);
            measure(0, 40);
            assert_eq!(meter.admit(QUOTA).unwrap_err().code, FailureCode::Overloaded);
            measure(0, 200);
            meter.admit(QUOTA).unwrap();
        }
    }

    #[test]
    fn refusals_of_a_pattern_have_no_figure_but_the_size_of_the_write() {
        let meter = StorageMeter::new("bucket:data-*".parse().unwrap(), LIMIT);
        meter.record(123, 0, Instant::now());
        meter.admit(456).unwrap();
        for (refusal, expected) in
            [(meter.admit(900).unwrap_err(), "900"), (meter.admit(800).unwrap_err(), "800"), (meter.no_room(), "")]
        {
            let message = refusal.message;
            assert_eq!(message.replace(|c: char| !c.is_ascii_digit(), ""), expected, "{message}");
            assert!(message.ends_with("quorate quota set 'bucket:data-*' SIZE"), "{message}");
        }
    }

    #[test]
    fn slow_measurement_is_overdue_later_than_a_quick_one() {
        for (delay, overdue_after) in [(0, 10), (20, 70)] {
            let meter = meter();
            let started = Instant::now().checked_sub(Duration::from_secs(delay)).unwrap();
            assert!(meter.is_overdue(started));
            meter.record(0, 0, started);
            let is_overdue = |seconds| meter.is_overdue(started + Duration::from_secs(seconds));
            assert!(!is_overdue(overdue_after) && is_overdue(overdue_after + 30));
        }
    }

    #[test]
    fn upload_in_progress_keeps_its_space_across_measurements() {
        let meter = meter();
        let measure = |seconds| {
            let now = Instant::now() + Duration::from_secs(seconds);
            meter.sample(now, HOUR);
            meter.record(0, 0, now);
        };
        let upload = StorageReservation::new(meter.clone(), 100).unwrap();
        upload.grow_to(LIMIT).unwrap();
        assert_eq!(upload.grow_to(LIMIT + 1).unwrap_err().code, FailureCode::TooLarge);
        measure(1);
        assert_eq!(meter.admit(1).unwrap_err().code, FailureCode::Overloaded);
        drop(upload);
        measure(2);
        meter.admit(LIMIT).unwrap();
    }
}
