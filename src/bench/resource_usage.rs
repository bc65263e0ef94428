//! What processes use while a run is made: CPU and memory, from the proc filesystem (Linux).
//!
//! `stat` counts user and system time in hundredths of a second, threads that have ended included. `schedstat` counts
//! nanoseconds, of the threads that live. So the nanoseconds of all threads are taken, unless hundredths show that much
//! was done by threads that have ended.

use std::collections::BTreeMap;
use std::time::Duration;

use procfs::ProcResult;
use rustix::time::{ClockId, clock_gettime};

use crate::observer::MonitoredProcess;
use crate::report::ProcessStats;

/// Linux shows 100 ticks a second to programs, whatever it counts inside.
const TICK_US: u64 = 10_000;

/// Processes, from the beginning of the measured time to its end.
#[derive(Debug, Default)]
pub(crate) struct UsageTracker {
    tracked: Vec<TrackedProcess>,
    /// Processes that were not there, and why.
    pub(crate) warnings: Vec<String>,
}

#[derive(Debug)]
struct TrackedProcess {
    process: MonitoredProcess,
    first: UsageSample,
    /// What was seen last: a process may end before the run does.
    last: UsageSample,
}

/// What a process has used so far.
#[derive(Debug, Clone, Default)]
struct UsageSample {
    /// Whole process, in steps of a tick, microseconds.
    ticks_us: u64,
    /// Nanoseconds by thread; empty when only a glance was taken.
    threads: BTreeMap<i32, u64>,
    memory_bytes: u64,
    memory_peak_bytes: u64,
}

impl UsageTracker {
    /// The measured time begins.
    pub(crate) fn start(monitored: &[MonitoredProcess]) -> Self {
        let mut usage = Self::default();
        for monitored in monitored {
            match UsageSample::read_full(monitored.pid) {
                Ok(first) => {
                    usage.tracked.push(TrackedProcess { process: monitored.clone(), last: first.clone(), first });
                }
                Err(error) => {
                    usage
                        .warnings
                        .push(format!("{} (process {}) is not charged: {error}", monitored.name, monitored.pid));
                }
            }
        }
        usage
    }

    /// Processes that began after the measured time did: all that they use is charged.
    pub(crate) fn add(&mut self, new_processes: Vec<MonitoredProcess>) {
        for monitored in new_processes {
            if !self.tracked.iter().any(|tracked| tracked.process.pid == monitored.pid) {
                self.tracked.push(TrackedProcess {
                    process: monitored,
                    first: UsageSample::default(),
                    last: UsageSample::default(),
                });
            }
        }
    }

    /// The same after a look, taken now and then for processes that may end.
    pub(crate) fn refresh(mut self) -> Self {
        for tracked in &mut self.tracked {
            // One that has ended keeps what was seen last.
            if let Ok(sample) = UsageSample::read_summary(tracked.process.pid) {
                tracked.last = sample;
            }
        }
        self
    }

    /// The measured time is over: what each name has used.
    pub(crate) fn finish(mut self) -> (Vec<ProcessStats>, Vec<String>) {
        let mut processes: Vec<ProcessStats> = Vec::new();
        for tracked in &mut self.tracked {
            if let Ok(sample) = UsageSample::read_full(tracked.process.pid) {
                tracked.last = sample;
            }
            let TrackedProcess { process: monitored, first, last } = tracked;
            let used = ProcessStats {
                name: monitored.name.clone(),
                is_server: monitored.is_server,
                cpu_us: first.cpu_us_until(last),
                memory_bytes: last.memory_bytes,
                memory_peak_bytes: last.memory_peak_bytes,
            };
            match processes.iter_mut().find(|process| process.name == used.name) {
                Some(earlier) => {
                    earlier.cpu_us += used.cpu_us;
                    earlier.memory_bytes = used.memory_bytes;
                    earlier.memory_peak_bytes = earlier.memory_peak_bytes.max(used.memory_peak_bytes);
                }
                None => processes.push(used),
            }
        }
        (processes, self.warnings)
    }
}

