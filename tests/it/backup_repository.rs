//! Backup repositories: corrupt files, pruning and another S3 server.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};
use serde_json::{Value as Json, json};

use crate::support::backup::{LARGE_OBJECT_BYTES, Repository, Site, assert_same, id, random_bytes};
use crate::support::s3::S3Client;
use crate::support::s3_proxy::S3Request;
use crate::wait_for;

/// Replaces twenty items and an object, backs them up, and returns the ID of the backup.
pub(crate) fn write_and_back_up(source: &Site, repository: &Repository, seed: u64) -> String {
    source.fill("t", 0..20, seed);
    source.put_object("photos/large", &random_bytes(seed, LARGE_OBJECT_BYTES));
    id(&source.create(repository))
}

/// Applies `corrupt` to one file of each kind in turn. `verify` must name the file and its backups, and a restore must
/// fail.
fn assert_detected(repository: &Repository, verify: &str, corrupt: impl Fn(&Path)) {
    let (source, target) = (Site::small(), Site::small());
    let first = write_and_back_up(&source, repository, 0);
    let files = [".data", ".index", ".blob", ".partition"].map(|kind| repository.files(kind).remove(0));
    let second = id(&source.create(repository));
    let unaffected = id(&target.create(repository));
    let restore = format!("restore {first} --existing replace --yes");
    for file in files.into_iter().chain([format!("backups/{first}"), "config.json".to_owned()]) {
        let path = repository.path(&file);
        let intact = fs::read(&path).expect("the file exists");
        corrupt(&path);
        if file.starts_with("data/") {
            let output = repository.command(verify).run().expect_code(1).expect_stderr(&[&file]);
            let affected = [&first, &second, &unaffected].map(|id| output.stderr.replace(&file, "").contains(id));
            assert_eq!(affected, [true, true, false], "{output}");
        }
        repository.command(&format!("{verify} {first}")).run().expect_code(1).expect_stderr(&[&file]);
        target.backup(repository, &restore).run().expect_code(1).expect_stderr(&[&file]);
        fs::write(&path, intact).expect("failed to repair the file");
    }
    repository.run(verify);
}

pub(crate) fn flip_bit(path: &Path) {
    let mut bytes = fs::read(path).expect("the file exists");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).expect("failed to write the file");
}

#[test]
fn flipped_bit_fails_verify() {
    assert_detected(&Repository::local(), "verify --read-data", flip_bit);
}

#[test]
#[ignore = "system"]
fn flipped_bit_fails_verify_without_encryption() {
    let repository = Repository::at("repository");
    repository.run("init --no-encryption");
    assert_detected(&repository, "verify --read-data", flip_bit);
}

#[test]
#[ignore = "system"]
fn truncated_file_fails_verify() {
    assert_detected(&Repository::local(), "verify", |path| {
        let bytes = fs::read(path).unwrap();
        fs::write(path, &bytes[..bytes.len() / 2]).unwrap();
    });
}

#[test]
#[ignore = "system"]
fn missing_file_fails_verify() {
    assert_detected(&Repository::local(), "verify", |path| fs::remove_file(path).unwrap());
}

#[test]
#[ignore = "system"]
fn partial_restore_stores_the_intact_data_and_fails() {
    let (source, target, repository) = (Site::small(), Site::small(), Repository::local());
    source.fill("t", 0..100, 0);
    source.create(&repository);
    source.fill("t", 0..10, 1);
    let second = id(&source.create(&repository));
    let file = repository.files(".data").into_iter().find(|file| file.contains(&second)).unwrap();
    flip_bit(&repository.path(&file));
    target.backup(&repository, "restore latest --partial --yes").run().expect_code(1).expect_stderr(&[&file]);
    let (found, all) = (target.contents(), source.contents());
    assert!((30..all.len()).contains(&found.len()), "{} lines", found.len());
    assert!(found.iter().all(|line| all.contains(line)), "an overwritten value has returned");
}

#[test]
#[ignore = "system"]
fn wrong_key_and_newer_format_are_refused_by_every_command() {
    let (site, repository, other) = (Site::small(), Repository::local(), Repository::local());
    write_and_back_up(&site, &repository, 0);
    let files = repository.files("");
    let assert_refused = |key: &str, needles: &[&str]| {
        for line in ["create", "list", "verify", "prune --keep-last 1", "restore latest --existing replace --yes"] {
            site.backup(&repository, &format!("{line} --key-file {key}")).run().expect_code(1).expect_stderr(needles);
        }
    };
    fs::copy(other.dir.path().join("backup.key"), repository.dir.path().join("other.key")).unwrap();
    assert_refused("other.key", &["key does not match", "config.json"]);
    repository.command("init --key-file other.key").run().expect_code(1).expect_stderr(&["already"]);
    repository.run("verify --read-data");

    let mut config: Json = serde_json::from_slice(&fs::read(repository.path("config.json")).unwrap()).unwrap();
    (config["format"], config["new_field"]) = (json!(2), json!(true));
    fs::write(repository.path("config.json"), config.to_string()).unwrap();
    assert_refused("backup.key", &["config.json", "format 2"]);
    assert_eq!(repository.files(""), files);
}

#[test]
#[ignore = "system"]
fn interrupted_prune_finishes() {
    let (source, store) = (Site::small(), Site::small());
    let repository = store.host_repository("r");
    let ids = [0, 1, 2].map(|seed| write_and_back_up(&source, &repository, seed));
    let mut kills = 0;
    // Each run is killed after its first deletion.
    while repository.proxied(repository.command("prune --keep-last 1")).run_until(1, S3Request::is_write) {
        repository.run("verify --read-data");
        kills += 1;
    }
    assert!(kills > 0);
    assert_eq!(repository.ids(), ids[2..]);
    assert_eq!(store.hosted_files("r/").iter().filter(|file| file.contains(".blob")).count(), 1);
    repository.assert_restores(&source);
}

