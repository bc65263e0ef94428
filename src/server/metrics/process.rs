//! Process statistics from `/proc`, which can be read without disk I/O.
//!
//! The HTTP thread samples them every two seconds instead of on each scrape, because `/proc/self/fd` has an entry for
//! every connection. Without `/proc`, all values are zero.

use std::time::Duration;

use parking_lot::Mutex;
use procfs::process::{LimitValue, Process};
use procfs::{ProcResult, WithCurrentSystemInfo as _, boot_time_secs, ticks_per_second};

use crate::metrics::ProcessStats;

/// The interval between samples of the process statistics.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// The latest sample of the process's CPU, memory and file descriptor usage.
#[derive(Debug, Default)]
pub(crate) struct ProcessSampler(Mutex<ProcessStats>);

impl ProcessSampler {
    pub(crate) fn stats(&self) -> ProcessStats {
        *self.0.lock()
    }

    /// Samples the process statistics periodically. Never returns.
    pub(crate) async fn run(&self) {
        let mut ticker = tokio::time::interval(SAMPLE_INTERVAL);
        loop {
            ticker.tick().await;
            // Sampling needs a file descriptor. Without one, zeros would look like a restart.
            let Ok(stats) = sample() else { continue };
            *self.0.lock() = stats;
        }
    }
}

fn sample() -> ProcResult<ProcessStats> {
    let process = Process::myself()?;
    let stat = process.stat()?;
    let seconds = |ticks: u64| ticks as f64 / ticks_per_second() as f64;
    Ok(ProcessStats {
        cpu_seconds: seconds(stat.utime + stat.stime),
        resident_bytes: stat.rss_bytes().get(),
        threads: u64::try_from(stat.num_threads).unwrap_or_default(),
        open_files: process.fd_count()? as u64,
        open_files_max: match process.limits()?.max_open_files.soft_limit {
            LimitValue::Value(files) => files,
            LimitValue::Unlimited => 0,
        },
        start_time: boot_time_secs()? as f64 + seconds(stat.starttime),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_reports_memory_open_files_and_start_time() {
        let stats = sample().unwrap();
        assert!(stats.resident_bytes > 0 && stats.open_files > 0 && stats.open_files_max > 0, "{stats:?}");
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
        assert!(stats.start_time > 0.0 && stats.start_time < now + 1.0, "{stats:?}");
    }
}
