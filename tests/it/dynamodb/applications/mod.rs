//! Programs and libraries that are given only an endpoint and an access key.
//!
//! `make soak SUITE=dynamodb` installs them into the directory `DYNAMODB_CLIENTS`.

mod vault;

use super::clients::{run, run_in_new_cluster};
use crate::dev_command::run_in_dev_cluster;
use crate::support::{ClusterOptions, TestCluster};

/// Lets Node.js find its packages from the current directory.
const LINK_PACKAGES: &str = "ln -s \"${DYNAMODB_CLIENTS:?}/node_modules\"";

fn run_javascript(script: &str) {
    run_in_new_cluster(&format!("{LINK_PACKAGES} && node --input-type=module <\"$TESTS/applications/{script}\""));
}

#[test]
#[ignore = "soak-dynamodb"]
fn aws_cli_manages_a_table_and_pages_through_its_items() {
    run_in_new_cluster("sh -ex \"$TESTS/applications/aws_cli.sh\"");
}

#[test]
#[ignore = "soak-dynamodb"]
fn competing_opentofu_applies_run_one_after_the_other() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    let s3 = cluster.s3_address(0);
    cluster.enable_dynamodb();
    cluster.nodes[0].set_env("QUORATE_S3_LISTEN", s3.to_string());
    cluster.nodes[0].set_env("QUORATE_S3_TLS", "off");
    cluster.launch();
    let clients = cluster.dynamodb_clients("app", "admin dynamodb:*");
    run(&cluster, &clients[1], &format!("AWS_ENDPOINT_URL_S3=http://{s3} sh -ex \"$TESTS/applications/opentofu.sh\""));
}

#[test]
#[ignore = "soak-dynamodb"]
fn opentofu_manages_a_table_with_indexes_ttl_and_a_stream() {
    run_in_new_cluster("sh -ex \"$TESTS/applications/opentofu_table.sh\"");
}

#[test]
#[ignore = "soak-dynamodb"]
fn pynamodb_uses_indexes_transactions_and_ttl() {
    run_in_new_cluster("python-data \"$TESTS/applications/pynamodb_models.py\"");
}

#[test]
#[ignore = "soak-dynamodb"]
fn java_enhanced_client_uses_an_index_versions_and_a_transaction() {
    run_in_new_cluster("java-aws \"$TESTS/applications/JavaSdk.java\"");
}

#[test]
#[ignore = "soak-dynamodb"]
fn go_sdk_uses_a_waiter_transactions_and_a_paginator() {
    run_in_new_cluster("go-aws \"$TESTS/applications/go_sdk.go\"");
}

#[test]
#[ignore = "soak-dynamodb"]
fn celery_stores_results_until_they_expire() {
    run_in_new_cluster("python-data -B \"$TESTS/applications/celery_results.py\"");
}

#[test]
#[ignore = "soak-dynamodb"]
fn dynamoose_uses_indexes_transactions_and_ttl() {
    run_javascript("dynamoose.mjs");
}

#[test]
#[ignore = "soak-dynamodb"]
fn rate_limiter_admits_exactly_its_points() {
    run_javascript("rate_limiter.mjs");
}

#[test]
#[ignore = "soak-dynamodb"]
fn stream_consumer_replicates_a_table() {
    run_javascript("stream_consumer.mjs");
}

#[test]
#[ignore = "soak-dynamodb"]
fn powertools_runs_an_idempotent_function_once() {
    run_in_new_cluster("python-data \"$TESTS/applications/powertools.py\"");
}

#[test]
#[ignore = "soak-dynamodb"]
fn langgraph_resumes_from_its_checkpoints() {
    run_in_new_cluster("python-data \"$TESTS/applications/langgraph_checkpoints.py\"");
}

#[test]
#[ignore = "soak-dynamodb"]
fn electrodb_updates_and_queries_two_entities_in_one_table() {
    run_javascript("electrodb.mjs");
}

#[test]
#[ignore = "soak-dynamodb"]
fn dynamodb_admin_manages_a_table_of_a_dev_cluster_with_its_default_credentials() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/dynamodb/applications/dynamodb_admin.mjs");
    let node = "env -i PATH=\"$PATH\" DYNAMO_ENDPOINT=$AWS_ENDPOINT_URL_DYNAMODB node --input-type=module";
    run_in_dev_cluster(&["--access-key=key:secret"], &format!("{LINK_PACKAGES} && {node} <{script}"));
}

#[test]
#[ignore = "soak-dynamodb"]
fn javascript_example_of_the_manual_works() {
    run_in_new_cluster(&format!("{LINK_PACKAGES} && python-aws \"$TESTS/clients/manual.py\" sh js"));
}
