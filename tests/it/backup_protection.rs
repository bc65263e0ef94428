//! Backup repositories over time: concurrent readers, corruption, full storage and files that do not belong.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::time::{Duration, SystemTime};

use serde_json::json;

use crate::backup_repository::{flip_bit, write_and_back_up};
use crate::backup_schedule::advance_to_day;
use crate::backup_status::{CORRUPT, record_with};
use crate::clock_skew::clock_shim;
use crate::support::backup::{LARGE_OBJECT_BYTES, Repository, Site, assert_counts, assert_same, id, random_bytes};
use crate::support::s3_proxy::{S3Fault, S3Request};
use crate::support::{Process, shell};
use crate::wait_for;

#[test]
#[ignore = "system"]
fn prune_keeps_the_backup_of_every_reader() {
    let source = Site::small();
    let store = Site::small();
    let target = Site::small();
    let repository = store.host_repository("r");
    for line in ["restore ID --yes", "verify ID --read-data", "verify"] {
        let old = write_and_back_up(&source, &repository, 0);
        let new = write_and_back_up(&source, &repository, 1);
        let mut reader = repository.proxied(target.backup(&repository, &line.replace("ID", &old)));
        assert!(reader.run_until(0, |request| request.downloads(".partition")));
        repository.run("prune --keep-last 1").expect_stderr(&[&old, "is kept"]);
        repository.command(&format!("prune --remove {old}")).run().expect_code(1).expect_stderr(&["started/"]);
        reader.expect_code(0);
        repository.run("prune --keep-last 1");
        assert_eq!(repository.ids(), [new]);
    }
}

#[test]
#[ignore = "system"]
fn restore_that_starts_just_before_the_manifest_is_deleted_finishes() {
    let source = Site::small();
    let store = Site::small();
    let target = Site::small();
    let repository = store.host_repository("r");
    let old = write_and_back_up(&source, &repository, 0);
    let expected = source.contents();
    write_and_back_up(&source, &repository, 1);
    let mut prune = repository.proxied(repository.command("prune --keep-last 1"));
    assert!(prune.run_until(0, S3Request::is_write));
    let mut restore = repository.proxied(target.backup(&repository, &format!("restore {old} --yes")));
    assert!(restore.run_until(0, |request| request.downloads(".partition")));
    prune.expect_code(0);
    restore.expect_code(0);
    assert_same(&target.contents(), &expected);
}

/// Creates two backups, and starts a restore of the first that is too slow to finish. Returns that backup's ID too.
fn start_slow_restore(site: &Site, repository: &Repository, prepare: impl FnOnce()) -> (Process, String) {
    site.fill("t", 0..500, 0);
    let [old, _] = [0, 1].map(|seed| write_and_back_up(site, repository, seed));
    prepare();
    let mut restore = site.backup(repository, &format!("restore {old} --table t --as u --yes --rate 2KiB")).spawn();
    restore.wait_for_log("restoring backup");
    (restore, old)
}

#[test]
#[ignore = "system"]
fn killed_restore_keeps_its_backup_until_both_clocks_show_seven_days() {
    let site = Site::small();
    let repository = Repository::local();
    let (mut restore, old) = start_slow_restore(&site, &repository, || ());
    restore.kill();
    let marker = File::open(repository.path(&repository.files(".restore")[0])).unwrap();
    for (storage_days, local_days, is_kept) in [(0, 400, true), (400, 0, true), (6, 6, true), (8, 8, false)] {
        marker.set_modified(SystemTime::now() - Duration::from_hours(24 * storage_days)).unwrap();
        let prune = repository.command("prune --keep-last 1").env("LD_PRELOAD", clock_shim(&site.cluster));
        prune.env("WALL_CLOCK_AHEAD", (local_days * 24 * 3600).to_string()).run().expect_code(0);
        assert_eq!(repository.ids().contains(&old), is_kept, "after {storage_days} and {local_days} days");
    }
    assert_eq!(repository.files("started/"), [""; 0]);
}

#[test]
#[ignore = "system"]
fn reader_that_cannot_write_to_a_directory_locks_it() {
    let site = Site::small();
    let repository = Repository::local();
    let markers = repository.path("started");
    // Permissions would not stop root.
    let block_markers = || fs::remove_dir(&markers).and_then(|()| fs::write(&markers, "")).unwrap();
    let (mut restore, old) = start_slow_restore(&site, &repository, block_markers);
    fs::remove_file(&markers).unwrap();
    repository.command("prune --keep-last 1").run().expect_code(1).expect_stderr(&["locked"]);
    assert!(repository.ids().contains(&old));
    restore.kill();
    repository.run("prune --keep-last 1");
    assert!(!repository.ids().contains(&old));
}

