//! The process as its operating system tells, from `/proc`: that is memory of the kernel, no disk.
//!
//! Sampled every two seconds on the thread of the HTTP door, not by each scrape, for a process with ten thousand
//! connections has as many entries in `/proc/self/fd`. Where there is no `/proc` the numbers stay zero.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use procfs::process::{LimitValue, Process};
use procfs::{ProcResult, WithCurrentSystemInfo as _, boot_time_secs, ticks_per_second};

use crate::metrics::ProcessNumbers;

/// How often it is sampled.
const EVERY: Duration = Duration::from_secs(2);

/// The newest sample.
#[derive(Debug, Default)]
pub(crate) struct ProcessSample(Mutex<ProcessNumbers>);

impl ProcessSample {
    pub(crate) fn numbers(&self) -> ProcessNumbers {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Samples for as long as the node runs.
    pub(crate) async fn keep(&self) {
        let mut pulse = tokio::time::interval(EVERY);
        loop {
            pulse.tick().await;
            let numbers = sampled().unwrap_or_default();
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = numbers;
        }
    }
}

fn sampled() -> ProcResult<ProcessNumbers> {
    let process = Process::myself()?;
    let stat = process.stat()?;
    let seconds = |ticks: u64| ticks as f64 / ticks_per_second() as f64;
    Ok(ProcessNumbers {
        cpu_seconds: seconds(stat.utime + stat.stime),
        resident_bytes: stat.rss_bytes().get(),
        threads: u64::try_from(stat.num_threads).unwrap_or_default(),
        open_files: process.fd_count()? as u64,
        open_files_max: match process.limits()?.max_open_files.soft_limit {
            LimitValue::Value(files) => files,
            LimitValue::Unlimited => 0,
        },
        started: boot_time_secs()? as f64 + seconds(stat.starttime),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_memory_and_files() {
        let found = sampled().unwrap();
        assert!(found.resident_bytes > 0 && found.open_files > 0 && found.open_files_max > 0, "{found:?}");
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
        assert!(found.started > 0.0 && found.started < now + 1.0, "{found:?}");
    }
}
