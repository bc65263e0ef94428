//! Measurement of unrelated load on the machine, so that a comparison does not mistake it for a performance change.
//!
//! For each CPU, Linux's `/proc/stat` counts the time spent in processes and the time stolen by the hypervisor. The
//! background load is the sum of both over the CPUs that this process may use, minus the CPU time of the benchmark's
//! own processes. Interrupt time is excluded because the benchmark's packets cause it.

use std::fs;

use procfs::process::Status;
use quorate_config::proc_file;

/// Length of a clock tick in microseconds. Linux always reports 100 ticks per second to user space.
const TICK_US: u64 = 10_000;
/// Columns of a `/proc/stat` CPU line that count as busy: user, nice, system and steal.
const BUSY_COLUMNS: [usize; 4] = [0, 1, 2, 7];

/// Returns the busy time since boot of the CPUs that this process may use, in microseconds, or `None` if `/proc` is
/// unavailable.
pub(crate) fn busy_us() -> Option<u64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    parse_busy_us(&stat, &proc_file::read::<Status>("/proc/self/status").ok()?.cpus_allowed_list?)
}

/// Returns the fraction (0 to 1) of the machine's CPU capacity used by processes outside the benchmark.
pub(crate) fn background_fraction(busy_us: u64, own_us: u64, seconds: f64, cores: usize) -> f64 {
    let others = busy_us.saturating_sub(own_us) as f64 / 1e6;
    (others / (seconds.max(0.001) * cores.max(1) as f64)).clamp(0.0, 1.0)
}

/// Sums the busy time of the `allowed` CPU ranges in the text of `/proc/stat`.
///
/// `procfs` is unsuitable because it numbers CPUs by line position, and an offline CPU has no line.
fn parse_busy_us(stat: &str, allowed: &[(u32, u32)]) -> Option<u64> {
    let mut sum = None;
    for line in stat.lines() {
        let mut fields = line.split_whitespace();
        let number = fields.next().and_then(|name| name.strip_prefix("cpu")?.parse::<u32>().ok());
        let Some(number) = number else { continue };
        if !allowed.iter().any(|(first, last)| (*first..=*last).contains(&number)) {
            continue;
        }
        let ticks: Vec<u64> = fields.filter_map(|field| field.parse().ok()).collect();
        let busy: u64 = BUSY_COLUMNS.iter().filter_map(|at| ticks.get(*at)).sum();
        *sum.get_or_insert(0) += busy * TICK_US;
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAT: &str = "cpu  9 9 9 9 9 9 9 9 0 0\n\
                        cpu0 100 20 30 4000 50 6 7 8 0 0\n\
                        cpu1 1 0 0 0 0 0 0 0 0 0\n\
                        cpu9 5000 0 0 0 0 0 0 0 0 0\nintr 12\n";

    #[test]
    fn only_busy_time_of_allowed_cpus_is_counted() {
        assert_eq!(parse_busy_us(STAT, &[(0, 3)]), Some((100 + 20 + 30 + 8 + 1) * TICK_US));
        assert_eq!(parse_busy_us(STAT, &[(1, 1)]), Some(TICK_US));
        assert_eq!(parse_busy_us("nothing", &[(0, 3)]), None);
    }

    #[test]
    fn background_fraction_excludes_own_cpu_time() {
        assert!((background_fraction(3_000_000, 1_000_000, 2.0, 2) - 0.5).abs() < 1e-9);
        assert!(
            background_fraction(1, 2, 1.0, 1).abs() < 1e-9,
            "a negative difference caused by coarse ticks is clamped to zero"
        );
        assert!((background_fraction(u64::MAX, 0, 0.0, 0) - 1.0).abs() < 1e-9);
    }

    #[test]
    fn busy_time_of_this_machine_is_positive() {
        assert!(busy_us().is_some_and(|us| us > 0));
    }
}
