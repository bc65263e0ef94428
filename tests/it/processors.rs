//! The binary on other processors than this machine's, which QEMU emulates.

use std::fs;

use crate::release_data::{CURRENT_LEVEL, Dataset, assert_writable};
use crate::support::backup::{Site, assert_same};
use crate::support::cluster::{ClusterOptions, TestCluster, change_mode, path_string};
use crate::support::command::shell;
use crate::support::process::{PROGRAM, tested_program};

#[cfg(all(target_arch = "x86_64", target_feature = "avx2"))]
#[test]
#[ignore = "system"]
fn old_processor_gets_an_error_that_names_the_missing_instructions() {
    let directory = tempfile::tempdir().unwrap();
    let run = |cpu: &str| {
        shell(&format!("qemu-x86_64 -cpu {cpu} '{}' --version", tested_program().display()), directory.path())
    };
    for (cpu, missing) in [("kvm64", "AVX, AVX2"), ("IvyBridge", "AVX2"), ("Haswell,-pclmulqdq", "PCLMULQDQ;")] {
        run(cpu).expect_code(78).expect_stderr(&[&format!("this processor lacks {missing}"), "Haswell"]);
    }
    run("Haswell").expect_code(0);
}

/// The first node serves all APIs, and is the only one on aarch64. Then each node changes its architecture, and opens
/// the directory that the other architecture wrote.
#[test]
#[ignore = "cross"]
fn aarch64_nodes_serve_all_apis_and_share_a_cluster_and_files_with_native_nodes() {
    let program = std::env::var("AARCH64_QUORATE").expect("`make release ARCH=aarch64` sets AARCH64_QUORATE");
    let mut cluster = TestCluster::prepare(ClusterOptions::DURABLE);
    let emulated = cluster.path("emulated");
    fs::write(&emulated, format!("#!/bin/sh\nexec qemu-aarch64 '{program}' \"$@\"\n")).unwrap();
    change_mode(&emulated, 0o755);
    let emulated = path_string(&emulated);

    cluster.enable_dynamodb();
    cluster.nodes[0].set_program(&emulated);
    let mut site = Site::launch(cluster, 2);
    let dataset = Dataset::write(&site);
    dataset.assert_readable(&site, CURRENT_LEVEL);
    let contents = site.contents();

    for (node, program) in [PROGRAM, &emulated, &emulated].into_iter().enumerate() {
        site.cluster.nodes[node].kill();
        site.cluster.nodes[node].set_program(program);
        site.cluster.start_node(node);
        site.cluster.wait_all_ready();
    }
    assert_same(&site.contents(), &contents);
    dataset.assert_readable(&site, CURRENT_LEVEL);
    dataset.assert_original(&site);
    assert_writable(&site, CURRENT_LEVEL);
    // Repair from another replica must not hide an unreadable file.
    for node in &site.cluster.nodes {
        assert_eq!(node.log().lines().find(|line| line.contains("ERROR")), None);
    }
}
