//! Tests of the plain-text rendering of benchmark reports.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_bench::fixtures;
use quorate_bench::report::{FaultEvent, ProcessStats, ScheduleStats, VerificationStats, VersionStats};
use quorate_bench::settings::RunSettings;

use super::*;

fn operations(us: u64, errors: u64) -> OpStats {
    let named = (errors > 0).then(|| ("no_response".to_owned(), errors));
    let latency = LatencyDistribution(vec![(us, 990), (us * 10, 10)]);
    OpStats {
        count: 1000,
        errors: named.into_iter().collect(),
        failed_conditions: 0,
        service: latency.clone(),
        latency,
    }
}

fn report(pace: Pacing) -> Report {
    let process = |name: &str, is_server| ProcessStats {
        name: name.to_owned(),
        is_server,
        cpu_us: 20_000,
        written_bytes: Some(1_500_000),
        memory_bytes: 90 << 20,
        memory_peak_bytes: 100 << 20,
    };
    let run = RunReport {
        settings: RunSettings { pace, warmup: Duration::from_secs(2), ..RunSettings::default() },
        operations: BTreeMap::from([
            ("put".to_owned(), operations(712, 2)),
            (ALL_OPERATIONS.to_owned(), operations(712, 2)),
        ]),
        processes: vec![process("n1", true), process("client", false)],
        events: vec![FaultEvent { at: 0.5, description: "kill n2".to_owned() }],
        versions: VersionStats { samples: 10, sum: 11, max: 2 },
        verification: Some(VerificationStats { checked: 500, stale: 1, ..VerificationStats::default() }),
        schedule: (pace != Pacing::Closed).then_some(ScheduleStats {
            offered: 1000.0,
            late: 3,
            late_max_us: 4200,
            unsent: 0,
        }),
        invalid: vec!["values are not what was acknowledged".to_owned()],
        warnings: vec!["n2 is not on this machine".to_owned()],
        ..fixtures::run("put 1024 B, 64 in flight", &[1000.0], &[712.0])
    };
    fixtures::report(vec![run])
}

#[test]
fn report_starts_with_validity_and_summary() {
    let text = render(&report(Pacing::Closed));
    let expected = "\
put 1024 B, 64 in flight: 1 s after 2 s of warmup
  invalid: values are not what was acknowledged

  998 operations/s, 2 errors; CPU per operation 40.0 us: servers 20.0 us, client 20.0 us
  the servers wrote 1500 B to disk per operation

          per s  errors     p50     p90     p99    p99.9   p99.99      max
  put    1000.0       2  712 us  712 us  712 us  7.12 ms  7.12 ms  7.12 ms

  process    CPU  per operation  memory     peak
  n1         2 %        20.0 us  90 MiB  100 MiB
  client     2 %        20.0 us  90 MiB  100 MiB

  put errors: 2 no_response
  versions per item: 1.100 on average, 2 at most
  checked 500 reads: 0 wrong, 1 stale, 0 writes lost
  at 0.5 s: kill n2
  note: n2 is not on this machine

cluster: 3 nodes of version 0.1.0, 64 partitions, N=3 R=2 W=2, durability os
machine: A processor, 2 cores, 8192 MiB, Linux 6.18
quorate 0.1.0 (0123456), 2026-11-28T12:00:00Z
";
    assert_eq!(text, expected, "\n{text}");
}

#[test]
fn open_loop_report_shows_latency_and_service_time() {
    let text = render(&report(Pacing::Constant(1000.0)));
    assert!(text.contains("  put  latency  1000.0       2  712 us"), "{text}");
    assert!(text.contains("       service                  712 us"), "{text}");
    assert!(text.contains("1000/s offered; 3 requests sent more than 1 ms late, by up to 4.20 ms"), "{text}");
}

#[test]
fn times_have_three_digits_and_a_unit() {
    for (us, text) in [
        (0, "0 us"),
        (999, "999 us"),
        (1_000, "1.00 ms"),
        (12_345, "12.3 ms"),
        (123_456, "123 ms"),
        (1_234_567, "1.23 s"),
        (60_000_000, "60.0 s"),
    ] {
        assert_eq!(format_micros(us), text);
    }
}
