//! Tests of the S3 API with real clients: boto3, the AWS CLI, restic and rclone.

mod bucket_config;
mod default_settings;
mod frozen_node;
mod session_clients;
mod transfers;
mod versions;
mod write_faults;

use std::fs;
use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use quorate_frontend::NodeItemStore;

use crate::support::s3::S3Client;
use crate::support::{
    ClusterOptions, CommandOutput, HttpClient, LinkFault, ProxiedCluster, ProxyPeer, Signal, TestCluster,
    shell_with_timeout,
};
use crate::{poll_slowly, wait_for};

/// The timeout of a shell command, long enough for a backup on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(300);

/// A cluster with S3 listeners on loopback, and an access key for them.
struct S3Cluster {
    cluster: TestCluster,
    id: String,
    secret: String,
}

impl S3Cluster {
    fn start(options: ClusterOptions) -> Self {
        Self::start_with(TestCluster::prepare(options), |_| "tls = \"off\"")
    }

    /// Starts a prepared cluster. `tls` returns the TLS settings of each node's `[s3]` section.
    fn start_with(mut cluster: TestCluster, tls: impl Fn(usize) -> &'static str) -> Self {
        for node in 0..cluster.nodes.len() {
            let section = format!("[s3]\nlisten = \"{}\"\n{}\n", cluster.s3_address(node), tls(node));
            cluster.write_config(node, cluster.config(node) + &section);
        }
        cluster.launch();
        let key = cluster.as_admin("access key add app --json").expect_code(0).json();
        let S3Client { key_id: id, secret, .. } = S3Client::new(cluster.s3_address(0), &key);
        Self { cluster, id, secret }
    }

    /// Returns the URL of a node's S3 listener.
    fn endpoint(&self, node: usize) -> String {
        format!("http://{}", self.cluster.s3_address(node))
    }

    /// Returns the URLs of all S3 listeners, separated by spaces.
    fn endpoints(&self) -> String {
        (0..self.cluster.nodes.len()).map(|node| self.endpoint(node)).collect::<Vec<_>>().join(" ")
    }

    /// Returns a client of the first node.
    fn client(&self) -> S3Client {
        let http = HttpClient::new(self.cluster.s3_address(0));
        S3Client { http, key_id: self.id.clone(), secret: self.secret.clone() }
    }

    /// Runs a shell command with the access key in its environment.
    fn run(&self, line: &str) -> CommandOutput {
        shell_with_timeout(&format!("{}{line}", self.environment()), &self.cluster.path(""), TIMEOUT)
    }

    /// Like [`Self::run`], but in the background.
    fn spawn(&self, line: &str, timeout: Duration) -> JoinHandle<CommandOutput> {
        let line = self.environment() + line;
        let directory = self.cluster.path("");
        std::thread::spawn(move || shell_with_timeout(&line, &directory, timeout))
    }

    /// Returns a shell prefix that exports the access key and defines `aws` as the CLI that `.ci/deps` installs.
    fn environment(&self) -> String {
        format!(
            "unset AWS_CA_BUNDLE AWS_PROFILE AWS_ENDPOINT_URL; aws() {{ python-aws -m awscli \"$@\"; }}; \
             export AWS_ACCESS_KEY_ID={} AWS_SECRET_ACCESS_KEY={} AWS_DEFAULT_REGION=us-east-1 RESTIC_PASSWORD=x \
             RESTIC_CACHE_DIR=cache RCLONE_CONFIG_Q_TYPE=s3 RCLONE_CONFIG_Q_PROVIDER=Other \
             RCLONE_CONFIG_Q_ENV_AUTH=true RCLONE_CONFIG_Q_ENDPOINT={}; ",
            self.id,
            self.secret,
            self.endpoint(0)
        )
    }

    /// Runs a Python script from this directory and asserts that it prints `done`.
    fn run_script(&self, script: &str) {
        self.run_script_with("", script);
    }

