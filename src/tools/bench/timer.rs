//! A timer with a precision of about 0.1 ms.
//!
//! tokio's timers have a resolution of 1 ms, which is longer than a request takes, and an open loop would count that
//! delay as cluster latency. A `timerfd` becomes readable when it expires, so it wakes the runtime like a packet.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Minimum interval between wakeups of the load generator's timer, because a wakeup costs up to 40 us on a virtual
/// machine. Requests that become due between wakeups are sent together: about five at a time at 20,000 requests per
/// second.
pub(crate) const WAKE_INTERVAL_MIN: Duration = Duration::from_micros(200);

/// A sub-millisecond async timer backed by a Linux `timerfd`.
pub(crate) struct PreciseTimer(AsyncFd<OwnedFd>);

impl PreciseTimer {
    /// Creates a timer. Must be called on a tokio runtime with I/O enabled.
    #[expect(
        deprecated,
        reason = "the replacement is unsafe because a type could change its descriptor; OwnedFd never does"
    )]
    pub(crate) fn new() -> io::Result<Self> {
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
        Ok(Self(AsyncFd::with_interest(timer, Interest::READABLE)?))
    }

    pub(crate) async fn sleep_until(&self, until: Instant) -> io::Result<()> {
        // A zero timeout would disarm the timer.
        let wait = until.saturating_duration_since(Instant::now()).max(Duration::from_nanos(1));
        let seconds = i64::try_from(wait.as_secs()).unwrap_or(i64::MAX);
        let it_value = Timespec { tv_sec: seconds, tv_nsec: wait.subsec_nanos().into() };
        let it_interval = Timespec { tv_sec: 0, tv_nsec: 0 };
        timerfd_settime(self.0.get_ref(), TimerfdTimerFlags::empty(), &Itimerspec { it_interval, it_value })?;
        loop {
            let mut ready = self.0.readable().await?;
            let mut expirations = [0; 8];
            // `try_io` fails if the readiness is left over from the previous sleep.
            if let Ok(result) = ready.try_io(|timer| Ok(rustix::io::read(timer.get_ref(), &mut expirations)?)) {
                // Saves the next sleep a read that would block.
                ready.clear_ready();
                return result.map(drop);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "current_thread")]
    async fn timer_never_fires_early_and_is_reusable() {
        let timer = PreciseTimer::new().unwrap();
        for micros in [0, 50, 300, 2_000] {
            let until = Instant::now() + Duration::from_micros(micros);
            timer.sleep_until(until).await.unwrap();
            assert!(Instant::now() >= until);
        }
        // A canceled sleep must not wake the next one.
        let far = timer.sleep_until(Instant::now() + Duration::from_secs(3600));
        assert!(tokio::time::timeout(Duration::from_millis(5), far).await.is_err());
        let until = Instant::now() + Duration::from_millis(3);
        timer.sleep_until(until).await.unwrap();
        assert!(Instant::now() >= until);
    }
}
