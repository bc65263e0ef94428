//! A cluster in three network namespaces with thin links, on the test bed of `make bench SUITE=sites`.

use std::path::Path;
use std::time::Duration;

use crate::support::{PROGRAM, shell_with_timeout};

/// Runs a scenario. The `figures` must be counts of requests or bytes, which do not depend on the machine as rates do.
fn assert_targets_met(scenario: &str, figures: &[&str]) {
    let line = format!("python3 -B tests/bench/sites/main.py '{PROGRAM}' {scenario}");
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let table = shell_with_timeout(&line, root, Duration::from_secs(300)).expect_code(0).text();
    for figure in figures {
        let is_met = table.lines().any(|row| row.contains(figure) && row.contains(", met |"));
        assert!(is_met, "{figure}: the target was missed\n{table}");
    }
}

#[test]
#[ignore = "soak"]
fn uploads_on_thin_links_fail_no_request_and_send_each_copy_once() {
    let figures = ["Failed uploads", "Failed small puts", "Small puts acknowledged in one site", "Bytes between sites"];
    assert_targets_met("thin-links", &figures);
}

/// Regression test: small frames had strict priority, so large puts timed out.
#[test]
#[ignore = "soak"]
fn small_writes_that_fill_a_link_do_not_starve_large_ones() {
    assert_targets_met("shared-links", &["Failed puts of 48 KiB", "Failed puts of 256 KiB"]);
}