    /// Like [`Self::run_script`], with assignments of environment variables.
    fn run_script_with(&self, variables: &str, script: &str) {
        let output = self.spawn_script(variables, script).join().expect("the script's thread panicked");
        assert!(output.stdout == b"done\n" && output.code == Some(0), "{output}\n{}", self.cluster.nodes[0].log());
    }

    /// Starts a Python script from this directory in the background.
    fn spawn_script(&self, variables: &str, script: &str) -> JoinHandle<CommandOutput> {
        let script = format!("{}/tests/it/s3/{script}", env!("CARGO_MANIFEST_DIR"));
        let arguments = format!("{} {} {}", self.endpoints(), self.id, self.secret);
        self.spawn(&format!("{variables} python-aws {script} {arguments}"), TIMEOUT)
    }

    /// Kills and restarts each node in turn. Before and after each kill, `writers` must add `step` lines to the file
    /// `acknowledged`.
    fn crash_each_node(&mut self, writers: JoinHandle<CommandOutput>, step: usize) -> JoinHandle<CommandOutput> {
        let log = self.cluster.path("acknowledged");
        let acknowledged = || fs::read_to_string(&log).unwrap_or_default().lines().count();
        let wait_for_writes = || {
            let goal = acknowledged() + step;
            wait_for("the writers make progress", || match acknowledged() {
                count if count >= goal || writers.is_finished() => Ok(()),
                count => Err(format!("{count} of {goal} writes")),
            });
        };
        for node in 0..self.cluster.nodes.len() {
            wait_for_writes();
            self.cluster.nodes[node].kill();
            assert!(!writers.is_finished(), "{}", writers.join().expect("the writers' thread panicked"));
            wait_for_writes();
            self.cluster.start_node(node);
            self.cluster.wait_all_ready();
        }
        writers
    }
}

/// Needs no third-party client, so it runs in `make test`.
#[test]
fn objects_written_through_one_node_are_read_through_another() {
    let s3 = S3Cluster::start(ClusterOptions::SMALL);
    let writer = s3.client();
    let reader = S3Client { http: HttpClient::new(s3.cluster.s3_address(1)), ..writer.clone() };
    let read = |path: &str| reader.request("GET", path, None, b"");
    // Large enough for several chunks.
    let film: Vec<u8> = (0..=250).cycle().take(3_000_000).collect();

    writer.request("PUT", "/media", None, b"").expect(200);
    writer.request("PUT", "/media/note", None, b"hello").expect(200);
    writer.request("PUT", "/media/film", None, &film).expect(200);
    writer.request("PUT", "/media/copy", Some("/media/film"), b"").expect(200);
    assert_eq!(read("/media/note").expect(200).body, b"hello");
    assert!(read("/media/copy").expect(200).body == film, "the copy differs from the upload");

    writer.request("DELETE", "/media/film", None, b"").expect(204);
    read("/media/film").expect(404);
    let listing = read("/media?list-type=2").expect(200).text();
    let keys: Vec<_> = listing.split("<Key>").skip(1).filter_map(|rest| rest.split('<').next()).collect();
    assert_eq!(keys, ["copy", "note"]);

    let wrong_secret = S3Client { secret: "wrong".to_owned(), ..writer };
    wrong_secret.request("GET", "/media/note", None, b"").expect(403);
}

#[test]
#[ignore = "system"]
fn boto3_supported_operations_succeed_and_unsupported_ones_fail() {
    let s3 = S3Cluster::start(ClusterOptions::SMALL);
    s3.run_script("operations.py");
    s3.run_script("tags_and_checksums.py");
    s3.run_script("response_fields.py");
}

#[test]
#[ignore = "system"]
fn requests_mean_what_they_mean_at_aws_or_are_refused() {
    let cluster = TestCluster::prepare(ClusterOptions::SMALL);
    let s3 = S3Cluster::start_with(cluster, |node| match node {
        0 => "tls = \"off\"\ndomain = \"s3.example.test\"",
        _ => "tls = \"off\"",
    });
    s3.run_script("protocol.py");
    s3.run_script("form_uploads.py");
    s3.run_script("audit.py");
}

