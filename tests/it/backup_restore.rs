//! `quorate backup restore`, into empty and into live clusters.

use quorate_backup::{
    BackupKey, Cluster, Collection, Defects, ExistingPolicy, Location, Progress, RestoreOptions, RestorePlan,
    RestoreStats, Selection,
};
use quorate_client::{Address, Client, ClientOptions, wall_clock_now};
use quorate_model::objects::{
    BucketAcl, BucketConfig, BucketName, CorsRule, Expiration, LifecycleRule, ObjectLabels, ObjectName, ObjectPath,
    PublicReadPolicy,
};
use quorate_protocol::types::TableName;
use serde_json::json;

use crate::clock_skew::{clock_shim, set_clock};
use crate::support::backup::{LARGE_OBJECT_BYTES, Repository, Site, assert_counts, assert_same, id, random_bytes};
use crate::support::pty::{TerminalAction, TerminalSize, run_on_terminal};
use crate::support::{CliCommand, ClusterOptions, Signal, TestCluster, runtime};
use crate::{DEADLINE, wait_for};

#[test]
fn restore_shows_the_same_records_cells_and_object_times() {
    let source = Site::small();
    let target = Site::start(1, 4);
    let repository = Repository::local();
    source.fill_with_every_kind();
    source.create(&repository);
    target.restore(&repository, "latest");
    assert_same(&target.contents(), &source.contents());
    for line in ["record get ann", "row get row --versions 3", "set list ann --table friends"] {
        assert_eq!(target.run(line).text(), source.run(line).text());
    }
    let first_part = |site: &Site| site.s3.request("GET", "/photos/multipart?partNumber=1", None, &[]).expect(206).body;
    assert!(first_part(&target) == first_part(&source));
    assert!(!target.s3.request("GET", "/photos?uploads=", None, &[]).expect(200).to_string().contains("unfinished"));

    // The times also survive a backup of the restored cluster.
    target.create(&repository);
    repository.assert_restores(&source);
}