#[test]
#[ignore = "system"]
fn prune_keeps_older_backups_while_a_kept_one_is_incomplete() {
    let (source, repository) = (Site::small(), Repository::local());
    let [intact, incomplete] = [0, 1].map(|seed| write_and_back_up(&source, &repository, seed));
    let file = repository.files(".blob").pop().unwrap();
    fs::remove_file(repository.path(&file)).unwrap();
    repository.command("prune --keep-last 1").run().expect_code(1).expect_stderr(&[&file, "nothing was deleted"]);
    repository.run(&format!("verify {intact} --read-data"));

    let repaired = id(&source.create(&repository));
    repository.run(&format!("prune --keep-last 1 --remove {incomplete}"));
    assert_eq!(repository.ids(), [repaired]);
}

#[test]
#[ignore = "system"]
fn prune_under_a_prefix() {
    let (source, store) = (Site::small(), Site::small());
    let [repository, sibling, nested] = ["a/b", "a/bc", "a/b/c"].map(|prefix| store.host_repository(prefix));
    let ids = [&sibling, &nested, &repository, &repository, &repository];
    let ids: Vec<_> = (0..).zip(ids).map(|(seed, repository)| write_and_back_up(&source, repository, seed)).collect();
    let mut deleted = store.hosted_files("");
    repository.run("prune --keep-last 1 --dry-run");
    assert_eq!(store.hosted_files(""), deleted);

    repository.run(&format!("prune --remove {}", ids[3]));
    assert_eq!(repository.ids(), [&*ids[2], &ids[4]]);
    repository.run("prune --keep-daily 1");
    let remaining = store.hosted_files("");
    deleted.retain(|file| !remaining.contains(file));
    assert!(deleted.iter().all(|file| file.contains(&ids[2]) || file.contains(&ids[3])), "{deleted:?}");
    assert_eq!(deleted.iter().filter(|file| file.contains(".blob")).count(), 2);
    repository.assert_restores(&source);
}

#[test]
#[ignore = "system"]
fn prune_keeps_the_files_and_the_parent_of_a_running_backup() {
    let (source, other, store) = (Site::small(), Site::small(), Site::small());
    let repository = store.host_repository("r");
    write_and_back_up(&source, &repository, 0);
    source.fill("t", 15..25, 1);
    let expected = source.contents();
    let mut backup = repository.proxied(source.backup(&repository, "create"));
    // A prune precedes every write of the backup, up to its commit.
    let mut is_commit = false;
    while !is_commit {
        assert!(backup.run_until(0, |request| {
            is_commit = request.uploads("/backups/");
            request.is_write()
        }));
        repository.run("prune --keep-last 1");
    }
    // A later backup finishes first, and no longer needs the object of the common parent.
    write_and_back_up(&source, &repository, 2);
    repository.run("prune --keep-last 1");
    let before = repository.ids();
    backup.expect_code(0);
    repository.run("verify --read-data");
    other.restore(&repository, &repository.ids().into_iter().find(|id| !before.contains(id)).unwrap());
    assert_same(&other.contents(), &expected);
}

#[test]
#[ignore = "system"]
fn prune_removes_a_killed_backup_once_a_later_one_has_finished() {
    let (source, repository) = (Site::start(1, 16), Repository::local());
    source.fill("t", 0..2000, 0);
    let mut backup = source.backup(&repository, "create --rate 500KiB").spawn();
    wait_for("the backup uploads a file", || repository.files(".data").pop().ok_or_else(|| backup.log()));
    backup.kill();
    let files = repository.files("");
    repository.run("prune --keep-last 1");
    assert_eq!(repository.files(""), files, "the next backup could have resumed");
    let later = id(&Site::small().create(&repository));
    repository.run("prune --keep-last 1");
    assert_eq!(repository.files(""), [format!("backups/{later}"), "config.json".into()]);
}

/// A child process that is killed on drop.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).map_or_default(drop);
    }
}

#[test]
#[ignore = "system"]
fn minio_bucket_with_object_lock_serves_as_a_repository() {
    let source = Site::small();
    let address = source.cluster.ports.http(1);
    let s3 = S3Client::new(address, &json!({ "access_key": "backup", "secret_key": "backup-secret" }));
    let mut minio = Command::new("minio");
    minio.args(["server", "minio", "--certs-dir", "minio-certs", "--address", &address.to_string()]);
    minio.env("MINIO_ROOT_USER", &s3.key_id).env("MINIO_ROOT_PASSWORD", &s3.secret);
    minio.env("MINIO_BROWSER", "off").env("MINIO_UPDATE", "off").current_dir(source.cluster.path(""));
    let _minio = ChildGuard(minio.stdin(Stdio::null()).spawn().expect("failed to start minio; run `make deps-system`"));
    source.fill_with_every_kind();
    wait_for("MinIO creates a bucket", || {
        let lock = ("x-amz-bucket-object-lock-enabled", "true");
        s3.http.try_request("PUT", &s3.presign("PUT", "/store", Some(lock)), &[lock], &[])?.check_status(200)
    });
    let retention = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
                     <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    let digest = STANDARD.encode(Md5::digest(retention));
    let target = s3.presign("PUT", "/store?object-lock=", None);
    s3.http.request("PUT", &target, &[("content-md5", &digest)], retention.as_bytes()).expect(200);
    let repository = Repository::on_s3(&s3, "s3://store");
    let ids = [0, 1].map(|seed| write_and_back_up(&source, &repository, seed));
    repository.run("prune --keep-last 1");
    assert_eq!(repository.ids(), ids[1..]);
    repository.assert_restores(&source);
}