#[test]
#[ignore = "system"]
fn restore_with_read_only_credentials_warns_and_succeeds() {
    let source = Site::small();
    let store = Site::small();
    let target = Site::small();
    let repository = store.host_repository("r");
    write_and_back_up(&source, &repository, 0);
    let (code, log) = repository.proxied(target.backup(&repository, "restore latest --yes")).deny(S3Request::is_write);
    assert!(code == Some(0) && log.contains("can delete what this command reads"), "{log}");
    assert_same(&target.contents(), &source.contents());
}

#[test]
#[ignore = "system"]
fn seven_daily_backups_read_every_file_again_and_each_a_part() {
    let mut source = Site::start(1, 8);
    let store = Site::small();
    let repository = store.host_repository("r");
    source.fill("t", 0..1000, 0);
    (0..42).for_each(|n| source.put_object(&format!("photos/{n}"), &random_bytes(n, LARGE_OBJECT_BYTES)));
    source.create(&repository);
    let size = |file: &str| store.s3.request("GET", file, None, &[]).expect(200).body.len();
    let paths = store.hosted_files("r/data/").into_iter().map(|file| format!("/store/{file}"));
    let sizes: BTreeMap<_, _> = paths.map(|path| (path.clone(), size(&path))).collect();
    let mut unread: BTreeSet<_> = sizes.keys().cloned().collect();
    let percentages = [1, 2, 3, 4, 5, 6, 7].map(|day| {
        advance_to_day(&mut source, day);
        let mut bytes = 0;
        for line in ["create", "prune --keep-last 1"] {
            repository.proxied(source.backup(&repository, line)).run_until(0, |request| {
                let path = request.download_path().unwrap_or_default();
                unread.remove(path);
                bytes += sizes.get(path).unwrap_or(&0);
                false
            });
        }
        100 * bytes / sizes.values().sum::<usize>()
    });
    println!("percent of the repository that each run read: {percentages:?}");
    assert_eq!(unread, BTreeSet::new());
    assert!(
        percentages.iter().sum::<usize>() < 110 && percentages.iter().all(|percentage| *percentage < 50),
        "{percentages:?}"
    );
}

#[test]
#[ignore = "system"]
fn corrupt_file_is_replaced_within_a_week_or_at_once_if_known() {
    let mut source = Site::small();
    let mut day = 0;
    source.fill("t", 0..20, 0);
    source.put_object("photos/large", &random_bytes(0, LARGE_OBJECT_BYTES));
    for (kind, is_known) in [(".data", false), (".blob", false), (".data", true), (".blob", true)] {
        let repository = Repository::local();
        source.create(&repository);
        flip_bit(&repository.path(&repository.files(kind)[0]));
        if is_known {
            repository.command("verify --read-data").run().expect_code(1);
        }
        for _ in 0..if is_known { 1 } else { 7 } {
            if !is_known {
                day += 1;
                advance_to_day(&mut source, day);
            }
            source.create(&repository);
        }
        repository.run("verify latest --read-data");
        repository.run("prune --keep-last 1");
        assert_eq!(repository.files(".suspect"), [""; 0]);
    }
}

#[test]
#[ignore = "system"]
fn backup_that_is_found_corrupt_is_no_longer_shown_as_verified() {
    let source = Site::small();
    source.fill("t", 0..20, 0);
    let repository = Repository::local();
    let last_success = || source.cluster.http(0).metric("quorate_backup_last_success_timestamp_seconds");
    source.create(&repository);
    flip_bit(&repository.path(&repository.files(".data")[0]));
    repository.command("verify --read-data").run().expect_code(1).expect_stderr(&["may still call the backup"]);
    source.backup(&repository, "verify").run().expect_code(1);
    assert!(source.run("status").text().contains("is corrupt; create a new backup"));
    assert!(last_success() < 1.0);

    // The first backup is still corrupt, but it is not the last one.
    source.create(&repository);
    source.backup(&repository, "verify").run().expect_code(1);
    assert_eq!(source.run("status --json").json()["backups"][0]["corrupt"], false);
    assert!(last_success() > 1.0);
}

