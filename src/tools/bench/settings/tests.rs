//! Tests of benchmark settings validation.

use super::*;

fn valid_settings() -> RunSettings {
    RunSettings { mix: OpMix { get: 95, put: 5, ..OpMix::default() }, key_count: 20_000, ..RunSettings::default() }
}

/// Applies `change` to valid settings and returns the validation error.
fn error_after(change: impl FnOnce(&mut RunSettings)) -> String {
    let mut settings = valid_settings();
    change(&mut settings);
    settings.check().expect_err("the settings are invalid").to_string()
}

#[test]
fn invalid_settings_report_field_limit_and_remedy() {
    valid_settings().check().unwrap();
    for (error, expected) in [
        (error_after(|s| s.table = "Up".to_owned()), ["table: ", "a-z 0-9"]),
        (error_after(|s| s.mix = OpMix::default()), ["mix: ", "get=95,put=5"]),
        (error_after(|s| s.key_count = 0), ["keys: ", "at least 1"]),
        (error_after(|s| s.key_count = u64::MAX), ["keys: ", "1073741824"]),
        (error_after(|s| s.items_per_key = 0), ["items-per-key: ", "1 to 1000"]),
        (error_after(|s| s.key_count = 64), ["keys: ", "at least 65"]),
        (error_after(|s| s.value = ValueSize::Fixed(9 << 20)), ["value-size: ", "8388608"]),
        (error_after(|s| s.value = ValueSize::Uniform { min: 9, max: 8 }), ["value-size: ", "smaller size first"]),
        (error_after(|s| s.keys = KeyDistribution::Zipfian(f64::NAN)), ["distribution: ", "0.99"]),
        (
            error_after(|s| s.keys = KeyDistribution::Hotspot { keys: 0.1, operations: 1.1 }),
            ["distribution: ", "0 to 1"],
        ),
        (error_after(|s| s.pace = Pacing::Constant(0.0)), ["rate: ", "0.001"]),
        (error_after(|s| s.pace = Pacing::Poisson(f64::INFINITY)), ["rate: ", "10000000"]),
        (error_after(|s| s.duration = Duration::from_millis(1500)), ["duration: ", "whole seconds"]),
        (error_after(|s| s.duration = Duration::ZERO), ["duration: ", "1s"]),
        (error_after(|s| s.warmup = Duration::MAX), ["warmup: ", "604800s"]),
        (error_after(|s| s.timeout = Duration::from_secs(61)), ["timeout: ", "60s"]),
        (error_after(|s| s.processes = 0), ["processes: ", "1 to 64"]),
        (error_after(|s| (s.processes, s.in_flight) = (8, 7)), ["in-flight: ", "8 (one for each process)"]),
        (error_after(|s| s.in_flight = 20_000), ["in-flight: ", "16384"]),
        (error_after(|s| (s.verify, s.blind) = (true, true)), ["verify: ", "--blind"]),
        (error_after(|s| (s.verify, s.value) = (true, ValueSize::Fixed(31))), ["value-size: ", "at least 32"]),
        (error_after(|s| (s.verify, s.key_count) = (true, 60_000_000)), ["keys: ", "50000000"]),
        (error_after(|s| s.mix.add = 1), ["mix: ", "--table bench.cas"]),
        (error_after(|s| (s.table, s.blind) = ("t.cas".to_owned(), true)), ["blind: ", "no siblings"]),
        (error_after(|s| (s.table, s.mix.add, s.verify) = ("t.cas".to_owned(), 1, true)), ["verify: ", "remove add"]),
    ] {
        assert!(expected.iter().all(|expected| error.contains(expected)), "{expected:?}: {error}");
    }
}

#[test]
fn reads_and_blind_writes_allow_fewer_keys_than_requests() {
    let few = RunSettings { key_count: 1, ..valid_settings() };
    RunSettings { mix: OpMix { get: 1, ..OpMix::default() }, ..few.clone() }.check().unwrap();
    RunSettings { blind: true, ..few }.check().unwrap();
}

#[test]
fn split_divides_the_rate_equally() {
    assert_eq!(Pacing::Poisson(900.0).split(3), Pacing::Poisson(300.0));
    assert_eq!(Pacing::Closed.split(3), Pacing::Closed);
}