#[test]
#[ignore = "system"]
fn restored_bucket_is_public_and_expires_objects_only_on_request() {
    let site = Site::small();
    let repository = Repository::local();
    let runtime = runtime();
    let (objects, bucket) = (site.cluster.client(&runtime).objects(), BucketName::new("photos").unwrap());
    let config = || runtime.block_on(objects.bucket_config(&bucket)).unwrap().1;
    let rule = LifecycleRule { is_enabled: true, expiration: Some(Expiration::Days(9)), ..LifecycleRule::default() };
    let (cors, lifecycle) = (vec![CorsRule::default()], vec![rule]);
    let saved = BucketConfig { acl: BucketAcl::PublicRead, cors, lifecycle, ..BucketConfig::default() };
    site.put_object("photos/a", b"a");
    runtime.block_on(objects.configure_bucket(&bucket, |config| config.clone_from(&saved))).unwrap();
    wait_for("the change is audited", || {
        let log = site.cluster.nodes[0].log();
        log.contains(r#""bucket.configure","target":"photos acl=public-read"#).then_some(()).ok_or(log)
    });
    site.create(&repository);
    site.delete_object("photos/a");
    site.delete_object("photos");

    let restore = |flags: &str| site.backup(&repository, &format!("restore latest --yes {flags}")).run().expect_code(0);
    restore("--bucket photos").expect_stderr(&["--exact-bucket-config"]);
    assert_eq!(config().to_string(), "acl=private cors-rules=1 enabled-lifecycle-rules=0");
    for flags in ["--resume --exact-bucket-config", "--existing replace"] {
        restore(flags).expect_stderr(&["may publish or expire"]);
        assert_eq!(config(), saved);
    }
}

#[test]
#[ignore = "system"]
fn restore_five_nodes_into_one() {
    let source = Site::start(5, 8);
    let repository = Repository::local();
    source.fill_with_every_kind();
    source.fill("t", 0..500, 0);
    // Owners that accept writes independently can leave more siblings than a single owner allows.
    let sibling = |n| format!(r#"{{"key":"many","value":"v{n}","context":"c","written_at":"2020-01-01T00:00:00Z"}}"#);
    let siblings: Vec<_> = (0..70).map(sibling).collect();
    source.command("import -").stdin(siblings.join("\n").as_bytes()).run().expect_code(0);
    source.create(&repository);
    repository.assert_restores(&source);
}

#[test]
#[ignore = "system"]
fn one_table_leaves_the_others_alone() {
    let site = Site::small();
    let repository = Repository::local();
    for table in ["cart", "carts", "carts2"] {
        site.run(&format!("table create {table} --versions 3"));
        site.fill(table, 0..10, 0);
    }
    site.put_object("carts/a", b"old");
    site.run("access grant shop read table:carts");
    site.create(&repository);
    site.fill("cart", 5..15, 1);
    site.run("table drop carts2 --yes");
    site.put_object("carts/a", b"new");
    let expected = site.contents();

    site.run("table drop carts --yes");
    let summary = site.restore(&repository, "latest --table carts --existing replace --delete-others");
    assert_counts(&summary, &[("restored", 10), ("deleted", 0)]);
    assert_same(&site.contents(), &expected);

    let target = Site::small();
    target.restore(&repository, "latest --table carts --as monday");
    let renamed: Vec<_> = target.contents().iter().map(|line| line.replace("monday", "carts")).collect();
    assert!(!target.run("access list").text().contains("shop"));
    site.run("table drop cart --yes");
    site.delete_object("carts/a");
    site.delete_object("carts");
    assert_same(&renamed, &site.contents());
    assert_eq!(target.run("keys --table monday").text().lines().count(), 10);
}

#[test]
#[ignore = "system"]
fn live_items_change_only_as_the_options_allow() {
    // A linearizable item is always rewritten, which gives it a new revision.
    for (table, replaced) in [("t", 1), ("t.cas", 3)] {
        let site = Site::small();
        let repository = Repository::local();
        let run = |line: &str| site.command(&format!("{line} --table {table}")).run();
        let write = |lines: [&str; 3]| lines.map(|line| run(line).expect_code(0));
        let values = || ["same", "changed", "deleted", "added"].map(|key| run(&format!("get {key}")).text());
        let restore = |options: &str| site.restore(&repository, &format!("latest --table {table} {options}"));
        write(["put same old", "put changed old", "put deleted old"]);
        site.create(&repository);
        let backed_up = site.contents();
        write(["put changed new", "delete deleted", "put added new"]);

        let attempt = |options: &str| site.backup(&repository, &format!("restore latest {options}")).run();
        attempt("--yes").expect_code(1).expect_stderr(&["--existing"]);
        attempt("--existing replace").expect_code(1).expect_stderr(&["--yes"]);
        attempt("--existing replace --delete-others --dry-run").expect_code(0);
        assert_eq!(values(), ["old", "new", "", "new"]);

        assert_counts(&restore("--existing skip"), &[("restored", 1), ("deleted", 0)]);
        assert_eq!(values(), ["old", "new", "old", "new"]);
        assert_counts(&restore("--existing replace"), &[("restored", replaced), ("deleted", 0)]);
        assert_eq!(values(), ["old", "old", "old", "new"]);
        assert_counts(&restore("--existing replace --delete-others"), &[("deleted", 1)]);
        assert_same(&site.contents(), &backed_up);
    }
}

#[test]
#[ignore = "system"]
fn one_key_is_restored_with_all_its_items() {
    let site = Site::small();
    let repository = Repository::local();
    let run_all = |lines: [&str; 4]| lines.map(|line| site.run(line));
    run_all(["set add ann a", "set add ann b", "set add anna a", "set add anna b"]);
    site.create(&repository);
    run_all(["set remove ann a", "set add ann c", "set remove anna a", "set add anna c"]);
    site.restore(&repository, "latest --table default --key ann --existing replace --delete-others");
    assert_eq!(["set list ann", "set list anna"].map(|line| site.run(line).text()), ["a\nb\n", "b\nc\n"]);

    // A mistyped name must not pass for a successful restore.
    for selection in ["--table typo", "--bucket typo", "--table default --key typo"] {
        let output = site.backup(&repository, &format!("restore latest {selection} --yes")).run();
        assert_ne!(output.expect_stderr(&["typo"]).code, Some(0));
    }
}

#[test]
#[ignore = "system"]
fn one_bucket_or_object_is_restored_into_a_live_cluster() {
    let site = Site::small();
    let repository = Repository::local();
    for path in ["photos/a", "photos/ab", "photos/deleted", "photos2/a"] {
        site.put_object(path, &random_bytes(0, LARGE_OBJECT_BYTES));
    }
    site.create(&repository);
    let old = site.objects("photos");
    for path in ["photos/a", "photos/ab", "photos/new", "photos2/a", "photos2/new"] {
        site.put_object(path, b"new");
    }
    site.delete_object("photos/deleted");
    let (new, others) = (site.objects("photos"), site.objects("photos2"));
    let restore = |options: &str| {
        site.restore(&repository, &format!("latest --bucket photos {options}"));
        site.objects("photos")
    };

    let refused = site.backup(&repository, "restore latest --bucket photos --yes").run();
    refused.expect_code(1).expect_stderr(&["photos", "--existing"]);
    assert_eq!(restore("--as monday"), new);
    assert_eq!(site.objects("monday"), old);
    assert_eq!(restore("--key a --existing replace --delete-others"), [&*old[0], &new[1], &new[2]]);
    assert_eq!(restore("--existing skip"), [&*old[0], &new[1], &old[2], &new[2]]);
    assert_eq!(restore("--existing replace --delete-others"), old);
    assert_eq!(site.objects("photos2"), others);
}

#[test]
#[ignore = "system"]
fn change_of_only_tags_is_backed_up_and_rolled_back() {
    let site = Site::small();
    let repository = Repository::local();
    site.put_object("photos/a", &random_bytes(0, LARGE_OBJECT_BYTES));
    site.create(&repository);
    site.tag_object("photos/a", "saved");
    assert_counts(&site.create(&repository), &[("changed", 1)]);
    assert_eq!(repository.files(".blob").len(), 1, "the bytes are not uploaded again");
    let saved = site.objects("photos");
    site.tag_object("photos/a", "later");
    assert_counts(&site.restore(&repository, "latest --bucket photos --existing skip"), &[("skipped", 1)]);
    site.restore(&repository, "latest --bucket photos --existing replace");
    assert_eq!(site.objects("photos"), saved);
    assert!(site.s3.request("GET", "/photos/a?tagging=", None, &[]).to_string().contains("<Value>saved</Value>"));
}

#[test]
#[ignore = "system"]
fn expired_values_are_skipped_and_counted() {
    let source = Site::small();
    let target = Site::small();
    let repository = Repository::local();
    let mut seconds = 0;
    wait_for("a backup holds values that are about to expire", || {
        // The values must outlast the backup, which takes longer on a busy machine.
        seconds += 1;
        source.run("put mixed stays");
        source.run(&format!("put k v --ttl {seconds}s"));
        source.run(&format!("put mixed expires --sibling --ttl {seconds}s"));
        source.create(&repository);
        source.command("get k").run().check_code(0)
    });
    wait_for("the values expire", || source.command("get mixed").run().check_code(0));
    assert_counts(&target.restore(&repository, "latest"), &[("restored", 1), ("expired", 1)]);
    assert_same(&target.contents(), &source.contents());
}

#[test]
#[ignore = "system"]
fn rollback_deletes_items_whose_saved_values_have_expired() {
    let site = Site::small();
    let repository = Repository::local();
    let mut seconds = 0;
    wait_for("a backup holds values that are about to expire", || {
        // The values must outlast the backup, which takes longer on a busy machine.
        seconds += 1;
        site.run(&format!("put k old --ttl {seconds}s --table t.cas"));
        site.run(&format!("put k old --ttl {seconds}s"));
        let summary = site.create(&repository);
        if summary["items"] == 2 { Ok(()) } else { Err(summary.to_string()) }
    });
    wait_for("the values expire", || site.command("get k").run().check_code(4));
    site.run("put k new --table t.cas");
    site.run("put k new");
    for (options, deleted) in [("replace", 0), ("skip --delete-others", 0), ("replace --delete-others", 2)] {
        let summary = site.restore(&repository, &format!("latest --existing {options}"));
        assert_counts(&summary, &[("expired", 2), ("deleted", deleted)]);
    }
    site.command("get k --table t.cas").run().expect_code(4);
    site.command("get k").run().expect_code(4);
}

#[test]
#[ignore = "system"]
fn killed_restore_resumes_without_duplicates() {
    let source = Site::small();
    let target = Site::small();
    let repository = Repository::local();
    source.fill_with_every_kind();
    source.fill("bulk", 0..3000, 0);
    source.create(&repository);
    let mut restore = target.backup(&repository, "restore latest --yes --rate 200KiB").spawn();
    let restored = || target.run("export --table bulk").item_lines().len();
    wait_for("some items are restored", || if restored() > 0 { Ok(()) } else { Err(restore.log()) });
    restore.kill();
    assert!(restored() < 3000);
    // A restore that is killed between two siblings leaves only the first.
    let siblings = source.run("export --table default").item_lines();
    let first = siblings.iter().find(|line| line.contains("milk")).unwrap();
    target.command("import - --existing replace").stdin(first.as_bytes()).run().expect_code(0);

    target.backup(&repository, "restore latest --yes").run().expect_code(1).expect_stderr(&["--resume"]);
    let summary = target.restore(&repository, "latest --resume");
    assert!(summary["unchanged"].as_u64() > Some(0), "{summary}");
    assert_same(&target.contents(), &source.contents());
}

/// Revisions follow the clock. A released lock has no value, but its fencing tokens must keep increasing too.
#[test]
#[ignore = "system"]
fn revisions_increase_although_the_source_clock_was_ahead() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, ..ClusterOptions::SMALL });
    set_clock(&mut cluster, 0, 24 * 3600);
    let source = Site::launch(cluster, 2);
    let target = Site::small();
    let repository = Repository::local();
    let number = |text: &str| text.trim().parse::<u64>().unwrap();
    let revision = |site: &Site| number(&site.run("get k --table t.cas").stderr.replace("revision:", ""));
    let fence = |site: &Site| number(&site.run("lock job -- printenv QUORATE_FENCE").text());
    source.run("put k v --table t.cas");
    source.run("put ordinary v");
    source.cluster.put_object("photos/cat", b"cat").unwrap();
    fence(&source);
    source.create(&repository);
    // Only the revisions differ from the first backup.
    source.run("put k v --table t.cas");
    let (old_revision, old_fence) = (revision(&source), fence(&source));
    source.create(&repository);
    assert!(fence(&target) < old_fence, "the clock of the source is not ahead");

    assert_counts(&target.restore(&repository, "latest"), &[("restored", 3), ("adjusted_times", 3)]);
    let restored = revision(&target);
    assert!(restored > old_revision && fence(&target) > old_fence);
    target.run(&format!("put k new --table t.cas --if-revision {restored}"));
    let overwritten = revision(&target);
    target.restore(&repository, "latest --existing replace");
    assert!(restored < overwritten && overwritten < revision(&target));
}