#[test]
#[ignore = "system"]
fn backup_whose_upload_was_corrupted_is_not_committed() {
    let source = Site::small();
    let store = Site::small();
    let repository = store.host_repository("r");
    source.fill("t", 0..20, 0);
    let mut backup = repository.proxied(source.backup(&repository, "create"));
    assert!(backup.run_until(0, |request| request.uploads(".partition")));
    let file = store.hosted_files("r/data/").into_iter().find(|file| file.contains(".data")).unwrap();
    let mut bytes = store.s3.request("GET", &format!("/store/{file}"), None, &[]).expect(200).body;
    bytes[0] ^= 1;
    store.put_object(&format!("store/{file}"), &bytes);
    backup.expect_code(1);
    assert!(repository.ids().is_empty());
    source.create(&repository);
    repository.assert_restores(&source);
}

#[test]
#[ignore = "system"]
fn prune_keeps_the_last_intact_backup_when_a_later_one_is_corrupt() {
    let source = Site::small();
    let repository = Repository::local();
    let [_, intact, corrupt] = [0, 1, 2].map(|seed| write_and_back_up(&source, &repository, seed));
    let file = repository.files(".blob").pop().unwrap();
    flip_bit(&repository.path(&file));
    repository.command("prune --keep-last 1").run().expect_code(1).expect_stderr(&[&file]);
    assert_eq!(repository.ids(), [&*intact, &corrupt]);
    repository.command(&format!("prune --remove {intact}")).run().expect_code(1).expect_stderr(&["incomplete"]);
    repository.run(&format!("verify {intact} --read-data"));

    let repaired = id(&source.create(&repository));
    repository.run("prune --keep-last 1");
    assert_eq!(repository.ids(), [repaired]);
    repository.assert_restores(&source);
}

#[test]
#[ignore = "system"]
fn prune_keeps_the_older_files_that_a_corrupt_manifest_may_need() {
    let source = Site::small();
    let repository = Repository::local();
    write_and_back_up(&source, &repository, 0);
    let incremental = id(&source.create(&repository));
    repository.run("prune --keep-last 1");
    let path = repository.path(&format!("backups/{incremental}"));
    let manifest = fs::read(&path).unwrap();
    flip_bit(&path);
    repository.command("prune --keep-last 1").run().expect_code(1).expect_stderr(&[&incremental]);
    fs::write(&path, manifest).unwrap();
    repository.run(&format!("verify {incremental} --read-data"));
}

/// Runs the command of the packaged service, a day after the last backup, against a server that holds `capacity` files.
/// Returns whether it has succeeded.
fn run_service(source: &Site, store: &Site, repository: &Repository, capacity: usize, prune_options: &str) -> bool {
    let unit = fs::read_to_string("deploy/systemd/quorate-backup.service").expect("failed to read the unit");
    let line = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/bin/quorate backup "));
    let line = line.expect("the unit has a command").replace("$CREATE_OPTIONS", "--failure-delay 0s");
    // This makes the next backup due.
    if let Some(last) = repository.ids().pop() {
        record_with(&source.cluster, "ops", "s3://store/r", &last, CORRUPT, 0).expect("failed to record it");
    }
    let is_refused = |request: &S3Request| request.uploads("/") && store.hosted_files("r/").len() >= capacity;
    let command = source.backup(repository, &line.replace("$PRUNE_OPTIONS", prune_options));
    repository.proxied(command).inject(|request| is_refused(request).then_some(S3Fault::Status(507, ""))).0 == Some(0)
}

#[test]
#[ignore = "system"]
fn full_repository_recovers_under_the_packaged_service() {
    let source = Site::start(1, 1);
    let store = Site::small();
    let repository = store.host_repository("r");
    let run = |prune_options| run_service(&source, &store, &repository, 16, prune_options);
    source.fill("t", 0..20, 0);
    assert!(run("--keep-last 9"));
    let files = store.hosted_files("r/");

    // A killed backup fills the repository, so that the next one cannot even upload its marker.
    (0..20).for_each(|n| source.put_object(&format!("bulk/{n}"), &random_bytes(n, LARGE_OBJECT_BYTES)));
    assert!(repository.proxied(source.backup(&repository, "create")).run_until(15, S3Request::is_write));
    assert!(!run("--keep-last 9"));
    assert_eq!(store.hosted_files("r/"), files);
    (0..20).for_each(|n| source.delete_object(&format!("bulk/{n}")));

    // Finished backups fill it, until the operator keeps fewer.
    let successes = (1..9).take_while(|seed| {
        source.fill("t", 0..20, *seed);
        run("--keep-last 9")
    });
    assert_eq!(successes.count(), 2);
    assert!(!run("--keep-last 1"));
    assert!(run("--keep-last 1"));
    repository.assert_restores(&source);
}

