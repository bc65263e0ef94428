//! Tests of `quorate dev` from a new user's point of view: it starts, suggests commands that work, and stops on Ctrl-C.

use std::ffi::OsStr;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_bench::cluster::PortBlock;
use serde_json::json;
use tempfile::TempDir;

use crate::support::backup::{Repository, Site};
use crate::support::dynamodb::DynamoDbClient;
use crate::support::s3::S3Client;
use crate::support::{
    CliCommand, CommandOutput, HttpClient, PROGRAM, Process, Signal, item_path, shell, shell_with_timeout,
};
use crate::{assert_contains, poll, wait_for};

#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[path = "../../src/client/examples/shopping_cart.rs"]
mod shopping_cart;

/// A `quorate dev` process with its working directory and ports.
pub(crate) struct DevProcess {
    pub(crate) process: Process,
    pub(crate) dir: TempDir,
    pub(crate) ports: PortBlock,
}

impl DevProcess {
    pub(crate) fn new(arguments: &[&str]) -> Self {
        let dir = tempfile::Builder::new()
            .prefix("quorate-it-dev-")
            .tempdir()
            .expect("failed to create a temporary directory");
        let ports = PortBlock::reserve().expect("failed to reserve ports");
        let base = ports.first().to_string();
        let arguments = [&["dev", "--base-port", &base], arguments].concat();
        let process = Process::new(arguments, dir.path(), &dir.path().join("dev.log"));
        Self { process, dir, ports }
    }

    /// Starts the process and returns its startup banner.
    pub(crate) fn start(&mut self) -> String {
        self.process.start();
        self.process.wait_for_log("press Ctrl-C to stop")
    }

    /// Sends SIGINT, as Ctrl-C does, and asserts that the process exits cleanly.
    fn stop(&mut self) {
        self.process.signal(Signal::INT);
        let status = self.process.wait();
        let log = self.process.log();
        assert_eq!(status.code(), Some(0), "{log}");
        assert!(log.contains("stopped; all acknowledged writes are on disk"), "{log}");
    }

    fn run(&self, line: &str) -> CommandOutput {
        shell(line, self.dir.path())
    }

    /// Returns the address whose port is `offset` above the base port.
    pub(crate) fn address(&self, offset: u16) -> SocketAddr {
        SocketAddr::new(self.ports.control(0).ip(), self.ports.first() + offset)
    }
}

/// Runs a shell command against a new cluster, with its `aws.env` and an empty home directory. It must succeed.
pub(crate) fn run_in_dev_cluster(arguments: &[&str], line: &str) {
    let mut dev = DevProcess::new(arguments);
    dev.start();
    let line = format!("unset $(env | grep -o '^AWS_[A-Z0-9_]*'); export HOME=$PWD; . .quorate/aws.env && {line}");
    shell_with_timeout(&line, dev.dir.path(), Duration::from_secs(300)).expect_code(0);
}

/// Returns the commands that the startup banner suggests.
fn suggested_commands(banner: &str) -> Vec<String> {
    let after = banner.split("try these in another terminal:").nth(1).unwrap_or_else(|| panic!("{banner}"));
    after.lines().filter_map(|line| line.strip_prefix("  ")).map(str::to_owned).collect()
}

/// Adds and removes a fourth node, and checks that the next added node does not reuse its name.
fn check_add_and_remove(dev: &DevProcess, add: &str, directory: &Path) {
    dev.run(add).expect_code(0).expect_stdout(&["replicas to move: 48 of 192", "n4 joined the cluster"]);
    let admin = format!("{PROGRAM} --profile {}/admin.toml", directory.display());
    let watch = format!("{admin} cluster progress --watch");
    dev.run(&watch).expect_code(0);
    let remove = add.split(" #").next().unwrap_or_default().replace("dev add", "dev remove n4");
    dev.run(&remove).expect_code(0);
    dev.run(&watch).expect_code(0);
    wait_for("the data and certificate of n4 are removed", || {
        let left = [directory.join("n4"), directory.join("certs/n4.crt")].into_iter().find(|path| path.exists());
        left.map_or(Ok(()), |path| Err(path.display().to_string()))
    });
    dev.run(add).expect_code(0).expect_stdout(&["n5 joined the cluster"]);
    dev.run(&watch).expect_code(0);
    dev.run(&remove).expect_code(0);
    let unknown = dev.run(&remove.replace("n4", "n9"));
    unknown.expect_stderr(&["unknown member n9; the members are n1, n2, n3, n5"]);
}