#[test]
#[ignore = "system"]
fn text_from_users_is_escaped_unless_it_is_piped_data() {
    let text = "\x1b[2J\u{9b}2J\u{202e}\nforged";
    let site = Site::small();
    let repository = Repository::local();
    let runtime = runtime();
    let objects = site.cluster.client(&runtime).objects();
    site.put_object("photos/a", text.as_bytes());
    let policy = PublicReadPolicy { patterns: vec![text.to_owned()], ..PublicReadPolicy::default() };
    let bucket = BucketName::new("photos").unwrap();
    runtime.block_on(objects.configure_bucket(&bucket, |config| config.policy = Some(policy.clone()))).unwrap();
    site.run(&format!("put k {text}"));
    site.create(&repository);
    let assert_escaped = |output: &str| {
        let is_raw = ["\x1b[2J", "\u{9b}", "\u{202e}"].iter().any(|raw| output.contains(raw));
        assert!(output.contains("202e") && !is_raw, "{output:?}");
    };

    let plan = site.backup(&repository, "restore latest --existing replace --dry-run").run().expect_code(0);
    assert_escaped(&plan.stderr);
    assert!(!plan.stderr.contains("\nforged"), "{plan}");
    for failing in ["import", "get k --timeout"] {
        assert_escaped(&site.command(&format!("{failing} {text}")).run().stderr);
    }
    for line in ["get k", "range k", "export --table default"] {
        let piped = site.run(line).text();
        // A listing quotes a value that has a line break.
        if line == "range k" {
            assert_escaped(&piped);
            assert_eq!(piped.lines().count(), 1, "{piped:?}");
        } else {
            assert!(piped.contains("\u{9b}2J\u{202e}"), "{line}");
        }
        let arguments: Vec<_> = ["--profile", "admin.toml"].into_iter().chain(line.split(' ')).collect();
        let terminal = TerminalSize { columns: 80, rows: 24 };
        assert_escaped(
            &run_on_terminal(terminal, &site.cluster.path(""), &arguments, &[], TerminalAction::Wait).output,
        );
    }
}

