//! Tests with boto3 and the AWS CLI, which `.ci/deps` installs.

mod faults;

use std::time::Duration;

use crate::support::dynamodb::DynamoDbClient;
use crate::support::{ClusterOptions, CommandOutput, TestCluster, shell_with_timeout};

/// The timeout of a shell command, long enough for a test suite on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(400);

/// Returns a shell prefix that gives AWS's clients the endpoint and the key of `client`, and no other settings.
/// `$TESTS` is the directory of the scripts.
pub(super) fn environment(client: &DynamoDbClient) -> String {
    format!(
        "unset $(env | grep -o '^AWS_[A-Z0-9_]*'); export TESTS='{}/tests/it/dynamodb' AWS_CONFIG_FILE=/dev/null \
         AWS_REGION=us-east-1 AWS_DEFAULT_REGION=us-east-1 AWS_ACCESS_KEY_ID={} AWS_SECRET_ACCESS_KEY={} \
         AWS_ENDPOINT_URL_DYNAMODB=http://{address} AWS_ENDPOINT_URL_DYNAMODB_STREAMS=http://{address}; ",
        env!("CARGO_MANIFEST_DIR"),
        client.key_id,
        client.secret,
        address = client.http.address,
    )
}

/// Runs a shell command in the cluster's directory, with the [`environment`] of `client`. It must succeed.
pub(super) fn run(cluster: &TestCluster, client: &DynamoDbClient, line: &str) -> CommandOutput {
    shell_with_timeout(&(environment(client) + line), &cluster.path(""), TIMEOUT).expect_code(0)
}

/// Runs a shell command against a new cluster, and prints its output.
pub(super) fn run_in_new_cluster(line: &str) {
    let (cluster, clients) = TestCluster::start_with_dynamodb(ClusterOptions::SMALL);
    eprintln!("{}", run(&cluster, &clients[0], line).text());
}

#[test]
#[ignore = "long"]
fn moto_tests_that_were_verified_at_aws_pass_or_are_refused() {
    run_in_new_cluster("python-moto \"$TESTS/clients/moto_suite.py\"");
}

#[test]
#[ignore = "system"]
fn every_parameter_of_the_model_is_honored_or_refused() {
    run_in_new_cluster("python-aws \"$TESTS/clients/audit.py\"");
}

#[test]
#[ignore = "system"]
fn shell_and_python_examples_of_the_manual_work() {
    run_in_new_cluster("python-aws \"$TESTS/clients/manual.py\" sh python");
}
