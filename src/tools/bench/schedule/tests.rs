//! Tests of arrival time distributions and of the request scheduler.

use std::pin::pin;
use std::task::Context;

use super::*;

fn arrivals(pace: Pacing, phase: f64) -> Arrivals {
    Arrivals::new(pace, phase, WorkloadRng::new(11, 0)).unwrap()
}

#[test]
fn constant_rate_send_times_do_not_drift() {
    // The interval is not a whole number of nanoseconds, so summing rounded intervals would drift.
    let mut times = arrivals(Pacing::Constant(30_000.7), 0.0);
    for n in 0..3_000_000_u32 {
        let (taken, exact) = (times.advance(), f64::from(n) / 30_000.7);
        assert!((taken.as_secs_f64() - exact).abs() < 2e-9, "request {n}: {taken:?} instead of {exact}");
    }
}

#[test]
fn processes_that_share_a_rate_interleave_evenly() {
    let mut sharing: Vec<Arrivals> = (0..4_u8).map(|n| arrivals(Pacing::Constant(250.0), f64::from(n) / 4.0)).collect();
    let mut times: Vec<Duration> = sharing.iter_mut().flat_map(|times| [times.advance(), times.advance()]).collect();
    times.sort_unstable();
    assert_eq!(times, (0..8).map(Duration::from_millis).collect::<Vec<_>>());
}

#[test]
fn poisson_counts_have_expected_mean_and_variance() {
    // At 2,000 per second, the count per 10 ms has a mean and a variance of 20.
    let mut times = arrivals(Pacing::Poisson(2_000.0), 0.0);
    let mut counts = vec![0_u32; 20_000];
    loop {
        let window = usize::try_from(times.advance().as_millis() / 10).unwrap();
        match counts.get_mut(window) {
            Some(count) => *count += 1,
            None => break,
        }
    }
    let of = |value: &dyn Fn(f64) -> f64| {
        counts.iter().map(|count| value(f64::from(*count))).sum::<f64>() / counts.len() as f64
    };
    let mean = of(&|count| count);
    let variance = of(&|count| (count - mean).powi(2));
    assert!((mean - 20.0).abs() < 0.16, "mean {mean}");
    assert!((variance - 20.0).abs() < 1.0, "variance {variance}");
}

#[test]
fn poisson_gaps_are_exponential() {
    let mut times = arrivals(Pacing::Poisson(1_000.0), 0.0);
    let (mut last, mut long) = (Duration::ZERO, 0_u32);
    for _ in 0..100_000 {
        let next = times.advance();
        assert!(next >= last);
        // e^-2 of the gaps are longer than twice the mean.
        long += u32::from(next > last + Duration::from_millis(2));
        last = next;
    }
    assert!((13_000..14_100).contains(&long), "{long} of 100000 gaps are longer than twice the mean");
}

/// Polls `future` once and returns its output if it is ready.
fn poll<T>(future: impl Future<Output = T>) -> Option<T> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(done) => Some(done),
        Poll::Pending => None,
    }
}

#[test]
fn overdue_requests_are_sent_with_their_intended_times() {
    let now = Instant::now();
    let Some(started_at) = now.checked_sub(Duration::from_secs(10)) else { return };
    // One request per second for the past ten seconds, measured from second 5 on.
    let (from, until) = (started_at + Duration::from_millis(4500), now + Duration::from_secs(60));
    let scheduler = Scheduler::new(Some(arrivals(Pacing::Constant(1.0), 0.0)), 1.0, started_at, from, until);
    for second in 0..=10_u32 {
        let slot = poll(scheduler.next(0)).flatten().expect("ten seconds of requests are due");
        assert_eq!(slot.intended, started_at + Duration::from_secs(1) * second);
        assert_eq!(slot.is_measured, second >= 5);
    }
    assert!(poll(scheduler.next(0)).is_none(), "the next is due in a second");
    assert_eq!(scheduler.next_deadline(), started_at + Duration::from_secs(11));
    let stats = scheduler.finish().unwrap();
    // Requests 5 to 9 are late, and so is request 10 if the test was slow. Requests 11 to 69 were never sent.
    assert!((5..=6).contains(&stats.late), "{stats:?}");
    assert!(stats.late_max_us >= 5_000_000, "{stats:?}");
    assert_eq!(stats.unsent, 59, "{stats:?}");
}

#[test]
fn closed_loop_is_always_due_until_the_run_ends() {
    let started_at = Instant::now();
    let scheduler = Scheduler::new(None, 0.0, started_at, started_at, started_at + Duration::from_secs(3600));
    assert!((0..100).all(|worker| poll(scheduler.next(worker)).flatten().is_some_and(|slot| slot.is_measured)));
    assert!(scheduler.finish().is_none());
    let finished = Scheduler::new(None, 0.0, started_at, started_at, started_at);
    assert_eq!(poll(finished.next(0)), Some(None));
}

#[test]
fn idle_worker_is_parked_once_and_woken_when_due() {
    let started_at = Instant::now();
    let until = started_at + Duration::from_secs(3600);
    let scheduler = Scheduler::new(Some(arrivals(Pacing::Constant(0.001), 0.5)), 0.001, started_at, started_at, until);
    let woken = std::sync::Arc::new(Flag::default());
    let waker = Waker::from(woken.clone());
    // Worker 0 parks with a no-op waker. Worker 1 parks with a real waker and is then polled spuriously.
    assert!(poll(scheduler.next(0)).is_none());
    assert!(pin!(scheduler.next(1)).poll(&mut Context::from_waker(&waker)).is_pending());
    assert!(pin!(scheduler.next(1)).poll(&mut Context::from_waker(&waker)).is_pending());
    assert_eq!(scheduler.0.borrow().idle, [0, 1], "repeated polls park a worker only once");
    assert!(!scheduler.wake(started_at) && !woken.is_set());
    assert!(!scheduler.wake(started_at + Duration::from_secs(501)) && woken.is_set());
    assert!(scheduler.wake(until));
}

#[derive(Default)]
struct Flag(std::sync::atomic::AtomicBool);

impl Flag {
    fn is_set(&self) -> bool {
        self.0.load(std::sync::atomic::Ordering::Relaxed)
    }
}

impl std::task::Wake for Flag {
    fn wake(self: std::sync::Arc<Self>) {
        self.0.store(true, std::sync::atomic::Ordering::Relaxed);
    }
}
