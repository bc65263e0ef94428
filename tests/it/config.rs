//! Tests of `quorate config`, environment overrides, man pages and shell completions.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use crate::access_web::tls_address;
use crate::support::{CliCommand, ClusterOptions, PROGRAM, TestCluster, path_string, shell};

#[test]
fn config_reference_matches_the_installed_example() {
    let printed = CliCommand::new().args(["config", "reference"]).run().expect_code(0).text();
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/quorate.toml");
    assert_eq!(printed, fs::read_to_string(example).expect("failed to read deploy/quorate.toml"));
}

#[test]
fn config_check_validates_without_starting_a_node() {
    let cluster = TestCluster::prepare(ClusterOptions::SMALL);
    let file = path_string(&cluster.path("n1.toml"));
    let check = |more: &[&str]| CliCommand::new().args(["config", "check", &file]).args(more).run();
    let report = check(&["--tls", "--show"]).expect_code(0).text();
    for needles in ["n1.toml is valid", "node n1, data in ", "certificate of node ", "storage.read_threads = "] {
        assert!(report.contains(needles), "no {needles:?} in {report}");
    }
    let many_threads = cluster.config(0).replace("[storage]\n", "[storage]\ncompaction_threads = 32\n");
    cluster.write_config(0, many_threads);
    let report = check(&["--show"]).expect_code(0).text();
    assert!(report.contains("storage.compaction_threads = 1\n"), "the disk reserve allows only one: {report}");
    assert!(!cluster.path("n1").exists(), "the check created the data directory");

    cluster.write_config(0, cluster.config(0).replace("durability", "durabilty"));
    let expected = "n1.toml:5: unknown field \"durabilty\"; did you mean \"durability\"?";
    check(&[]).expect_code(1).expect_stderr(&[expected]);
    cluster.write_config(0, cluster.config(0));
    fs::rename(cluster.path("certs/app.crt"), cluster.path("certs/n1.crt")).expect("failed to rename the file");
    fs::rename(cluster.path("certs/app.key"), cluster.path("certs/n1.key")).expect("failed to rename the file");
    check(&[]).expect_code(0);
    check(&["--tls"]).expect_code(1).expect_stderr(&["n1.crt is the certificate of client app, not of a node"]);
}

#[test]
fn environment_variables_override_the_configuration_file() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    cluster.nodes[0].set_env("QUORATE_NAME", "renamed");
    cluster.nodes[0].set_env("QUORATE_SERVICE_HOST", "10.96.0.1");
    cluster.start_node(0);
    let log = cluster.nodes[0].wait_for_log("renamed (");
    assert!(log.contains("environment variables override the configuration") && log.contains("QUORATE_NAME"), "{log}");
    cluster.nodes[0].kill();
    cluster.nodes[0].set_env("QUORATE_SHARD", "3");
    cluster.nodes[0].start();
    assert!(!cluster.nodes[0].wait().success());
    let log = cluster.nodes[0].log();
    assert!(log.contains("environment: unknown variable QUORATE_SHARD; did you mean QUORATE_SHARDS?"), "{log}");
}

/// curl verifies the certificate for the host in the URL, but connects to the node, as through a TCP load balancer.
#[test]
#[ignore = "system"]
fn renewed_node_serves_https_under_the_extra_hosts_of_config_init() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, ..ClusterOptions::SMALL });
    fs::remove_dir_all(cluster.path("certs")).expect("failed to remove the certificates");
    let init = format!(
        "config init n1={} --admin ops --client app --host kv.test --host 127.0.0.9 --s3-domain s3.test",
        cluster.address(0)
    );
    for line in [init.as_str(), "cert renew n1"] {
        cluster.without_profile().args(line.split(' ')).run().expect_code(0);
    }
    let variables = fs::read_to_string(cluster.path("hosts/n1/quorate.env")).expect("failed to read quorate.env");
    for (name, value) in variables.lines().filter_map(|line| line.split_once('=')) {
        cluster.nodes[0].set_env(name, value);
    }
    let s3 = cluster.s3_address(0);
    let https = tls_address(&cluster);
    cluster.nodes[0].set_env("QUORATE_S3_LISTEN", s3.to_string());
    cluster.nodes[0].set_env("QUORATE_HTTP_DATA_LISTEN", https.to_string());
    cluster.launch_with(&[]);

    let curl = |listener: SocketAddr, url: &str| {
        let line = format!("curl -sSi --noproxy '*' --cacert certs/ca.crt --connect-to ::{listener} https://{url}");
        shell(&line, &cluster.path("."))
    };
    for host in ["s3.test", "photos.s3.test", "kv.test", "127.0.0.9"] {
        curl(s3, &format!("{host}/_health")).expect_code(0);
    }
    // The node takes the first label for the bucket, whose name is too short.
    curl(s3, "a.s3.test/photos").expect_stdout(&["InvalidBucketName"]);
    curl(https, "kv.test/readyz").expect_stdout(&[" 200", "ready"]);
    curl(s3, "other.test/_health").expect_code(60);
}

#[test]
fn every_subcommand_has_a_man_page_with_examples() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let man = dir.path().join("man");
    CliCommand::new().args(["man", &path_string(&man)]).run().expect_code(0);
    let mut pages: Vec<_> = fs::read_dir(&man)
        .expect("failed to list the man pages")
        .map(|page| page.expect("failed to read a directory entry").file_name().to_string_lossy().into_owned())
        .collect();
    pages.sort();
    for page in ["quorate.1", "quorate-server.1", "quorate-config-check.1", "quorate-cluster-create.1"] {
        assert!(pages.iter().any(|name| name == page), "no {page} among {pages:?}");
    }
    let server = fs::read_to_string(man.join("quorate-server.1")).expect("failed to read the man page");
    for part in [".TH quorate-server 1", ".SH NAME", ".SH SYNOPSIS", ".SH OPTIONS", "Examples:", "accept"] {
        assert!(server.contains(part), "no {part:?} in {server}");
    }
}

/// Calls the bash completion function the way bash does when the user presses Tab.
#[test]
fn shell_completions_cover_subcommands_and_options() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    for shell_name in ["bash", "zsh", "fish"] {
        let script = CliCommand::new().args(["completions", shell_name]).run().expect_code(0).text();
        assert!(script.contains("accept-loss"), "the {shell_name} script lacks a subcommand's option: {script}");
        fs::write(dir.path().join(shell_name), script).expect("failed to write the script");
    }
    let line = "bash -c 'source ./bash; COMP_WORDS=(quorate config ch); COMP_CWORD=2; _quorate quorate ch config; \
                echo \"${COMPREPLY[@]}\"'";
    assert_eq!(shell(line, dir.path()).expect_code(0).text(), "check\n");
    assert!(Path::new(PROGRAM).exists());
    CliCommand::new().args(["completions", "tcsh"]).run().expect_code(2).expect_stderr(&["possible values: bash"]);
}
