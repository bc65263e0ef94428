//! Congestion control: Cubic, with an initial window that suits the path, and measurements of the link.
//!
//! quinn fixes the initial window before the handshake, when the length of the path is unknown. [`MeasuredCubic`]
//! therefore starts Cubic again when it learns that the path is long, or short after all. It stops doing so at the
//! first loss, after which Cubic's window is a measurement and no longer a guess.
//!
//! The controller sees every acknowledgment, so it also measures the [`LinkStats`], and publishes them in a
//! [`LinkMeter`] that other threads read without locking the connection.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, Cubic, CubicConfig};
use quinn_proto::RttEstimator;
use quorate_protocol::latency::{Distance, LinkStats};

use crate::settings::ACK_DELAY_MAX;

/// Initial congestion window on a short path, large enough to send a shard's burst of frames immediately. With quinn's
/// default of 12,000 bytes, the ninth packet would wait for a round trip.
const SHORT_PATH_WINDOW_BYTES: u64 = 2 * 1024 * 1024;
/// Initial congestion window on a long path, whose bottleneck may queue much less than `SHORT_PATH_WINDOW_BYTES`. Any
/// frame of the normal stream still needs only one round trip.
const LONG_PATH_WINDOW_BYTES: u64 = 96 * 1024;
/// Time for which all round trips must be longer than the minimum before the route is taken to have changed.
const ROUTE_CHANGE_TIME: Duration = Duration::from_secs(2);
/// Number of such round trips that a route change needs, so that one pause of an idle peer is not taken for one.
const ROUTE_CHANGE_SAMPLES: u32 = 4;
/// Minimum duration of a rate sample. It spans several bursts of acknowledgments.
const RATE_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The longest gap between acknowledgments that a slow link explains, beyond two round trips. The rest of a longer one
/// is a pause of either side, which says nothing about the link.
const ACK_GAP_MAX: Duration = Duration::from_millis(50);

/// The latest measurements of one connection's sending direction.
#[derive(Debug, Default)]
pub(crate) struct LinkMeter {
    min_rtt_nanos: AtomicU64,
    bytes_per_second: AtomicU64,
    congestion_window: AtomicU64,
    /// The connection's send window, which quinn does not report.
    send_window: AtomicU64,
}

impl LinkMeter {
    /// Returns the meter of `connection`. It stays at zero if the connection was not configured by this crate.
    pub(crate) fn of(connection: &quinn::Connection) -> Arc<Self> {
        let controller = connection.congestion_state().into_any().downcast::<MeasuredCubic>();
        controller.map_or_default(|controller| controller.meter)
    }

    pub(crate) fn congestion_window(&self) -> u64 {
        self.congestion_window.load(Ordering::Relaxed)
    }

    pub(crate) fn send_window(&self) -> u64 {
        self.send_window.load(Ordering::Relaxed)
    }

    pub(crate) fn set_send_window(&self, bytes: u64) {
        self.send_window.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn stats(&self) -> LinkStats {
        LinkStats {
            min_rtt: Duration::from_nanos(self.min_rtt_nanos.load(Ordering::Relaxed)),
            bytes_per_second: self.bytes_per_second.load(Ordering::Relaxed),
        }
    }
}

/// Creates a [`MeasuredCubic`] for each connection.
#[derive(Debug)]
pub(crate) struct MeasuredCubicFactory {
    /// The send window with which the connections start.
    pub(crate) send_window: u64,
}

impl ControllerFactory for MeasuredCubicFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let controller = MeasuredCubic::new(now, mtu);
        controller.meter.set_send_window(self.send_window);
        Box::new(controller)
    }
}

/// A congestion controller that delegates to Cubic, chooses its initial window, and measures the link.
#[derive(Debug, Clone)]
struct MeasuredCubic {
    cubic: Cubic,
    mtu: u16,
    has_seen_congestion: bool,
    min_rtt: MinRtt,
    rate: DeliveryRate,
    /// The shortest round trip in the current batch of acknowledgments.
    batch_rtt: Option<Duration>,
    meter: Arc<LinkMeter>,
}

impl MeasuredCubic {
    fn new(now: Instant, mtu: u16) -> Self {
        Self {
            cubic: start_cubic(SHORT_PATH_WINDOW_BYTES, now, mtu),
            mtu,
            has_seen_congestion: false,
            min_rtt: MinRtt::default(),
            rate: DeliveryRate::new(now),
            batch_rtt: None,
            meter: Arc::default(),
        }
    }
}

