//! Protection against other users of the machine: file ownership and modes, and escaping of terminal output. Also
//! covers recovery from a corrupt database, the control port's rate limit and the rotation of token keys.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::Path;

use quorate_protocol::wire::{FailureCode, Kind};

use crate::support::backup::{Repository, Site, files_below};
use crate::support::cluster::change_mode;
use crate::support::pty::{TerminalAction, TerminalSize, run_on_terminal};
use crate::support::{
    CliCommand, ClusterOptions, PROGRAM, RawConnection, TestCluster, failure_of, frame, item_path, path_string,
    runtime, shell,
};
use crate::wait_for;

fn mode_of(path: &Path) -> u32 {
    fs::metadata(path).expect("the file exists").permissions().mode() & 0o777
}

#[test]
#[ignore = "system"]
fn world_writable_profile_is_used_only_if_named_explicitly() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let here = cluster.path("somewhere");
    let profile = here.join(".quorate/client.toml");
    fs::create_dir_all(here.join(".quorate")).expect("create the directory");
    let text = fs::read_to_string(cluster.path("client.toml")).expect("read the profile");
    fs::write(&profile, text.replace("certs/", &path_string(&cluster.path("certs/")))).expect("write the profile");
    let put = || CliCommand::new().current_dir(&here).args(["put", "key", "secret"]);
    change_mode(&here.join(".quorate"), 0o755);
    change_mode(&profile, 0o666);
    put().run().expect_code(1).expect_stderr(&["client.toml", "0666", "chmod go-w", "--profile"]);
    put().args(["--profile", ".quorate/client.toml"]).run().expect_code(0);
    change_mode(&profile, 0o644);
    put().run().expect_code(0);
}