/// The expected state is the same if the restore is faster than the application. The rate limit makes that unlikely.
#[test]
#[ignore = "system"]
fn skipping_restore_keeps_the_writes_and_deletes_made_during_it() {
    let site = Site::small();
    let repository = Repository::local();
    site.run("table create lww --conflicts lww");
    let items = ["t", "lww", "t.cas"].map(|table| ["a", "b"].map(|key| format!("{key} --table {table}"))).concat();
    for item in &items {
        site.run(&format!("put {item} saved"));
    }
    site.create(&repository);

    let mut restore = site.backup(&repository, "restore latest --existing skip --yes --rate 2KiB").spawn();
    restore.wait_for_log("restoring backup");
    restore.signal(Signal::STOP);
    for line in items.iter().map(|item| format!("delete {item}")) {
        site.run(&line);
    }
    restore.signal(Signal::CONT);
    assert!(restore.wait().success(), "{}", restore.log());
    for item in &items {
        site.command(&format!("get {item}")).run().expect_code(4);
    }
    assert_counts(&site.restore(&repository, "latest --existing skip"), &[("restored", 6), ("concurrent", 0)]);
}

/// Restores the latest backup with `--existing skip`, and calls `interfere` between the plan and its execution.
fn restore_with_interference(
    site: &Site,
    repository: &Repository,
    interfere: impl FnOnce(),
) -> anyhow::Result<RestoreStats> {
    let runtime = runtime();
    let options = ClientOptions::new(site.cluster.addresses(), site.cluster.credentials("ops"));
    let client = runtime.block_on(Client::connect(options))?;
    let progress = Progress::default();
    let cluster = Cluster::new(&client, &progress, None, DEADLINE);
    let key = BackupKey::load(&repository.dir.path().join("backup.key"))?;
    let location = Location::Directory(repository.path(""));
    let repository = runtime.block_on(quorate_backup::Repository::open(location, Some(key), |_| {}))?;
    let backup = runtime.block_on(repository.latest(&mut Defects::default()))?.expect("there is a backup");
    let options = RestoreOptions {
        selection: None,
        existing: ExistingPolicy::Skip,
        delete_others: false,
        partial: false,
        exact_bucket_config: false,
    };
    let plan = runtime.block_on(RestorePlan::new(&cluster, &repository, backup, options))?;
    interfere();
    runtime.block_on(plan.revalidate())?;
    Ok(runtime.block_on(plan.execute())?.0)
}

