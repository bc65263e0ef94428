//! The HTTP API is as it describes itself: schemathesis reads the description and asks a real node whatever follows
//! from it, sensible or not, and holds every answer against it.

use std::path::Path;
use std::process::Command;

use crate::support::cluster::{Cluster, Shape, TOKEN};

/// Requests that are drawn for each operation, beside those at the edges of every schema.
const EXAMPLES: &str = "8";
/// The same requests in every run.
const SEED: &str = "1";

#[test]
fn tester_that_believes_the_description_finds_nothing() {
    let cluster = Cluster::start(Shape::SMALL);
    let door = format!("http://{}", cluster.door(0).address);
    let beside = |name: &str| Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it").join(name);
    let mut tester = Command::new("schemathesis");
    tester.arg("--no-color").arg("--config-file").arg(beside("openapi.toml"));
    tester.args(["run", &format!("{door}/v1/openapi.json"), "--url", &door]);
    tester.args(["--header", &format!("Authorization: Bearer {TOKEN}")]);
    tester.args(["--phases", "coverage,fuzzing", "--max-examples", EXAMPLES, "--seed", SEED, "--no-shrink"]);
    tester.env("SCHEMATHESIS_HOOKS", beside("openapi.py")).env("PYTHONDONTWRITEBYTECODE", "1");
    tester.current_dir(cluster.path("."));
    let ran = tester.output().unwrap_or_else(|error| panic!("schemathesis: {error}; `.ci/deps test` installs it"));
    let told = String::from_utf8_lossy(&ran.stdout);
    assert!(ran.status.success(), "{told}\n{}", String::from_utf8_lossy(&ran.stderr));
    let asked = told.lines().find_map(|line| line.trim().split_once(" generated, ")?.0.parse::<u32>().ok());
    assert!(asked.is_some_and(|asked| asked > 500), "it hardly asked anything:\n{told}");
}