#[test]
#[ignore = "system"]
fn encryption_follows_the_setting_and_status_names_the_node_that_differs() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    for node in &mut cluster.nodes[..2] {
        node.set_env("QUORATE_STORAGE_ENCRYPTED", "true");
    }
    let s3 = S3Cluster::start_with(cluster, |_| "tls = \"off\"");
    s3.run_script("encryption.py");
    let status = s3.cluster.as_admin("status");
    assert!(status.text().contains("storage.encrypted is false on n3; true on n1, n2"), "{status}");
}

#[test]
#[ignore = "system"]
fn one_of_several_racing_conditional_writes_wins() {
    S3Cluster::start(ClusterOptions::SMALL).run_script("conditions.py");
}

#[test]
#[ignore = "soak"]
fn slow_copies_outlast_the_read_timeout_and_report_their_result() {
    let (cluster, proxy) = ProxiedCluster::prepare().into_parts();
    let s3 = S3Cluster::start_with(cluster, |_| "tls = \"off\"");
    let distant = LinkFault { delay: Duration::from_millis(500), ..LinkFault::default() };
    for peer in ProxiedCluster::peers(&[1, 2, 3, 4]) {
        proxy.set_fault(ProxyPeer::Node(0), peer, distant);
    }
    s3.run_script("slow_copy.py");
}

#[test]
#[ignore = "system"]
fn requests_survive_restarts_and_a_dead_node_but_fail_fast_without_a_majority() {
    let mut s3 = S3Cluster::start(ClusterOptions::SMALL);
    let client = s3.client();
    let content = vec![7; 100_000];
    let write_and_read = || {
        client.request("PUT", "/media/film", None, &content).expect(200);
        client.request("GET", "/media/film", None, b"").expect(200);
    };
    client.request("PUT", "/media", None, b"").expect(200);
    for node in [1, 2] {
        s3.cluster.nodes[node].signal(Signal::TERM);
        write_and_read();
        s3.cluster.nodes[node].wait();
        s3.cluster.start_node(node);
        s3.cluster.wait_ready(&[node]);
    }
    s3.cluster.nodes[1].kill();
    write_and_read();

    // A node that is frozen still has its connections, as does one that is unverified.
    s3.cluster.nodes[2].signal(Signal::STOP);
    let started = Instant::now();
    for (method, path) in [("GET", "/"), ("GET", "/media/film"), ("PUT", "/media/film"), ("DELETE", "/media/film")] {
        client.request(method, path, None, b"").expect(503);
    }
    assert!(started.elapsed() < NodeItemStore::DEFAULT_TIMEOUT, "four requests took {:?}", started.elapsed());
}

#[test]
#[ignore = "system"]
fn bad_requests_are_rejected_without_changing_data_or_leaking_secrets() {
    let mut s3 = S3Cluster::start(ClusterOptions::SMALL);
    s3.run_script("bad_requests.py");
    for node in 0..s3.cluster.nodes.len() {
        assert!(s3.cluster.nodes[node].is_running());
        let (log, metrics) = (s3.cluster.nodes[node].log(), s3.cluster.http(node).get("/metrics").to_string());
        assert!(
            !log.contains(&s3.secret) && !metrics.contains(&s3.secret),
            "the secret key appears in the log or the metrics"
        );
        assert!(!log.contains("ERROR"), "{log}");
    }
}

