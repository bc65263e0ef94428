//! A cluster in three network namespaces with thin links, on the test bed of `make bench-sites`.

use std::path::Path;
use std::time::Duration;

use crate::support::command::shell_with_timeout;
use crate::support::process::PROGRAM;

/// Checks only counts of requests and bytes, which do not depend on the speed of the machine as rates do.
#[test]
fn uploads_on_thin_links_fail_no_request_and_send_each_copy_once() {
    let line = format!("python3 -B tests/bench/sites/main.py '{PROGRAM}' thin-links");
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let table = shell_with_timeout(&line, root, Duration::from_secs(300)).expect_code(0).text();
    for figure in ["Failed uploads", "Failed small puts", "Small puts acknowledged in one site", "Bytes between sites"]
    {
        let is_met = table.lines().any(|row| row.contains(figure) && row.contains(", met |"));
        assert!(is_met, "{figure}: the target was missed\n{table}");
    }
}
