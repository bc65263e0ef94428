//! CPU time, memory and disk writes of processes during a benchmark run, read from Linux's `/proc`.
//!
//! `stat` counts user and system time in 10 ms ticks and includes threads that have exited. `schedstat` counts
//! nanoseconds, but only for live threads. The nanoseconds are used unless the ticks show that exited threads did
//! significant work.
//!
//! The bytes written are `write_bytes` of `io`, the pages that a process has made dirty. A page counts again if it
//! changes after its writeback, as the end of a log does after each fsync, because the disk writes it again too. The
//! file system's journal is not included. `wchar` would miss those pages, and include TCP traffic.

use std::collections::BTreeMap;
use std::ops::Add;

use procfs::ProcResult;
use procfs::process::Status;
use quorate_config::proc_file;

use crate::observer::MonitoredProcess;
use crate::report::ProcessStats;

/// Length of a clock tick in microseconds. Linux always reports 100 ticks per second to user space.
const TICK_US: u64 = 10_000;

/// A tracker of the CPU and memory usage of processes during a benchmark.
#[derive(Debug, Default)]
pub(crate) struct UsageTracker {
    tracked: Vec<TrackedProcess>,
    /// Warnings about processes whose usage could not be read.
    pub(crate) warnings: Vec<String>,
}

/// A process whose resource usage a benchmark measures, with its first and latest CPU and memory samples.
#[derive(Debug)]
struct TrackedProcess {
    process: MonitoredProcess,
    first: UsageSample,
    /// The latest usage sample, kept because the process may exit before the run ends.
    last: UsageSample,
}

/// A snapshot of a process's cumulative CPU time and its memory usage.
#[derive(Debug, Clone, Default)]
struct UsageSample {
    /// CPU time of the process in microseconds, with the resolution of a clock tick.
    ticks_us: u64,
    /// CPU time in nanoseconds by thread ID. Empty if only the totals of the process were sampled.
    threads: BTreeMap<i32, u64>,
    memory_bytes: u64,
    memory_peak_bytes: u64,
    written_bytes: Option<u64>,
}

impl UsageTracker {
    /// Takes the initial usage sample of each process at the start of the measurement.
    pub(crate) fn start(monitored: &[MonitoredProcess]) -> Self {
        let mut usage = Self::default();
        for monitored in monitored {
            match UsageSample::read_full(monitored.pid) {
                Ok(first) => {
                    usage.tracked.push(TrackedProcess { process: monitored.clone(), last: first.clone(), first });
                }
                Err(error) => {
                    usage.warnings.push(format!(
                        "cannot read the CPU usage of {} (process {}): {error}",
                        monitored.name, monitored.pid
                    ));
                }
            }
        }
        usage
    }

    /// Tracks processes that started during the measurement. All of their CPU time counts.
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

    /// Samples every process again, so that its usage is known even if it exits before the run ends.
    pub(crate) fn refresh(mut self) -> Self {
        for tracked in &mut self.tracked {
            // A process that has exited keeps its last sample.
            if let Ok(sample) = UsageSample::read_summary(tracked.process.pid) {
                tracked.last = sample;
            }
        }
        self
    }

    /// Takes the final samples and returns the usage per process name, along with any warnings.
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
                written_bytes: last.written_bytes.map(|bytes| bytes.saturating_sub(first.written_bytes.unwrap_or(0))),
                memory_bytes: last.memory_bytes,
                memory_peak_bytes: last.memory_peak_bytes,
            };
            match processes.iter_mut().find(|process| process.name == used.name) {
                Some(earlier) => {
                    earlier.cpu_us += used.cpu_us;
                    earlier.written_bytes =
                        earlier.written_bytes.into_iter().chain(used.written_bytes).reduce(Add::add);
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
    /// Reads the CPU and memory usage of a process, including the CPU time of each thread.
    fn read_full(pid: u32) -> ProcResult<Self> {
        let mut sample = Self::read_summary(pid)?;
        // A thread may exit between listing and reading. The ticks still include its time.
        for thread in process(pid)?.tasks()?.flatten() {
            if let Ok(times) = thread.schedstat() {
                sample.threads.insert(thread.tid, times.sum_exec_runtime);
            }
        }
        Ok(sample)
    }

    /// Reads the CPU and memory usage of a process without per-thread times, which takes only three small file reads.
    fn read_summary(pid: u32) -> ProcResult<Self> {
        let process = process(pid)?;
        let stat = process.stat()?;
        let status: Status = proc_file::read(&format!("/proc/{pid}/status"))?;
        Ok(Self {
            ticks_us: (stat.utime + stat.stime) * TICK_US,
            threads: BTreeMap::new(),
            memory_bytes: status.vmrss.unwrap_or_default() * 1024,
            memory_peak_bytes: status.vmhwm.unwrap_or_default() * 1024,
            written_bytes: process.io().ok().map(|io| io.write_bytes),
        })
    }

    /// Returns the CPU time used between this sample and `later`, in microseconds.
    fn cpu_us_until(&self, later: &Self) -> u64 {
        let ticks = later.ticks_us.saturating_sub(self.ticks_us);
        let since =
            |(thread, time): (&i32, &u64)| time.saturating_sub(self.threads.get(thread).copied().unwrap_or_default());
        let threads = later.threads.iter().map(since).sum::<u64>() / 1000;
        // Each sample can be off by one tick. A larger gap is the work of threads that have exited.
        if ticks > threads + 2 * TICK_US { ticks } else { threads }
    }
}

fn process(pid: u32) -> ProcResult<procfs::process::Process> {
    procfs::process::Process::new(i32::try_from(pid).unwrap_or(-1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own() -> MonitoredProcess {
        MonitoredProcess { name: "client".to_owned(), pid: std::process::id(), is_server: false }
    }

    #[test]
    fn cpu_time_of_exited_thread_is_counted() {
        let usage = UsageTracker::start(&[own()]);
        let used = || UsageSample::read_summary(std::process::id()).unwrap().ticks_us;
        // Spin on CPU time rather than wall time, so that other load does not affect the test.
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
    fn ticks_are_used_when_thread_times_are_incomplete() {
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
    fn missing_process_warns_and_same_name_processes_are_merged() {
        let gone = MonitoredProcess { name: "n1".to_owned(), pid: u32::MAX, is_server: true };
        let mut usage = UsageTracker::start(&[gone, own()]).refresh();
        usage.add(vec![own(), MonitoredProcess { name: "client".to_owned(), pid: u32::MAX, is_server: false }]);
        let (processes, warnings) = usage.finish();
        assert_eq!(processes.len(), 1);
        assert!(warnings[0].contains("n1"), "{warnings:?}");
    }
}