/// Returns the cluster directory named in the startup banner.
fn data_directory(banner: &str) -> PathBuf {
    let named = banner.lines().find_map(|line| line.strip_prefix("starting a cluster in "));
    Path::new(named.unwrap_or_else(|| panic!("{banner}")).trim_end_matches(" ...")).to_owned()
}

#[test]
#[ignore = "system"]
fn ephemeral_cluster_runs_its_suggested_commands_and_leaves_no_files() {
    let mut dev = DevProcess::new(&["--ephemeral", "--bucket", "photos"]);
    let banner = dev.start();
    let value = |name: &str| banner.lines().find_map(|line| line.trim().strip_prefix(name)).unwrap().trim();
    let key = json!({ "access_key": value("access key"), "secret_key": value("secret key") });
    assert_eq!([value("s3"), value("dynamodb")], [90, 91].map(|offset| format!("http://{}", dev.address(offset))));
    DynamoDbClient::new(dev.address(91), &key).create_table("things");
    for node_port in [1, 21] {
        let tables = DynamoDbClient::new(dev.address(node_port), &key).call("ListTables", json!({}));
        assert_eq!(tables, Ok(json!({ "TableNames": ["things"] })));
    }
    let commands = suggested_commands(&banner);
    let [list, put, get, add] = commands.as_slice() else { panic!("expected four commands: {commands:?}") };
    let buckets = dev.run(&format!("aws() {{ python-aws -m awscli \"$@\"; }}; {list}")).expect_code(0).text();
    assert!(buckets.ends_with(" photos\n"), "{buckets}");
    let response = dev.run(put).expect_code(0).json();
    assert_eq!(response["stored"]["fallbacks"], 0, "{response}");
    assert_eq!(dev.run(get).expect_code(0).text(), "hello");
    // Creating the table was audited, but nothing was printed.
    assert_eq!(dev.process.log(), banner);

    let directory = data_directory(&banner);
    check_add_and_remove(&dev, add, &directory);
    assert_eq!(dev.run(get).expect_code(0).text(), "hello");
    assert!(directory.join("client.toml").exists(), "{}", directory.display());
    dev.stop();
    assert!(!directory.exists(), "{} is left behind", directory.display());
}

#[test]
#[ignore = "system"]
fn cluster_in_a_directory_keeps_its_data_between_runs() {
    let mut dev = DevProcess::new(&["--dir", "kept", "--shards", "2"]);
    let banner = dev.start();
    assert!(banner.contains("(new)"), "{banner}");
    let get = suggested_commands(&banner).get(2).cloned().unwrap_or_else(|| panic!("{banner}"));
    let target = item_path("default", "greeting");
    for node in 0..20 {
        let http = HttpClient::new(dev.ports.http(node % 3));
        http.put(&item_path("default", &format!("key {node}")), None, format!("value {node}").as_bytes()).expect(200);
    }
    let first = HttpClient::new(dev.ports.http(0));
    first.put(&target, None, b"kept").expect(200);
    dev.stop();

    let banner = dev.start();
    assert!(banner.contains("(reused from an earlier run)"), "{banner}");
    assert_eq!(dev.run(&get).expect_code(0).text(), "kept");
    for node in 0..20 {
        let http = HttpClient::new(dev.ports.http((node + 1) % 3));
        let response = http.get(&item_path("default", &format!("key {node}"))).expect(200);
        assert_eq!(response.text(), format!("value {node}"));
    }
    // A second process on the same directory and ports fails with an error, and the first keeps running.
    let port = dev.ports.first();
    let line = format!("{PROGRAM} dev --dir kept --base-port {port}");
    let second = dev.run(&line);
    assert_ne!(second.code, Some(0), "{second}");
    second.expect_stderr(&["in use"]);
    assert_eq!(dev.run(&get).expect_code(0).text(), "kept");
    dev.stop();
}

