//! Tests of a cluster that teams share: folder grants, sessions and web identities, through boto3.
//!
//! Each script starts its own nodes, so `python-aws tests/it/teams/SCRIPT PROGRAM` runs it against any binary.

use std::time::Duration;

use crate::support::{path_string, shell_with_timeout, tested_program};

/// The timeout of a script. It exceeds the deadline in `cluster.py`, which stops the nodes and prints their logs.
const TIMEOUT: Duration = Duration::from_secs(400);

fn run_script(script: &str) {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let script = format!("{}/tests/it/teams/{script}", env!("CARGO_MANIFEST_DIR"));
    let line = format!("python-aws -B '{script}' '{}'", path_string(&tested_program()));
    shell_with_timeout(&line, dir.path(), TIMEOUT).expect_code(0).expect_stdout(&["done\n"]);
}

#[test]
#[ignore = "system"]
fn every_operation_stays_inside_its_folder_and_its_session() {
    run_script("operations.py");
}

#[test]
#[ignore = "system"]
fn sessions_work_on_every_node_and_end_with_their_parent() {
    run_script("sessions.py");
}

#[test]
#[ignore = "system"]
fn web_identities_get_sessions_until_their_trust_is_revoked() {
    run_script("web_identities.py");
}

#[test]
#[ignore = "system"]
fn share_a_cluster_page_works_as_typed() {
    run_script("page.py");
}