#[test]
#[ignore = "system"]
fn access_keys_grant_their_scope_on_every_node_until_revoked() {
    let s3 = S3Cluster::start(ClusterOptions::SMALL);
    let key = s3.cluster.access("key add reader --json").expect_code(0).json();
    s3.cluster.access("grant reader read bucket:photos").expect_code(0);

    let aws = |node: usize, what: &str| format!("aws --endpoint-url {} s3api {what}", s3.endpoint(node));
    let reader = S3Client::new(s3.cluster.s3_address(0), &key);
    let read_only_env = format!("export AWS_ACCESS_KEY_ID={} AWS_SECRET_ACCESS_KEY={}; ", reader.key_id, reader.secret);
    for bucket in ["photos", "letters"] {
        s3.run(&aws(0, &format!("create-bucket --bucket {bucket}"))).expect_code(0);
    }
    s3.run(&aws(1, "put-object --bucket photos --key a --body client.toml")).expect_code(0);
    s3.run(&format!("{read_only_env}{}", aws(2, "get-object --bucket photos --key a copy"))).expect_code(0);
    let (copy, original) = (fs::read(s3.cluster.path("copy")), fs::read(s3.cluster.path("client.toml")));
    assert_eq!(copy.expect("the object was downloaded"), original.expect("the profile exists"));
    let denied = |what: &str| s3.run(&format!("{read_only_env}{}", aws(0, what))).expect_stderr(&["AccessDenied"]);
    denied("put-object --bucket photos --key b --body client.toml");
    denied("list-objects-v2 --bucket letters");
    let revoke = format!("key revoke {}", reader.key_id);
    s3.cluster.access(&revoke).expect_code(0);
    let revoked = s3.run(&format!("{read_only_env}{}", aws(2, "head-bucket --bucket photos")));
    assert_ne!(revoked.code, Some(0), "{revoked}");
    s3.cluster.access(&revoke).expect_code(4);
}

/// SDKs send the checksum in a trailer only over TLS. One listener presents its node certificate, and the others a
/// certificate from an unrelated CA.
#[test]
#[ignore = "system"]
fn checksum_trailer_works_over_tls_and_plain_http_is_rejected() {
    let cluster = TestCluster::prepare(ClusterOptions::SMALL);
    let cert = |line: &str| cluster.without_profile().arg("cert").args(line.split(' ')).run();
    cert("--dir certs node n1 --host 127.0.0.1 --force").expect_code(0);
    cert("--dir public ca").expect_code(0);
    cert("--dir public node web --host 127.0.0.1").expect_code(0);
    let s3 = S3Cluster::start_with(cluster, |node| match node {
        0 => "tls = \"node\"",
        _ => "tls = \"files\"\ncertificate = \"public/web.crt\"\nkey = \"public/web.key\"",
    });
    let aws = |ca_dir: &str, node: usize, what: &str| {
        format!("aws --ca-bundle {ca_dir}/ca.crt --endpoint-url https://{} {what}", s3.cluster.s3_address(node))
    };
    s3.run(&aws("certs", 0, "s3 mb s3://vault")).expect_code(0);
    s3.run("head -c 60000000 /dev/urandom > large").expect_code(0);
    let copied = s3.run(&aws("certs", 0, "--debug s3 cp large s3://vault/large")).expect_code(0);
    for needle in ["STREAMING-UNSIGNED-PAYLOAD-TRAILER", "x-amz-trailer"] {
        assert!(copied.stderr.contains(needle), "the client did not send {needle}, so the test is vacuous");
    }
    assert!(!copied.stderr.contains("'Connection': 'close'"), "a successful upload closed its connection");
    s3.run(&format!("{} && cmp large back", aws("public", 1, "s3 cp s3://vault/large back"))).expect_code(0);

    let untrusted = s3.run(&aws("public", 0, "s3 ls"));
    assert_ne!(untrusted.code, Some(0), "{untrusted}");
    untrusted.expect_stderr(&["certificate verify failed"]);
    let plain = format!("aws --endpoint-url http://{} s3 ls", s3.cluster.s3_address(0));
    s3.run(&plain).expect_stderr(&["InvalidRequest", "use https:// instead of http://"]);
}