#[test]
fn client_example_merges_siblings_on_a_dev_cluster() {
    let mut dev = DevProcess::new(&[]);
    dev.start();
    let certs = dev.dir.path().join(".quorate/certs");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(shopping_cart::run(dev.ports.control(0), &certs)).unwrap();
    let cart = HttpClient::new(dev.ports.http(0)).get(&item_path("carts", "alice")).expect(200);
    assert_eq!(cart.text(), "bread,eggs,milk");
    dev.stop();
}

#[test]
fn banner_and_benchmark_warn_exactly_if_the_build_is_not_optimized() {
    let mut dev = DevProcess::new(&["--nodes", "1", "--durability", "os"]);
    let banner = dev.start();
    let warning = "not the optimized build; for load tests, run `make build`";
    assert_eq!(banner.contains(warning), cfg!(debug_assertions), "{banner}");

    let output = dev.run(&format!("{PROGRAM} bench run --keys 10 --rate 10 --warmup 0s --duration 1s 2>&1")).text();
    let warning = format!("this command and the cluster are {warning}");
    assert_eq!(output.contains(&warning), cfg!(debug_assertions), "{output}");
    dev.stop();
}

#[test]
#[ignore = "system"]
fn start_cleans_up_a_node_that_left_just_before_the_process_was_killed() {
    let mut dev = DevProcess::new(&["--nodes", "2", "--durability", "os"]);
    dev.start();
    let dir = dev.dir.path().join(".quorate");
    dev.run(&format!("{PROGRAM} dev remove n2")).expect_code(0);
    // A node keeps running for at least a second after it has recorded its own removal.
    poll("n2 has recorded its removal", || HttpClient::new(dev.ports.http(0)).get("/v1/cluster/status").json())
        .until(|status| status["nodes"].as_array().is_some_and(|nodes| nodes.len() == 1));
    dev.process.kill();
    let banner = dev.start();
    assert!(banner.contains("a cluster of one node"), "{banner}");
    assert!(["n2", "certs/n2.crt", "certs/n2.key"].iter().all(|file| !dir.join(file).exists()));
    dev.stop();
}

#[test]
#[ignore = "system"]
fn start_finishes_an_interrupted_setup_and_an_interrupted_clean_up() {
    let mut dev = DevProcess::new(&["--nodes", "1"]);
    let dir = dev.dir.path().join(".quorate");
    for file in
        ["certs/ca.key", "certs/client.key", "certs/n1.key", "certs/n4.removed", "n4/lock"].map(|file| dir.join(file))
    {
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, "").unwrap();
    }
    dev.start();
    assert!(!dir.join("n4").exists() && !dir.join("certs/n4.removed").exists());
    dev.stop();
}

#[test]
#[ignore = "system"]
fn cluster_restarts_with_another_listen_address() {
    let mut dev = DevProcess::new(&[]);
    dev.start();
    dev.run(&format!("{PROGRAM} put greeting hello")).expect_code(0);
    dev.stop();
    dev.process.add_argument("--listen=127.0.0.2");
    assert!(dev.start().contains("http://127.0.0.2:"));
    assert_eq!(dev.run(&format!("{PROGRAM} get greeting")).expect_code(0).text(), "hello");
}

#[test]
fn administrative_commands_need_no_flags_on_a_dev_cluster() {
    let mut dev = DevProcess::new(&[]);
    dev.start();
    let run = |arguments: &str| dev.run(&format!("{PROGRAM} {arguments}"));
    run("access revoke '*' 'table:*'").expect_code(0);
    // Data commands still use the client's certificate.
    run("put greeting hello").expect_code(8);
    run("access grant dev write table:default").expect_code(0);
    run("put greeting hello").expect_code(0);
    // A profile that the user chose is never replaced.
    run("access list --profile .quorate/client.toml").expect_code(1);
    dev.stop();
}

