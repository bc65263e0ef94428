//! Whether this process gets on with its work: it used CPU since the last look.
//!
//! Replaying a log or rebuilding a damaged file takes as long as there is data, and says nothing on the way. More time
//! is asked for only while it moves; a recovery that hangs on its disk uses no CPU, and systemd's timeout ends it.

use procfs::process::Process;

/// Least CPU between two looks that counts, in ticks of 10 ms: the look itself takes less.
const TICKS_MIN: u64 = 2;

/// The CPU time at the last look.
#[derive(Debug, Default)]
pub(crate) struct CpuProgress {
    ticks: u64,
}

impl CpuProgress {
    /// Looks again. Without `/proc` nothing is seen to move.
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
    fn only_more_cpu_than_the_look_takes_is_progress() {
        let mut progress = CpuProgress::default();
        assert!(progress.record(5));
        assert!(!progress.record(5));
        assert!(!progress.record(6), "one tick may be the look's own");
        assert!(progress.record(7), "and slow work adds up");
    }
}