#[test]
#[ignore = "system"]
fn restore_is_refused_if_a_table_gets_data_or_settings_after_the_plan() {
    let source = Site::small();
    let target = Site::small();
    let repository = Repository::local();
    source.run("table create sessions --ttl 1h");
    source.run("put k v --table carts");
    source.create(&repository);
    for (line, change) in [("put k v --table sessions", "data"), ("table create carts --conflicts lww", "settings")] {
        let error = restore_with_interference(&target, &repository, || drop(target.run(line))).unwrap_err();
        assert!(error.to_string().contains(&format!("{change} since the plan")), "{error}");
    }
}

#[test]
#[ignore = "system"]
fn skipping_restore_keeps_the_deletes_of_objects_but_ignores_failed_writes() {
    let site = Site::small();
    let repository = Repository::local();
    let deleted = ["photos/existing", "photos/rewritten", "photos/absent", "gone/a"];
    for path in deleted.into_iter().chain(["photos/lost"]) {
        site.put_object(path, &random_bytes(0, 50_000));
    }
    let runtime = runtime();
    let objects = site.cluster.client(&runtime).objects();
    let bucket = BucketName::new("photos").unwrap();
    let set_cors = |rules| {
        let edit = |config: &mut BucketConfig| config.cors = vec![CorsRule::default(); rules];
        runtime.block_on(objects.configure_bucket(&bucket, edit)).unwrap();
    };
    set_cors(1);
    site.create(&repository);
    set_cors(0);
    for path in ["photos/rewritten", "photos/absent", "photos/lost", "gone/a"] {
        site.delete_object(path);
    }
    let stats = restore_with_interference(&site, &repository, || {
        site.put_object("photos/rewritten", b"new");
        for path in deleted.into_iter().chain(["gone"]) {
            site.s3.request("DELETE", &format!("/{path}"), None, b"").expect(204);
        }
        set_cors(2);
        set_cors(0);
        site.s3.request_with("PUT", "/photos/lost", Some(("if-match", "\"other\"")), b"new").expect(404);
        let name = ObjectName::new("lost").unwrap();
        let upload = runtime
            .block_on(objects.create_upload(ObjectPath::new(&bucket, &name), ObjectLabels::default(), None))
            .unwrap();
        runtime.block_on(objects.abort(ObjectPath::new(&bucket, &name), upload)).unwrap();
    });
    let stats = stats.unwrap();
    assert_eq!((stats.restored, stats.concurrent), (1, 4));
    for path in deleted.into_iter().chain(["gone"]) {
        site.s3.request("GET", &format!("/{path}"), None, b"").expect(404);
    }
    assert!(site.s3.request("GET", "/photos/lost", None, b"").expect(200).body == random_bytes(0, 50_000));
    assert!(runtime.block_on(objects.bucket_config(&bucket)).unwrap().1.is_default());
    assert_counts(&site.restore(&repository, "latest --existing skip"), &[("restored", 4), ("concurrent", 0)]);
}

