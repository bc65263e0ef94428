//! A node that freezes with the abandoned attempts of the Python client and boto3 in its socket buffers.

use std::thread;
use std::time::{Duration, Instant};

use super::S3Cluster;
use crate::support::{ClusterOptions, Signal, TOKEN};
use crate::wait_for;

/// The duration of the freeze, which outlasts the 12 s idle timeout of the node's connections to its peers.
const FREEZE_DURATION: Duration = Duration::from_secs(14);

fn run_phase(s3: &S3Cluster, phase: &str) {
    let urls: Vec<_> = s3.cluster.http_clients().iter().map(|http| format!("http://{}", http.address)).collect();
    let package = concat!(env!("CARGO_MANIFEST_DIR"), "/src/python");
    let environment = format!("PYTHONDONTWRITEBYTECODE=1 PYTHONPATH='{package}' PHASE={phase} TOKEN={TOKEN}");
    s3.run_script_with(&format!("{environment} URLS='{}'", urls.join(" ")), "frozen_node.py");
}

#[test]
#[ignore = "system"]
fn i3_attempts_in_the_buffers_of_a_frozen_node_undo_no_later_write() {
    let mut s3 = S3Cluster::start(ClusterOptions::SMALL);
    s3.cluster.as_admin("table create latest --conflicts lww").expect_code(0);
    let frozen = s3.client();
    frozen.request("PUT", "/files", None, b"").expect(200);

    s3.cluster.nodes[0].signal(Signal::STOP);
    let started = Instant::now();
    run_phase(&s3, "write");
    thread::sleep(FREEZE_DURATION.saturating_sub(started.elapsed()));
    s3.cluster.nodes[0].signal(Signal::CONT);

    // These requests queue behind the abandoned ones.
    wait_for("the node serves S3 again", || frozen.request("PUT", "/files/probe", None, b"").check_status(200));
    s3.cluster.wait_all_writable();
    run_phase(&s3, "check");
}