/// `files_are_created_only_through_the_helper` in `tests/tidy.rs` covers the commands that are added later.
#[test]
#[ignore = "system"]
fn commands_write_private_files_into_a_shared_directory() {
    let site = Site::small_with_dynamodb();
    site.run("put k v --table t");
    site.run("access grant app admin dynamodb:*");
    site.dynamodb().create_table("Cards");
    let shared = tempfile::tempdir().unwrap();
    let bait = site.cluster.path("bait");
    fs::write(&bait, "").unwrap();
    for name in ["all.jsonl", "all.jsonl.part", "cursor.new", "progress.new", "app.key.new"] {
        symlink(&bait, shared.path().join(name)).unwrap();
    }
    let script = format!(
        "set -e; umask 0; mkdir repository ddb; touch page.html
        export QUORATE_PROFILE={profile} AWS_ACCESS_KEY_ID={id} AWS_SECRET_ACCESS_KEY={secret}
        export QUORATE_BACKUP_REPOSITORY=repository QUORATE_BACKUP_KEY_FILE=backup.key
        export AWS_ENDPOINT_URL_DYNAMODB=http://{dynamodb}
        quorate() {{ {PROGRAM} \"$@\"; }}
        quorate export --output all.jsonl
        quorate import all.jsonl --progress progress
        quorate watch --table t --snapshot --exit-after snapshot --cursor-file cursor
        quorate dynamodb export Cards ddb
        quorate backup init
        quorate backup create
        quorate bench run --duration 1s --warmup 0s --keys 10 --out report.json --html page.html ||
            test -s page.html
        quorate cert ca --dir .
        quorate cert client app --dir .
        quorate cert renew app --dir .
        quorate cert copy app copy --dir .",
        profile = site.cluster.path("admin.toml").display(),
        id = site.s3.key_id,
        secret = site.s3.secret,
        dynamodb = site.cluster.dynamodb_address(0),
    );
    shell(&script, shared.path()).expect_code(0);
    assert_eq!(fs::read(&bait).unwrap(), b"");
    for file in files_below(shared.path()) {
        let expected = if Path::new(&file).extension() == Some("crt".as_ref()) { 0o644 } else { 0o600 };
        assert_eq!(mode_of(&shared.path().join(&file)), expected, "{file}");
    }
}

#[test]
#[ignore = "system"]
fn repository_that_is_shared_as_documented_stays_readable_for_the_group() {
    let site = Site::small();
    let repository = Repository::local();
    shell("chgrp -R 4242 repository && chmod -R g+rX,o= repository", repository.dir.path()).expect_code(0);
    site.fill("t", 0..10, 0);
    site.create(&repository);
    for file in repository.files("") {
        let path = repository.path(&file);
        assert_eq!((path.metadata().unwrap().gid(), mode_of(&path)), (4242, 0o640), "{file}");
    }
    // Without capabilities, root can read the files of another user only as a member of their group.
    let member = format!(
        "chown -R 4243 repository && setpriv --regid 4242 --clear-groups --bounding-set=-all --inh-caps=-all \
         {PROGRAM} backup verify --read-data --repository repository --key-file backup.key"
    );
    shell(&member, repository.dir.path()).expect_code(0);
}

#[test]
fn data_directory_is_readable_only_by_its_owner() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    // An empty directory with the default mode of `mkdir`.
    fs::create_dir(cluster.path("n1")).expect("create the directory");
    change_mode(&cluster.path("n1"), 0o755);
    cluster.start_node(0);
    assert_eq!(mode_of(&cluster.path("n1")), 0o700);
    for entry in fs::read_dir(cluster.path("n1/rocksdb")).expect("list the database directory") {
        let path = entry.expect("read the directory entry").path();
        assert_eq!(mode_of(&path) & 0o077, 0, "{}", path.display());
    }
    // The node must not change the mode of a directory that contains unrelated files.
    fs::create_dir(cluster.path("n2")).expect("create the directory");
    change_mode(&cluster.path("n2"), 0o755);
    cluster.write("n2/letter", b"dear");
    let rejected = cluster.without_profile().args(["server", "--config", "n2.toml"]).run();
    rejected.expect_code(1).expect_stderr(&["n2", "0755", "chmod 700"]);
    assert_eq!(mode_of(&cluster.path("n2")), 0o755);
}

#[test]
#[ignore = "system"]
fn get_escapes_control_characters_only_on_a_terminal() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let value = b"\x1b]0;owned\x07plain\x1b[2J";
    cluster.http(0).put(&item_path("default", "key"), None, value).expect(200);
    let profile = path_string(&cluster.path("client.toml"));
    let arguments = ["--profile", &profile, "get", "key"];
    let output = run_on_terminal(
        TerminalSize { columns: 120, rows: 30 },
        &cluster.path(""),
        &arguments,
        &[],
        TerminalAction::Wait,
    );
    assert_eq!(output.code, Some(0), "{}", output.output);
    assert!(!output.output.contains("\x1b]0;") && !output.output.contains("\x1b[2J"), "{:?}", output.output);
    assert!(output.output.contains(r"\x1b]0;owned\x07plain\x1b[2J"), "{:?}", output.output);
    assert_eq!(CliCommand::new().args(arguments).run().expect_code(0).stdout, value);
}

#[test]
#[ignore = "system"]
fn corrupt_database_error_gives_recovery_steps_that_work() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    for key in 0..50 {
        cluster.http(1).put(&format!("{}?w=3", item_path("kept", &key.to_string())), None, b"value").expect(200);
    }
    cluster.nodes[0].stop_cleanly();
    let current = cluster.path("n1/rocksdb/CURRENT");
    let original = fs::read(&current).expect("read RocksDB's CURRENT file");
    let start = || cluster.without_profile().args(["server", "--config", "n1.toml"]).run();
    let advice = ["n1/rocksdb", "corrupt", "move", "away", "`seeds`", "from the other replicas"];
    fs::write(&current, b"MANIFEST-999999\n").expect("write the file");
    start().expect_code(1).expect_stderr(&advice);
    // Without CURRENT, RocksDB would treat the directory as a new database and delete the existing files.
    fs::remove_file(&current).expect("remove the file");
    start().expect_code(1).expect_stderr(&advice);
    fs::write(&current, &original).expect("write the file");

    // Follow the steps in the error message.
    fs::rename(cluster.path("n1"), cluster.path("n1.corrupt")).expect("rename the data directory");
    cluster.start_node(0);
    cluster.create().expect_code(0);
    cluster.wait_all_ready();
    cluster.nodes[1].kill();
    wait_for("all items are readable without the node that coordinated their writes", || {
        for key in 0..50 {
            let response = cluster.http(0).try_request("GET", &item_path("kept", &key.to_string()), &[], &[])?;
            if response.status != 200 || response.body != b"value" {
                return Err(response.to_string());
            }
        }
        Ok(())
    });
}