#[test]
#[ignore = "system"]
fn chosen_access_keys_are_added_once_and_never_replaced() {
    let mut dev = DevProcess::new(&["--nodes", "1", "--access-key", "first", "--secret-file", "secret"]);
    dev.run("echo 'one/two+3' > secret").expect_code(0);
    assert!(!dev.start().contains("one/two+3"));
    let key = format!("{PROGRAM} access key");
    let add = |principal, id, secret| {
        dev.run(&format!("echo '{secret}' | {key} add {principal} --access-key {id} --secret-file - --json"))
    };
    for created in [true, false] {
        assert_eq!(add("web", "Test-1", "one/two+3").expect_code(0).json()["created"], created);
    }
    for (principal, id, secret, error) in [
        ("app", "Test-1", "one/two+3", "belongs to web"),
        ("web", "Test-1", "different", "another secret"),
        ("web", "a/b", "one/two+3", "invalid access key ID"),
        ("web", "T0123456789ABCDEF", "one/two+3", "invalid access key ID"),
        ("web", "ab", "one/two+3", "invalid access key ID"),
        ("web", "new", "short", "invalid secret"),
        ("web", "minioadmin", "minioadmin", "invalid secret"),
        ("web", "new", "two\nlong-lines", "invalid secret"),
    ] {
        add(principal, id, secret).expect_code(1).expect_stderr(&[error]);
    }
    for id in ["first", "Test-1"] {
        let credentials = serde_json::json!({ "access_key": id, "secret_key": "one/two+3" });
        S3Client::new(dev.ports.control(0), &credentials).request("GET", "/", None, b"").expect(200);
        dev.run(&format!("{key} revoke {id}")).expect_code(0);
    }
    add("web", "Test-1", "one/two+3").expect_code(1).expect_stderr(&["was revoked"]);
    dev.stop();
    dev.process.start();
    assert_eq!(dev.process.wait().code(), Some(1));
    assert!(dev.process.log().contains("was revoked"));
}

#[test]
#[ignore = "system"]
fn suite_with_fixed_keys_and_buckets_works_before_and_after_a_crash() {
    let keys = ["--access-key=a:b", "--access-key=minioadmin:minioadmin", "--access-key=local:not: needed"];
    let others = ["--bucket=private", "--bucket=minio:public", "--accept-aes256", "--listen=0.0.0.0"];
    let mut dev = DevProcess::new(&[keys.as_slice(), &others].concat());
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/dev_command.py");
    for next_run in ["--bucket=added:public", "--access-key=a:other"] {
        let banner = dev.start();
        assert_contains(&banner, &["warning: listening on 0.0.0.0", "nothing is encrypted"]);
        assert!(banner.lines().map(|line| line.len().div_ceil(80).max(1)).sum::<usize>() < 24, "{banner}");
        poll("the cluster is ready", || HttpClient::new(dev.address(90)).get("/_health").status)
            .until(|status| *status == 200);
        dev.run(&format!(". .quorate/aws.env && python-aws -B '{script}'")).expect_code(0);
        dev.process.kill();
        dev.process.add_argument(next_run);
    }
    dev.process.start();
    assert_eq!(dev.process.wait().code(), Some(1));
    assert!(dev.process.log().contains("cannot add the access key a"), "{}", dev.process.log());
}

#[test]
#[ignore = "system"]
fn health_check_passes_only_once_the_keys_and_buckets_exist() {
    let mut dev = DevProcess::new(&["--nodes", "1", "--access-key", "a:b", "--bucket", "photos:public"]);
    let s3 = S3Client::new(dev.address(90), &json!({ "access_key": "a", "secret_key": "b" }));
    dev.process.start();
    while !s3.http.try_request("GET", "/minio/health/live", &[], b"").is_ok_and(|response| response.status == 200) {
        assert!(dev.process.is_running(), "{}", dev.process.log());
    }
    s3.request("GET", "/photos?policy=", None, b"").expect(200);
}