fn start_cubic(window: u64, now: Instant, mtu: u16) -> Cubic {
    let mut config = CubicConfig::default();
    config.initial_window(window);
    Cubic::new(Arc::new(config), now, mtu)
}

impl Controller for MeasuredCubic {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
        self.rate.bytes += bytes;
        // The peer may have delayed its acknowledgment. quinn's average excludes that, but follows changes slowly.
        let elapsed = now.saturating_duration_since(sent);
        let sample = rtt.get().clamp(elapsed.saturating_sub(ACK_DELAY_MAX), elapsed);
        self.batch_rtt = Some(self.batch_rtt.map_or(sample, |shortest| shortest.min(sample)));
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_acked: Option<u64>) {
        self.cubic.on_end_acks(now, in_flight, app_limited, largest_acked);
        let Some(sample) = self.batch_rtt.take() else { return };
        let backlog = if app_limited { Backlog::Empty } else { Backlog::Waiting };
        let min_rtt = self.min_rtt.update(now, sample, backlog);
        self.rate.update(now, sample, min_rtt, backlog);
        let is_short = LinkStats { min_rtt, bytes_per_second: 0 }.distance() == Distance::NEARBY;
        let initial_window = if is_short { SHORT_PATH_WINDOW_BYTES } else { LONG_PATH_WINDOW_BYTES };
        if !self.has_seen_congestion && initial_window != self.cubic.initial_window() {
            self.cubic = start_cubic(initial_window, now, self.mtu);
        }
        self.meter.min_rtt_nanos.store(u64::try_from(min_rtt.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
        self.meter.bytes_per_second.store(self.rate.bytes_per_second, Ordering::Relaxed);
        self.meter.congestion_window.store(self.cubic.window(), Ordering::Relaxed);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.has_seen_congestion = true;
        self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn metrics(&self) -> ControllerMetrics {
        self.cubic.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// The state of a connection's unsent data when an acknowledgment arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Backlog {
    /// The connection has sent all that it was given.
    Empty,
    /// Data waits for the congestion window or the pacer.
    Waiting,
}

/// The minimum round-trip time of the current route. It falls at once, and rises when all samples stay above it.
#[derive(Debug, Clone, Default)]
struct MinRtt {
    min: Option<Duration>,
    longer: Option<LongerRoundTrips>,
}

/// An unbroken series of round trips that were clearly longer than the minimum.
#[derive(Debug, Clone, Copy)]
struct LongerRoundTrips {
    since: Instant,
    shortest: Duration,
    samples: u32,
}

impl MinRtt {
    fn update(&mut self, now: Instant, sample: Duration, backlog: Backlog) -> Duration {
        let min = self.min.get_or_insert(sample);
        *min = sample.min(*min);
        // A connection with a backlog fills the bottleneck's queue, so its round trips do not show a longer route.
        if sample <= *min + *min / 8 || backlog == Backlog::Waiting {
            self.longer = None;
            return *min;
        }
        let longer = self.longer.get_or_insert(LongerRoundTrips { since: now, shortest: sample, samples: 0 });
        longer.shortest = longer.shortest.min(sample);
        longer.samples = longer.samples.saturating_add(1);
        if longer.samples >= ROUTE_CHANGE_SAMPLES && now.saturating_duration_since(longer.since) >= ROUTE_CHANGE_TIME {
            *min = longer.shortest;
            self.longer = None;
        }
        *min
    }
}

/// The rate at which the peer acknowledges data. As in BBR, an interval in which the sender had too little to send can
/// only raise it.
#[derive(Debug, Clone)]
struct DeliveryRate {
    /// The estimate, or 0 before the first interval with a backlog.
    bytes_per_second: u64,
    interval_start: Instant,
    /// The bytes acknowledged in the current interval.
    bytes: u64,
    /// The part of the current interval for which data was waiting.
    backlogged: Duration,
    /// The time of the previous acknowledgment, if data was waiting then.
    backlogged_at: Option<Instant>,
}

impl DeliveryRate {
    const fn new(now: Instant) -> Self {
        Self { bytes_per_second: 0, interval_start: now, bytes: 0, backlogged: Duration::ZERO, backlogged_at: None }
    }

    fn update(&mut self, now: Instant, rtt: Duration, min_rtt: Duration, backlog: Backlog) {
        let previous = std::mem::replace(&mut self.backlogged_at, (backlog == Backlog::Waiting).then_some(now));
        if let (Some(previous), Backlog::Waiting) = (previous, backlog) {
            self.backlogged += now.saturating_duration_since(previous).min(min_rtt * 2 + ACK_GAP_MAX);
        }
        let elapsed = now.saturating_duration_since(self.interval_start);
        if elapsed < RATE_INTERVAL_MIN.max(rtt) {
            return;
        }
        let sample = u64::try_from(u128::from(self.bytes) * 1_000_000_000 / elapsed.as_nanos()).unwrap_or(u64::MAX);
        let was_backlogged = self.backlogged >= elapsed * 3 / 4;
        self.bytes_per_second = match (self.bytes_per_second, was_backlogged) {
            (0, false) => 0,
            (0, true) => sample,
            (estimate, false) => estimate.max(sample),
            (estimate, true) => estimate - estimate / 4 + sample / 4,
        };
        *self = Self { bytes_per_second: self.bytes_per_second, backlogged_at: self.backlogged_at, ..Self::new(now) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Acknowledges one packet with the given round trip.
    fn acknowledge(controller: &mut MeasuredCubic, now: Instant, rtt: Duration) {
        controller.batch_rtt = Some(rtt);
        controller.on_end_acks(now, 0, true, None);
    }

    #[test]
    fn initial_window_follows_the_path_until_the_first_loss() {
        let now = Instant::now();
        let mut controller = MeasuredCubic::new(now, 1200);
        acknowledge(&mut controller, now, 30 * MS);
        assert_eq!(controller.window(), LONG_PATH_WINDOW_BYTES);
        let mut congested = controller.clone();
        acknowledge(&mut controller, now, MS);
        assert_eq!(controller.window(), SHORT_PATH_WINDOW_BYTES, "only the handshake was slow");
        congested.on_congestion_event(now, now, false, 1200);
        acknowledge(&mut congested, now, MS);
        assert!(congested.window() < LONG_PATH_WINDOW_BYTES);
    }

    #[test]
    fn min_rtt_follows_a_longer_route_but_not_a_pause_or_its_own_queue() {
        let start = Instant::now();
        let mut min_rtt = MinRtt::default();
        let mut update = |second, rtt, backlog| min_rtt.update(start + second * 1000 * MS, rtt * MS, backlog);
        assert_eq!(update(0, 30, Backlog::Empty), 30 * MS);
        assert_eq!(update(1, 900, Backlog::Empty), 30 * MS);
        assert_eq!(update(5, 900, Backlog::Empty), 30 * MS);
        assert!((6..20).all(|second| update(second, 80, Backlog::Waiting) == 30 * MS));
        let rerouted: Vec<_> = (20..24).map(|second| update(second, 60 + second, Backlog::Empty)).collect();
        assert_eq!(rerouted, [30 * MS, 30 * MS, 30 * MS, 80 * MS]);
        assert_eq!(update(24, 10, Backlog::Waiting), 10 * MS);
    }

    #[test]
    fn pause_during_a_transfer_is_not_taken_for_a_slow_link() {
        let start = Instant::now();
        let mut rate = DeliveryRate::new(start);
        for ms in [1, 2, 3, 5000] {
            rate.bytes += 10_000;
            rate.update(start + ms * MS, MS, MS, Backlog::Waiting);
        }
        assert_eq!(rate.bytes_per_second, 0);
    }

    #[test]
    fn intervals_without_a_backlog_only_raise_the_rate() {
        let mut now = Instant::now();
        let mut rate = DeliveryRate::new(now);
        let mut run_for_a_second = |bytes_per_ms, backlog| {
            for _ in 0..1000 {
                now += MS;
                rate.bytes += bytes_per_ms;
                rate.update(now, 30 * MS, 30 * MS, backlog);
            }
            rate.bytes_per_second
        };
        assert_eq!(run_for_a_second(10, Backlog::Empty), 0);
        assert_eq!(run_for_a_second(1000, Backlog::Waiting), 1_000_000);
        assert_eq!(run_for_a_second(10, Backlog::Empty), 1_000_000);
        assert_eq!(run_for_a_second(2000, Backlog::Empty), 2_000_000);
        assert!((500_000..600_000).contains(&run_for_a_second(500, Backlog::Waiting)));
    }
}
