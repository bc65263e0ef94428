//! Runs the container image under runc, as `deploy/kubernetes`, `deploy/compose.yaml` and the manual describe it.
//!
//! The scenarios are in `image.py`. Each builds the image with buildah, and runs in namespaces of its own, which needs
//! root or `sudo -n`.

use std::time::Duration;

use crate::support::{PROGRAM, shell_with_timeout};

/// Timeout of a scenario. It exceeds the script's own deadlines, which print the logs and remove the cgroups.
const TIMEOUT: Duration = Duration::from_secs(500);

fn run(scenario: &str) {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/image.py");
    let line = format!(
        "if test \"$(id -u)\" -ne 0; then root='sudo -n'; fi; exec $root \
         unshare --mount --net --pid --fork --kill-child --mount-proc \
         env ALLOW_DEVELOPMENT_BUILD=1 /usr/bin/python3 -B {script} {PROGRAM} {scenario}"
    );
    shell_with_timeout(&line, directory.path(), TIMEOUT).expect_code(0);
}

#[test]
#[ignore = "system"]
fn root_owned_0440_key() {
    run("root_owned_0440_key");
}

#[test]
#[ignore = "system"]
fn probe_by_pod_address() {
    run("probe_by_pod_address");
}

#[test]
#[ignore = "soak"]
fn pods_restart_on_new_addresses_without_a_failed_write() {
    run("pods_restart_on_new_addresses_without_a_failed_write");
}

#[test]
#[ignore = "system"]
fn compose_services_keep_their_data_across_down_and_up() {
    run("compose_services_keep_their_data_across_down_and_up");
}

#[test]
#[ignore = "system"]
fn compose_file_of_the_development_page_serves_both_apis() {
    run("compose_file_of_the_development_page_serves_both_apis");
}
