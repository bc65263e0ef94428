//! The checks that precede a build, and the refusal to ship a build for development.

use std::net::{TcpListener, UdpSocket};
use std::path::Path;

use quorate_bench::cluster::PortBlock;

use crate::support::{PROGRAM, shell};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Asserts that a command fails with a single line that contains all of `needles`.
fn assert_refused(command: &str, needles: &[&str]) {
    let output = shell(&format!("{command} 2>&1"), Path::new(ROOT)).expect_code(1).text();
    assert!(output.lines().count() == 1 && needles.iter().all(|needle| output.contains(needle)), "{output}");
}

#[test]
fn missing_or_old_compiler_gets_one_line_with_the_remedy() {
    let bin = tempfile::tempdir().unwrap();
    shell("for tool in bash cut dirname sed sha256sum sort; do ln -s $(command -v $tool); done", bin.path())
        .expect_code(0);
    let install_rust = |version: &str| {
        shell(&format!("echo echo rust {version} | tee cargo rustc && chmod +x cargo rustc"), bin.path())
            .expect_code(0);
    };
    let command = format!("PATH='{}' .ci/deps compilers", bin.path().display());
    assert_refused(&command, &["cannot run cargo", "rustup.rs"]);
    install_rust("1.9.0");
    assert_refused(&command, &["1.9.0 is older than", "rustup update"]);
    install_rust("1.200.0");
    assert_refused(&command, &["cannot run cc", "version 16 or later"]);
    shell("echo echo gcc 9.5.0 > cc && chmod +x cc", bin.path()).expect_code(0);
    assert_refused(&command, &["cc 9.5.0 is too old", "version 16 or later"]);
}

#[test]
fn too_little_disk_space_gets_one_line_with_the_remedy() {
    let target = tempfile::tempdir().unwrap();
    let command = format!("CARGO_TARGET_DIR='{}' .ci/preflight disk", target.path().display());
    shell(&format!("{command} 0"), Path::new(ROOT)).expect_code(0);
    assert_refused(&format!("{command} 1000000000"), &["MiB", "QUORATE_CACHE"]);
}

#[test]
fn port_in_use_gets_one_line_with_the_remedy() {
    let ports = PortBlock::reserve().unwrap();
    let command = format!(".ci/preflight ports --ephemeral --base-port {}", ports.first());
    let _udp = UdpSocket::bind(ports.control(2)).unwrap();
    assert_refused(&command, &[&format!("UDP port {} is in use", ports.control(2).port()), "--base-port"]);
    let _tcp = TcpListener::bind(ports.http(1)).unwrap();
    assert_refused(&command, &[&format!("TCP port {} is in use", ports.http(1).port())]);
    shell(&format!("{command} --nodes 1"), Path::new(ROOT)).expect_code(0);
}

#[test]
fn only_a_build_for_production_is_shipped() {
    if !cfg!(debug_assertions) && option_env!("ROCKSDB_KIND").is_none_or(|kind| kind == "vendored") {
        shell(&format!("deploy/check-binary '{PROGRAM}'"), Path::new(ROOT)).expect_code(0);
        return;
    }
    let output = tempfile::tempdir().unwrap();
    for script in ["package", "image", "release"] {
        let command = format!("deploy/{script} '{PROGRAM}' '{}/dist'", output.path().display());
        assert_refused(&command, &["for development only", "make build"]);
    }
}
