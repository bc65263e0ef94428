//! Detects progress during long startup and shutdown steps from the process's CPU usage.
//!
//! Replaying the log or rebuilding a corrupt file takes time proportional to the data and reports no progress. The
//! systemd timeout is extended only while the process uses CPU, so a recovery that hangs on the disk still times out.

use procfs::process::Process;

/// Minimum CPU time that counts as progress, in 10 ms ticks. It exceeds the cost of the check itself.
const TICKS_MIN: u64 = 2;

/// A detector that tells a slow process from a hung one for systemd, by checking whether its CPU time is still growing.
#[derive(Debug, Default)]
pub(crate) struct CpuProgress {
    ticks: u64,
}

impl CpuProgress {
    /// Returns whether the process has used significant CPU time since progress was last detected. Always `false`
    /// without `/proc`.
    pub(crate) fn has_advanced(&mut self) -> bool {
        match Process::myself().and_then(|process| process.stat()) {
            Ok(stat) => self.record(stat.utime + stat.stime),
            Err(_) => false,
        }
    }

    fn record(&mut self, ticks: u64) -> bool {
        let advanced = ticks >= self.ticks + TICKS_MIN;
        if advanced {
            self.ticks = ticks;
        }
        advanced
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_requires_at_least_two_cpu_ticks() {
        let mut progress = CpuProgress::default();
        assert!(progress.record(5));
        assert!(!progress.record(5));
        assert!(!progress.record(6), "one tick may come from the check itself");
        assert!(progress.record(7), "ticks should accumulate across checks");
    }
}
