//! One node's account of the bytes in a table or bucket that has a storage quota.
//!
//! The usage is measured in the background, so it lags. The node therefore adds the *pending* bytes: those that it has
//! admitted, and that the latest measurement may have missed. A write that does not fit the measured usage fails for
//! good. One that only the pending bytes rule out can be retried, because those may have replaced other values.
//!
//! A node does not know the pending bytes of other nodes, so each can fill the remaining space once.

use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate_protocol::access::{QuotaStatus, QuotaSubject};
use quorate_protocol::wire::Failure;
use quorate_report::units;

/// The retry delay suggested to a write that has to wait for the next measurement.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// Maximum number of samples. Beyond it, a slow measurement leaves more bytes pending than necessary.
const SAMPLES_MAX: usize = 256;
/// The part of the reserve that does not depend on the limit. It holds thousands of locks.
const RESERVE_BYTES_MIN: u64 = 1024 * 1024;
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
    pending: AtomicU64,
    /// The pending bytes of the writes that have ended since the latest sample.
    finished: AtomicU64,
    rejections: AtomicU64,
    history: Mutex<History>,
}

#[derive(Debug, Default)]
struct History {
    /// The start of the latest measurement.
    measured_at: Option<Instant>,
    /// The age that the latest measurement had when it arrived.
    delay: Duration,
    /// Pending bytes, each with the time from which a measurement includes them.
    samples: VecDeque<(Instant, u64)>,
}

impl StorageMeter {
    /// Creates a meter that assumes no usage until the first measurement.
    #[must_use]
    pub fn new(subject: QuotaSubject, limit: u64) -> Self {
        let (measured, pending, finished, rejections, history) = Default::default();
        Self { subject, limit: limit.into(), measured, pending, finished, rejections, history }
    }

    /// Changes the limit.
    pub fn set_limit(&self, limit: u64) {
        self.limit.store(limit, SeqCst);
    }

    /// Admits a write that ends promptly.
    ///
    /// # Errors
    /// Fails with `TooLarge` if the write does not fit, and with `Overloaded` if only a new measurement can tell.
    pub fn admit(&self, bytes: u64) -> Result<(), Failure> {
        self.add_pending(bytes, bytes)?;
        self.finished.fetch_add(bytes, SeqCst);
        Ok(())
    }

    /// Returns whether the usage is below twice the limit plus a megabyte. That reserve is for the writes that a full
    /// table must not refuse.
    #[must_use]
    pub fn has_reserve(&self) -> bool {
        self.measured.load(SeqCst) < self.limit.load(SeqCst).saturating_mul(2).saturating_add(RESERVE_BYTES_MIN)
    }

    /// Adds `more` pending bytes to a write that then has `total` bytes. Even an empty write needs some space.
    fn add_pending(&self, more: u64, total: u64) -> Result<(), Failure> {
        let limit = self.limit.load(SeqCst);
        let space = || limit.saturating_sub(self.measured.load(SeqCst));
        if total.max(1) > space() {
            self.rejections.fetch_add(1, SeqCst);
            return Err(Failure::over_quota(self.describe("does not fit", total, "delete data")));
        }
        let add = |pending: u64| pending.checked_add(more).filter(|sum| *sum <= space());
        self.pending.fetch_update(SeqCst, SeqCst, add).map(drop).map_err(|pending| {
            let problem = format!("may not fit after {} of recent writes", units::bytes(pending));
            Failure::overloaded(self.describe(&problem, total, "retry in a second"), RETRY_AFTER)
        })
    }

    #[cold]
    fn describe(&self, problem: &str, bytes: u64, remedy: &str) -> String {
        let subject = &self.subject;
        let [used, limit, size] = [self.measured.load(SeqCst), self.limit.load(SeqCst), bytes].map(units::bytes);
        format!(
            "{subject} uses {used} of its storage quota of {limit}, and a write of {size} {problem}; {remedy}, or an \
             administrator can run: quorate quota set {subject} SIZE"
        )
    }

    /// Records that a measurement that starts after `now` includes the writes that have ended.
    pub fn sample(&self, now: Instant) {
        let mut history = self.history();
        let mut bytes = self.finished.swap(0, SeqCst);
        if bytes > 0 {
            if history.samples.len() == SAMPLES_MAX {
                bytes += history.samples.pop_back().map_or(0, |(_, earlier)| earlier);
            }
            history.samples.push_back((now, bytes));
        }
    }

    /// Adopts a measurement that began at `started`, unless the meter has a later one.
    pub fn record(&self, bytes: u64, started: Instant) {
        let mut history = self.history();
        if history.measured_at.is_some_and(|latest| latest >= started) {
            return;
        }
        if history.measured_at.replace(started).is_none_or(|latest| started >= latest + MEASUREMENT_GAP_MIN) {
            history.delay = started.elapsed();
        }
        self.measured.store(bytes, SeqCst);
        let included = history.samples.partition_point(|(at, _)| *at <= started);
        self.pending.fetch_sub(history.samples.drain(..included).map(|(_, bytes)| bytes).sum(), SeqCst);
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
            age: history.measured_at.map(|at| now.saturating_duration_since(at)).unwrap_or_default(),
            local_demand: 0,
            rejections: self.rejections.load(SeqCst),
        }
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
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
        self.meter.finished.fetch_add(*self.bytes.get_mut(), SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::wire::FailureCode;

    use super::*;

    const LIMIT: u64 = 1_000;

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
                meter.record(stored, start);
            }
            for now in (1..100).map(|round| start + Duration::from_secs(round)) {
                for meter in &meters {
                    stored += (0..20).filter_map(|_| meter.admit(10).ok()).map(|()| 10).sum::<u64>();
                    meter.sample(now);
                }
                measurements.push_back((stored, now));
                for (bytes, started) in measurements.drain(..measurements.len().saturating_sub(lag)) {
                    for meter in &meters {
                        meter.record(bytes, started);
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
        meter.sample(written);
        meter.record(0, before);
        assert_eq!(meter.admit(1).unwrap_err().code, FailureCode::Overloaded);
        meter.record(100, after);
        meter.record(LIMIT, before);
        meter.admit(LIMIT - 100).unwrap();
    }

    #[test]
    fn slow_measurement_is_overdue_later_than_a_quick_one() {
        for (delay, overdue_after) in [(0, 10), (20, 70)] {
            let meter = meter();
            let started = Instant::now().checked_sub(Duration::from_secs(delay)).unwrap();
            assert!(meter.is_overdue(started));
            meter.record(0, started);
            let is_overdue = |seconds| meter.is_overdue(started + Duration::from_secs(seconds));
            assert!(!is_overdue(overdue_after) && is_overdue(overdue_after + 30));
        }
    }

    #[test]
    fn upload_in_progress_keeps_its_space_across_measurements() {
        let meter = meter();
        let measure = |seconds| {
            let now = Instant::now() + Duration::from_secs(seconds);
            meter.sample(now);
            meter.record(0, now);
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
