//! Conformance of the HTTP API to its `OpenAPI` description. Schemathesis generates valid and invalid requests from the
//! description, sends them to a real node and validates every response.

use std::path::Path;
use std::process::Command;

use crate::support::{ClusterOptions, TOKEN, TestCluster, shell};

/// Number of random requests per operation, in addition to the boundary cases of each schema.
const EXAMPLES: &str = "8";
/// A fixed seed, so that every run sends the same requests.
const SEED: &str = "1";

#[test]
#[ignore = "long"]
fn http_api_conforms_to_its_openapi_description() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let url = format!("http://{}", cluster.http(0).address);
    let test_file = |name: &str| Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it").join(name);
    let mut tester = Command::new("schemathesis");
    tester.arg("--no-color").arg("--config-file").arg(test_file("openapi.toml"));
    tester.args(["run", &format!("{url}/v1/openapi.json"), "--url", &url]);
    tester.args(["--header", &format!("Authorization: Bearer {TOKEN}")]);
    tester.args(["--phases", "coverage,fuzzing", "--max-examples", EXAMPLES, "--seed", SEED, "--no-shrink"]);
    tester.env("SCHEMATHESIS_HOOKS", test_file("openapi.py")).env("PYTHONDONTWRITEBYTECODE", "1");
    tester.current_dir(cluster.path("."));
    let output =
        tester.output().unwrap_or_else(|error| panic!("schemathesis: {error}; `make deps-system` installs it"));
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}\n{}", String::from_utf8_lossy(&output.stderr));
    let request_count = stdout.lines().find_map(|line| line.trim().split_once(" generated, ")?.0.parse::<u32>().ok());
    assert!(request_count.is_some_and(|request_count| request_count > 500), "too few requests were sent:\n{stdout}");
}

#[test]
#[ignore = "system"]
fn openapi_generates_a_python_client() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/openapi_client.py");
    shell(&format!("python-client '{script}' http://{} {TOKEN}", cluster.http(0).address), &cluster.path("."))
        .expect_code(0);
}
