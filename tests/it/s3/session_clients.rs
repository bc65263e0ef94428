//! Catalogs, Kubernetes, SDKs and tools that use sessions and folder grants.
//!
//! Each script starts its own cluster, in a network namespace from which no client can reach AWS.

use super::TIMEOUT;
use crate::support::{shell_with_timeout, tested_program};

fn run(script: &str) {
    let script = format!("{}/tests/it/s3/applications/sessions/{script}", env!("CARGO_MANIFEST_DIR"));
    let line = format!("exec python-sessions -B {script} {}", tested_program().display());
    shell_with_timeout(&line, &std::env::temp_dir(), TIMEOUT * 2).expect_code(0);
}

#[test]
#[ignore = "soak-s3"]
fn unity_catalog_vends_credentials_for_one_table_and_not_its_neighbor() {
    run("unity_catalog.py");
}

#[test]
#[ignore = "soak-s3"]
fn four_sdks_exchange_a_service_account_token_of_kubernetes() {
    run("kubernetes.py");
}

#[test]
#[ignore = "soak-s3"]
fn tools_with_a_session_reach_only_their_folder_and_only_over_tls() {
    run("folder_clients.py");
}