#[test]
#[ignore = "system"]
fn plan_names_missing_items_and_refuses_to_delete_them() {
    let site = Site::small();
    let repository = Repository::local();
    site.run("put k v --table unreadable");
    site.run("put k v --table intact");
    let first = id(&site.create(&repository));
    let runtime = runtime();
    let client = site.cluster.client(&runtime);
    let progress = Progress::default();
    let cluster = Cluster::new(&client, &progress, None, DEADLINE);
    let key = BackupKey::load(&repository.dir.path().join("backup.key")).unwrap();
    let opened = quorate_backup::Repository::open(Location::Directory(repository.path("")), Some(key), |_| {});
    let opened = runtime.block_on(opened).unwrap();
    for (table, count, is_refused) in [("unreadable", 1, true), ("intact", 1, false), ("intact", 2, true)] {
        let mut backup = runtime.block_on(opened.latest(&mut Defects::default())).unwrap().unwrap();
        let item = json!({ "collection": "table unreadable", "name": "other", "reason": "", "last_backup": backup.id });
        backup.missing = serde_json::from_value(json!({ "count": count, "listed": [item], "kept": [] })).unwrap();
        let source = Collection::Table(TableName::new(table.into()).unwrap());
        let options = RestoreOptions {
            selection: Some(Selection { target: source.clone(), source, key: None }),
            existing: ExistingPolicy::Replace,
            delete_others: true,
            partial: false,
            exact_bucket_config: false,
        };
        let error = runtime.block_on(RestorePlan::new(&cluster, &opened, backup, options)).err();
        assert_eq!(error.map(|error| error.to_string().contains("--delete-others")), is_refused.then_some(true));
        assert_eq!(progress.take_warnings().iter().any(|warning| warning.contains(&first)), table == "unreadable");
    }
    let plan = site.backup(&repository, "restore latest --existing skip --dry-run").run().expect_code(0).text();
    assert!(plan.contains("is a snapshot of"), "{plan}");
}