impl UsageSample {
    /// Everything, each thread by itself.
    fn read_full(pid: u32) -> ProcResult<Self> {
        let mut sample = Self::read_summary(pid)?;
        // A thread may end between the list and the look; its time stays in the ticks.
        for thread in process(pid)?.tasks()?.flatten() {
            if let Ok(times) = thread.schedstat() {
                sample.threads.insert(thread.tid, times.sum_exec_runtime);
            }
        }
        Ok(sample)
    }

    /// Without the threads: two small files.
    fn read_summary(pid: u32) -> ProcResult<Self> {
        let process = process(pid)?;
        let (stat, status) = (process.stat()?, process.status()?);
        Ok(Self {
            ticks_us: (stat.utime + stat.stime) * TICK_US,
            threads: BTreeMap::new(),
            memory_bytes: status.vmrss.unwrap_or_default() * 1024,
            memory_peak_bytes: status.vmhwm.unwrap_or_default() * 1024,
        })
    }

    /// CPU between two samples, microseconds.
    fn cpu_us_until(&self, later: &Self) -> u64 {
        let ticks = later.ticks_us.saturating_sub(self.ticks_us);
        let since =
            |(thread, time): (&i32, &u64)| time.saturating_sub(self.threads.get(thread).copied().unwrap_or_default());
        let threads = later.threads.iter().map(since).sum::<u64>() / 1000;
        // Two samples are each up to a tick off; what is missing beyond that was done by threads that have ended.
        if ticks > threads + 2 * TICK_US { ticks } else { threads }
    }
}

fn process(pid: u32) -> ProcResult<procfs::process::Process> {
    procfs::process::Process::new(i32::try_from(pid).unwrap_or(-1))
}

/// CPU that this process has used, all threads together.
pub(crate) fn process_cpu_time() -> Duration {
    let used = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(used.tv_sec.unsigned_abs(), u32::try_from(used.tv_nsec).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own() -> MonitoredProcess {
        MonitoredProcess { name: "client".to_owned(), pid: std::process::id(), is_server: false }
    }

    #[test]
    fn busy_thread_is_charged_also_after_its_end() {
        let usage = UsageTracker::start(&[own()]);
        let used = || UsageSample::read_summary(std::process::id()).unwrap().ticks_us;
        // Until the kernel has counted so much, however many others want the core.
        let busy = std::thread::spawn(move || {
            let first = used();
            while used() < first + 10 * TICK_US {}
        });
        busy.join().unwrap();
        let (processes, warnings) = usage.finish();
        assert!(warnings.is_empty(), "{warnings:?}");
        assert!(processes[0].cpu_us > 7 * TICK_US, "{processes:?}");
        assert!(processes[0].memory_bytes > 100_000 && processes[0].memory_peak_bytes >= processes[0].memory_bytes);
    }

    #[test]
    fn threads_that_ended_are_found_in_the_ticks() {
        let threads = |pairs: &[(i32, u64)]| pairs.iter().copied().collect();
        let first = UsageSample {
            ticks_us: 50_000,
            threads: threads(&[(1, 40_000_000), (2, 9_000_000)]),
            ..UsageSample::default()
        };
        let end = UsageSample {
            ticks_us: 80_000,
            threads: threads(&[(1, 72_345_000), (2, 9_000_000)]),
            ..UsageSample::default()
        };
        assert_eq!(first.cpu_us_until(&end), 32_345);
        let ended = UsageSample { ticks_us: 180_000, threads: threads(&[(1, 72_345_000)]), ..UsageSample::default() };
        assert_eq!(first.cpu_us_until(&ended), 130_000);
        let summary = UsageSample { ticks_us: 180_000, ..UsageSample::default() };
        assert_eq!(first.cpu_us_until(&summary), 130_000);
    }

    #[test]
    fn process_that_is_gone_is_told_and_a_node_started_again_is_one() {
        let gone = MonitoredProcess { name: "n1".to_owned(), pid: u32::MAX, is_server: true };
        let mut usage = UsageTracker::start(&[gone, own()]).refresh();
        usage.add(vec![own(), MonitoredProcess { name: "client".to_owned(), pid: u32::MAX, is_server: false }]);
        let (processes, warnings) = usage.finish();
        assert_eq!(processes.len(), 1);
        assert!(warnings[0].contains("n1"), "{warnings:?}");
    }
}