/// The number of idle connections to open, which exceeds `CONNECTION_LIMIT`.
const IDLE_CONNECTIONS: usize = 1_200;
/// The setting `http.connections_max`, which the listeners of a node share.
const CONNECTION_LIMIT: usize = 1_024;

#[test]
#[ignore = "system"]
fn idle_connections_are_bounded_and_do_not_block_new_clients() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    cluster.nodes[0].set_env("QUORATE_HTTP_CONNECTIONS_MAX", CONNECTION_LIMIT.to_string());
    let s3 = S3Cluster::start_with(cluster, |_| "tls = \"off\"");
    let connections: Vec<TcpStream> = (0..IDLE_CONNECTIONS)
        .map(|number| {
            let stream =
                TcpStream::connect(s3.cluster.s3_address(0)).unwrap_or_else(|error| panic!("{number}: {error}"));
            stream.set_nonblocking(true).expect("failed to make the socket nonblocking");
            stream
        })
        .collect();
    let count = || {
        let is_open = |mut stream: &TcpStream| stream.read(&mut [0]).is_err_and(|e| e.kind() == ErrorKind::WouldBlock);
        connections.iter().filter(|stream| is_open(stream)).count()
    };
    wait_for("the longest idle connections are closed", || match count() {
        still_open @ 1..=CONNECTION_LIMIT => Ok(still_open),
        still_open => Err(format!("{still_open} of {IDLE_CONNECTIONS} are open")),
    });
    s3.run(&format!("aws --endpoint-url {} s3 mb s3://vault", s3.endpoint(0))).expect_code(0);
}

/// Riak CS stored the parts in the manifest, so concurrent part uploads created a thousand siblings of it.
#[test]
#[ignore = "system"]
fn concurrent_part_uploads_leave_one_manifest_version() {
    let s3 = S3Cluster::start(ClusterOptions::SMALL);
    s3.run_script("parts.py");
    let listed = s3.cluster.as_app("range vault --table quorate.objects.cas --json");
    let items = listed.expect_code(0).text().lines().count();
    assert_eq!(items, 1, "only the manifest should remain after the upload");
}

/// Backs up a directory twice with restic at `speed` KiB/s, then restores and compares it.
///
/// The shell command `fill` creates the initial contents, and a large file is added before each backup. During the
/// first backup, a node that restic is not connected to is killed and restarted. During the second, restic's own
/// endpoint is.
fn back_up(fill: &str, speed: u32) {
    let mut s3 = S3Cluster::start(ClusterOptions::DURABLE);
    s3.run(&format!("mkdir tree && {fill}")).expect_code(0);
    let restic = format!("restic --quiet -r s3:{}/backup", s3.endpoint(0));
    s3.run(&format!("{restic} init")).expect_code(0);
    for node in [2, 0] {
        s3.run(&format!("head -c 60000000 /dev/urandom > tree/large{node}")).expect_code(0);
        let stored = |s3: &S3Cluster| {
            let listing = s3.client().request("GET", "/backup?prefix=data/", None, &[]).expect(200).body;
            String::from_utf8_lossy(&listing).matches("<Key>").count()
        };
        let before = stored(&s3);
        let backup = s3.spawn(&format!("{restic} --limit-upload {speed} backup tree"), TIMEOUT * 4);
        poll_slowly("the backup has started", || stored(&s3)).until(|now| *now > before);
        s3.cluster.nodes[node].kill();
        assert!(!backup.is_finished(), "the backup finished before n{} was killed", node + 1);
        s3.cluster.start_node(node);
        s3.cluster.wait_all_ready();
        backup.join().expect("the backup thread panicked").expect_code(0);
    }
    s3.run(&format!("{restic} check --read-data")).expect_code(0);
    s3.run(&format!("{restic} restore latest --target restored")).expect_code(0);
    s3.run("diff -r --no-dereference tree restored/tree").expect_code(0);
}