#[test]
#[ignore = "system"]
fn planted_names_decide_nothing() {
    const PLANTED: &str = "99991231T235959Z-00000000";
    let source = Site::small();
    let repository = Repository::local();
    write_and_back_up(&source, &repository, 0);
    for directory in ["started", "backups"] {
        fs::write(repository.path(&format!("{directory}/{PLANTED}")), "").unwrap();
    }
    let newest = write_and_back_up(&source, &repository, 1);
    assert!(!newest.starts_with("9999"), "{newest}");
    assert_counts(&source.create(&repository), &[("changed", 0)]);
    repository.command("prune --keep-last 2").run().expect_code(1).expect_stderr(&[PLANTED]);
    // The file could also be the corrupt manifest of the newest backup.
    repository.command("verify latest").run().expect_code(1).expect_stderr(&[PLANTED, "--remove"]);
    repository.run(&format!("verify {newest} --read-data"));
    repository.run(&format!("prune --remove {PLANTED}"));
    repository.assert_restores(&source);
    assert_eq!((repository.ids().len(), &repository.ids()[0]), (2, &newest));
}

#[test]
#[ignore = "system"]
fn backup_of_another_repository_with_the_same_key_does_not_count() {
    let source = Site::small();
    let other = Site::small();
    let repository = Repository::local();
    let run = |script: &str| drop(shell(script, repository.dir.path()).expect_code(0));
    repository.run("init other");
    let own = write_and_back_up(&source, &repository, 0);
    // The ID of a backup is above that of its parent, so the last of these is the newest in both repositories.
    let create = || id(&other.backup(&repository, "create --repository other --json").run().expect_code(0).json());
    wait_for("a newer backup exists", || Some(create()).filter(|id| *id > own).ok_or_else(String::new));
    run("cp -r other/backups repository");
    repository.assert_restores(&source);
    assert_eq!(repository.command("list --json").run().expect_code(1).json().as_array().unwrap().len(), 1);
    for line in ["list", "prune --keep-last 1"] {
        let refused = repository.command(line).run().expect_code(1).expect_stderr(&["another repository"]);
        assert!(!refused.stderr.contains("--recover"), "{refused}");
    }
    let refuse =
        |reasons: &[&str]| drop(repository.command("init --recover").run().expect_code(1).expect_stderr(reasons));
    run(&format!("mv repository/backups/{own} ."));
    refuse(&["is intact"]);
    run(&format!("mv {own} repository/backups; rm repository/config.json"));
    refuse(&["several repositories", &own]);

    run("for file in other/backups/*; do rm repository/${file#other/}; done");
    repository.run("init --recover");
    assert_eq!(repository.ids(), [own]);
    repository.run("verify --read-data");
}

#[test]
#[ignore = "system"]
fn recovery_neither_changes_the_key_nor_turns_encryption_off() {
    let source = Site::small();
    let repository = Repository::local();
    let own = write_and_back_up(&source, &repository, 0);
    let location = repository.path("").display().to_string();
    for (options, key) in [("--no-encryption", ""), ("--key-file other.key", " --key-file other.key")] {
        let other = Repository::at("repository");
        other.run(&format!("init {options}"));
        let created = id(&source.backup(&other, &format!("create --json{key}")).run().expect_code(0).json());
        let planted = format!("backups/{created}");
        fs::copy(other.path(&planted), repository.path(&planted)).unwrap();
        let recover = || other.command(&format!("init {location} --recover {options}")).run().expect_code(1);
        recover();
        fs::remove_file(repository.path("config.json")).unwrap();
        recover().expect_stderr(&[&own]);

        fs::remove_file(repository.path(&planted)).unwrap();
        assert!(repository.run("init --recover").text().contains(&own));
    }
    repository.assert_restores(&source);
}

#[test]
#[ignore = "long"]
fn tables_beyond_the_list_in_the_manifest_are_restored() {
    const TABLES: u64 = 66_000;
    let source = Site::small();
    let target = Site::small();
    let repository = Repository::local();
    let lines = (0..TABLES).map(|n| json!({ "table": format!("t{n}"), "key": "k", "value": "v" }).to_string() + "\n");
    source.command("import - --existing replace").stdin(lines.collect::<String>().as_bytes()).run().expect_code(0);
    assert_counts(&source.create(&repository), &[("tables", 65_537), ("items", TABLES)]);
    repository.run("verify --read-data");
    assert_counts(&target.restore(&repository, "latest"), &[("restored", TABLES)]);
    assert_counts(&target.restore(&repository, "latest --table t9999 --as copy"), &[("restored", 1)]);
}