#[test]
#[ignore = "system"]
fn production_refuses_weak_keys_from_a_backup_or_a_data_directory() {
    let keys = [("a", "b", 403), ("minioadmin", "minioadmin", 403), ("strong", "one/two+3", 200)];
    let check_keys = |address| {
        for (id, secret, status) in keys {
            let client = S3Client::new(address, &json!({ "access_key": id, "secret_key": secret }));
            client.request("GET", "/", None, b"").expect(status);
        }
    };
    let mut dev = DevProcess::new(&["--nodes", "1"]);
    for (id, secret, _) in keys {
        dev.process.add_argument(format!("--access-key={id}:{secret}"));
    }
    dev.start();
    let repository = Repository::local();
    let dir = dev.dir.path().join(".quorate");
    repository.command("create").env("QUORATE_PROFILE", dir.join("admin.toml")).run().expect_code(0);
    dev.stop();

    let site = Site::small();
    let restored = site.backup(&repository, "restore latest --yes").run().expect_code(0);
    restored.expect_stderr(&["the access key a is not restored", "the access key minioadmin is not restored"]);
    assert!(!site.run("access key list").text().contains("minioadmin"));
    check_keys(site.cluster.s3_address(0));

    let config = format!(
        "name = 'n1'\ndata_dir = 'n1'\nlisten = '{0}'\nhttp.listen = '{1}'\ns3 = {{ listen = '{0}', tls = 'off' }}\n\
         tls = {{ certificate = 'certs/n1.crt', key = 'certs/n1.key', ca = 'certs/ca.crt' }}\n",
        dev.address(0),
        dev.ports.http(0)
    );
    std::fs::write(dir.join("n1.toml"), config).unwrap();
    let mut server = Process::new(["server", "--config", "n1.toml"], &dir, &dir.join("n1.log"));
    server.start();
    server.wait_for_log(" listening on ");
    check_keys(dev.address(0));
    HttpClient::new(dev.address(0)).get("/minio/health/live").expect(403);
}

#[test]
fn keys_and_data_among_the_files_of_a_project_are_excluded_from_git() {
    let mut dev = DevProcess::new(&["--nodes", "1", "--dir", "."]);
    dev.run("printf '*.log' > .gitignore && touch notes").expect_code(0);
    dev.start();
    dev.stop();
    let lines = fs::read_to_string(dev.dir.path().join(".gitignore")).expect("failed to read .gitignore");
    let lines: Vec<_> = lines.lines().collect();
    assert!(["*.log", "/aws.env", "/certs/*.key", "/n[0-9]/"].iter().all(|line| lines.contains(line)), "{lines:?}");
    assert!(!lines.contains(&"*"), "{lines:?}");
}

/// Earlier releases wrote no `.gitignore`. The name of the working directory need not be UTF-8.
#[test]
fn new_and_existing_directories_are_excluded_from_git() {
    let dev = DevProcess::new(&[]);
    let project = dev.dir.path().join(OsStr::from_bytes(b"caf\xe9"));
    fs::create_dir(&project).expect("failed to create the directory");
    let ignore_file = project.join(".quorate/.gitignore");
    let arguments = ["dev", "--nodes", "1", "--base-port", &dev.ports.first().to_string()];
    for run in ["first.log", "second.log"] {
        let mut process = Process::new(arguments, &project, &dev.dir.path().join(run));
        process.start();
        process.wait_for_log("press Ctrl-C to stop");
        CliCommand::new().args(["put", "k", "v"]).current_dir(&project).run().expect_code(0);
        process.stop_cleanly();
        assert_eq!(fs::read_to_string(&ignore_file).expect("failed to read .gitignore"), "*\n");
        fs::remove_file(&ignore_file).expect("failed to remove .gitignore");
    }
    for (directory, is_excluded) in [("certs", true), (".", false)] {
        CliCommand::new().args(["cert", "init", "n1", "--dir", directory]).current_dir(&project).run().expect_code(0);
        assert_eq!(project.join(directory).join(".gitignore").exists(), is_excluded, "{directory}");
    }
}