#[test]
#[ignore = "soak"]
fn restic_backup_survives_node_crashes_and_restores_exactly() {
    back_up("cp -r /usr/include/linux tree/", 5_000);
}

#[test]
#[ignore = "soak-s3"]
fn restic_backup_of_a_large_tree_restores_exactly() {
    // Copy only about 500 MiB of system files. Some machines have ten times as much and no disk space for a copy.
    let copy_files = "find /usr/share /usr/lib -xdev -type f -printf '%s %p\\n' | \
                awk '(sum += $1) < 560000000 { sub(/^[0-9]+ /, \"\"); print }' | tar -cf - -T - | tar -xf - -C tree";
    back_up(&format!("{copy_files} && test $(du -sm --apparent-size tree | cut -f1) -ge 500"), 10_000);
}

/// Kills each node in turn, so that one of the kills hits the coordinator of the table's log.
#[test]
#[ignore = "soak-s3"]
fn concurrent_delta_lake_appends_survive_node_crashes() {
    /// The number of commits before and after each kill.
    const COMMITS: usize = 12;

    let mut s3 = S3Cluster::start(ClusterOptions::DURABLE);
    s3.run(&format!("aws --endpoint-url {} s3 mb s3://lake", s3.endpoint(0))).expect_code(0);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/s3/delta_lake.py");
    let writers = s3.spawn(&format!("python-data {script} {}", s3.endpoints()), TIMEOUT);
    let writers = s3.crash_each_node(writers, COMMITS);
    s3.cluster.write("stop", "");
    println!("{}", writers.join().expect("the writers' thread panicked").expect_code(0).text());
}

/// Runs the s3s end-to-end suites, except the one for STS.
#[test]
#[ignore = "soak-s3"]
fn s3s_conformance_suites_pass() {
    let s3 = S3Cluster::start(ClusterOptions::SMALL);
    let suites = [
        ("Basic", 12),
        ("Advanced/Multipart", 1),
        ("Advanced/Tagging", 1),
        ("Advanced/ListPagination", 1),
        ("Advanced/PresignedUrl", 2),
    ];
    for (suite, cases) in suites {
        let line = format!("AWS_REGION=us-east-1 AWS_ENDPOINT_URL={} s3s-e2e --filter {suite}/", s3.endpoint(0));
        let stdout = s3.run(&line).expect_code(0).text();
        println!("{stdout}");
        // Count the passed cases, because s3s-e2e also exits with 0 if a suite's setup fails and nothing runs.
        assert_eq!(stdout.lines().filter(|line| line.contains("PASSED") && line.contains("/test_")).count(), cases);
    }
}

/// Prints each skipped test with the reason. `moto_suite.py` lists the tests that are expected to fail.
#[test]
#[ignore = "soak-s3"]
fn moto_conformance_tests_pass() {
    let s3 = S3Cluster::start(ClusterOptions::SMALL);
    let script = format!("{}/tests/it/s3/moto_suite.py", env!("CARGO_MANIFEST_DIR"));
    let output = s3.run(&format!("python-aws {script} {} {} {}", s3.endpoint(0), s3.id, s3.secret));
    println!("{}", output.stderr);
    assert!(output.stdout == b"done\n" && output.code == Some(0), "{output}");
}

#[test]
#[ignore = "system"]
fn rclone_sync_round_trips_a_directory_tree() {
    let s3 = S3Cluster::start(ClusterOptions::SMALL);
    s3.run("mkdir tree && cp -rL /etc/ssl tree/ && head -c 9000000 /dev/urandom > tree/large").expect_code(0);
    s3.run("rclone mkdir q:mirror && rclone sync tree q:mirror && rclone check tree q:mirror").expect_code(0);
    s3.run("rm -r tree/ssl/certs && rclone sync tree q:mirror && rclone check tree q:mirror").expect_code(0);
    s3.run("rclone copy q:mirror back && diff -r tree back").expect_code(0);
}