/// The control thread serves these requests and also runs gossip, so an unlimited flood would make the node appear
/// unreachable.
#[test]
#[ignore = "system"]
fn control_port_flood_is_rate_limited_while_others_are_served() {
    const REQUESTS: u64 = 5_000;
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let (runtime, app, at) = (runtime(), cluster.credentials("app"), cluster.ports.control(0));
    // Clients may not send `Read`, but rejecting it costs as much as serving `Status`.
    let flooder = [Kind::Status, Kind::Read].map(|kind| {
        let mut flooder = runtime.block_on(RawConnection::connect(&app, at)).expect("connect as a client");
        let flood: Vec<u8> = (0..REQUESTS).flat_map(|n| frame(kind, n, Vec::new()).to_bytes()).collect();
        runtime.spawn(async move {
            flooder.send_raw(&flood).await;
            flooder
        })
    });
    let mut well_behaved = runtime.block_on(RawConnection::connect(&app, at)).expect("connect as a client");
    for number in 0..20 {
        let response = runtime.block_on(well_behaved.call(&frame(Kind::Status, number, Vec::new())));
        assert_eq!(response.expect("receive a reply").kind(), Some(Kind::StatusReply));
    }
    for flooding in flooder {
        let mut flooder = runtime.block_on(flooding).expect("join the task");
        let rejection = wait_for("the flooding client is rate-limited", || {
            let response = runtime.block_on(flooder.next())?;
            let failure = failure_of(&response).filter(|failure| failure.code == FailureCode::Overloaded);
            failure.ok_or_else(|| format!("{:?}", response.header))
        });
        assert!(rejection.retry_after_ms > 0, "{rejection}");
    }
    cluster.wait_all_ready();
}

/// A token key from a stolen disk lets an attacker forge contexts, and use them to discard other clients' writes.
#[test]
#[ignore = "system"]
fn token_key_rotation_keeps_only_the_previous_key_valid() {
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    let target = item_path("t", "key");
    let first = cluster.http(0).put(&target, None, b"1").expect(200).context();
    let others = ["a", "b", "c"].map(|key| item_path("t", key));
    let before = others.each_ref().map(|other| cluster.http(0).put(other, None, b"1").expect(200).context());
    let rotate = |cluster: &TestCluster| {
        let at = cluster.ports.control(1).to_string();
        let admin = ["--admin-dir", "certs", "--admin", "ops", "--timeout", "2s"];
        cluster.without_profile().args(["cluster", "rotate-tokens", &at]).args(admin).run()
    };
    let rotated = rotate(&cluster).expect_code(0).text();
    assert_eq!(rotated.matches("with key 2").count(), 3, "{rotated}");
    // Every member accepts contexts from before the rotation, and the new contexts of the other members.
    for ((http, other), context) in cluster.http_clients().iter().zip(&others).zip(&before) {
        assert_eq!(http.put(other, Some(context), b"2").expect(200).json()["versions"], 1);
    }
    let mut context = first.clone();
    for (number, http) in cluster.http_clients().iter().cycle().take(6).enumerate() {
        context = http.put(&target, Some(&context), number.to_string().as_bytes()).expect(200).context();
    }
    assert_eq!(cluster.http(0).get(&target).expect(200).header("quorate-versions"), Some("1"));
    // A rotation changes nothing while a member is down.
    cluster.nodes[2].kill();
    rotate(&cluster).expect_code(1).expect_stderr(&["nothing was changed", "n3"]);
    cluster.start_node(2);
    cluster.wait_all_ready();
    // The keys survive a restart, and the second rotation invalidates the first key.
    cluster.http(2).put(&target, Some(&context), b"restarted").expect(200);
    assert_eq!(rotate(&cluster).expect_code(0).text().matches("with key 3").count(), 3);
    for http in cluster.http_clients() {
        http.put(&target, Some(&first), b"forged").expect_error(400, "bad_input", &["key 1", "read the item again"]);
    }
    // A client certificate is not allowed to rotate keys.
    let output = cluster.without_profile().args(["cluster", "rotate-tokens"]);
    let output =
        output.arg(cluster.ports.control(0).to_string()).args(["--admin-dir", "certs", "--admin", "app"]).run();
    output.expect_code(8).expect_stderr(&["may not send frames of kind Metadata"]);
}