#[test]
fn no_restore_or_import_replaces_or_deletes_a_held_lock() {
    let site = Site::small();
    let repository = Repository::local();
    let runtime = runtime();
    let client = site.cluster.client(&runtime);
    for line in ["put saved v", "put released v", "delete released"] {
        site.run(&format!("{line} --table t.cas"));
    }
    let export = site.run("export --table t.cas").stdout;
    site.create(&repository);
    site.run("delete saved --table t.cas");
    let addresses =
        ["saved", "released", "new"].map(|key| Address::new("t.cas".into(), key.into(), "".into()).unwrap());
    let _guards = addresses.clone().map(|address| runtime.block_on(client.lock(address).acquire()).unwrap());

    let summary = site.restore(&repository, "latest --existing replace --delete-others");
    assert_counts(&summary, &[("locks", 3), ("restored", 0), ("deleted", 0)]);
    site.command("import - --existing replace").stdin(&export).run().expect_code(0).expect_stderr(&["kept 1 lock"]);
    for address in addresses {
        let read = runtime.block_on(client.get(address).send()).unwrap();
        assert!(read.single().is_some_and(|value| quorate_model::registers::is_held_lock(&value.bytes)), "{read:?}");
    }
}

#[test]
#[ignore = "system"]
fn commands_use_the_clusters_time_whatever_the_local_clock() {
    let site = Site::small();
    let repository = Repository::local();
    let run_ahead = |command: CliCommand| {
        let command = command.env("LD_PRELOAD", clock_shim(&site.cluster));
        command.env("WALL_CLOCK_AHEAD", (2 * 24 * 3600).to_string()).run().expect_code(0)
    };
    run_ahead(site.command("put k v --ttl 1d"));
    let export = run_ahead(site.command("export --table default")).stdout;
    run_ahead(site.backup(&repository, "create"));
    run_ahead(site.backup(&repository, "restore latest --existing replace --delete-others --yes"));
    site.run("get k");
    site.run("delete k");
    run_ahead(site.command("import -").stdin(&export)).expect_stderr(&["1 stored"]);

    run_ahead(site.command("access token add app --expires 1h"));
    assert!(run_ahead(site.command("audit --since 1h")).text().contains("token"));
    // No date is that of the wrong clock.
    let wrong = quorate_protocol::types::WallTime::from_millis(wall_clock_now().as_millis() + 2 * 24 * 3_600_000);
    let date = quorate_model::json::format_time(wrong)[..10].to_owned();
    for listing in [site.run("access token list --json"), repository.run("list --json")] {
        assert!(!listing.text().contains(&date) && !listing.text().contains(&date.replace('-', "")), "{listing}");
    }
}
