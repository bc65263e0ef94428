//! The output of `make release`. The checks are in `release_artifacts.sh`.

use std::time::Duration;

use quorate_bench::cluster::PortBlock;

use crate::support::command::shell_with_timeout;
use crate::support::process::PROGRAM;

#[test]
#[ignore = "soak"]
fn artifacts_match_their_checksums_install_and_run() {
    let directory = tempfile::tempdir().unwrap();
    let ports = PortBlock::reserve().unwrap();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/release_artifacts.sh");
    let line = format!("'{script}' '{PROGRAM}' {} {}", env!("CARGO_PKG_VERSION"), ports.first());
    shell_with_timeout(&line, directory.path(), Duration::from_secs(580)).expect_code(0);
}
