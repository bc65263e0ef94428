//! Frequent backups: `backup run`, retention by age, `restore --before` and the runbook's "Undoing a mistake".

use std::process::{Command, Stdio};

use serde_json::{Value as Json, json};

use crate::backup_repository::flip_bit;
use crate::backup_status::record;
use crate::clock_skew::{clock_shim, set_clock};
use crate::support::backup::{Repository, Site, assert_same, id};
use crate::{poll, wait_for};

/// Restarts the only node of `site` with a clock that is `days` ahead.
pub(crate) fn advance_to_day(site: &mut Site, days: i64) {
    site.cluster.nodes[0].kill();
    set_clock(&mut site.cluster, 0, days * 24 * 3600);
    site.cluster.start_node(0);
    site.cluster.wait_all_ready();
}

fn recovery_point(backup: &Json) -> &str {
    backup["recovery_point"].as_str().expect("a backup has a recovery point")
}

#[test]
#[ignore = "system"]
fn commands_of_the_runbook_undo_each_mistake() {
    let site = Site::small_with_dynamodb();
    let client = site.cluster.dynamodb_clients("app", "admin dynamodb:*").remove(0);
    let repository = Repository::local();
    let item = |state: &str| json!({ "id": { "S": "1" }, "state": { "S": state } });
    let put = |table: &str, state| client.call("PutItem", json!({ "TableName": table, "Item": item(state) })).unwrap();
    for table in ["Orders", "Invoices"] {
        client.create_table(table);
        put(table, "good");
    }
    site.fill("carts", 0..5, 0);
    site.fill("prices", 0..5, 0);
    for name in ["2026/a", "2026/b", "logo"] {
        site.put_object(&format!("photos/{name}"), b"old");
    }
    let contents = || site.contents_of(|name| ["carts", "prices", "photos"].contains(&name));
    site.create(&repository);
    site.put_object("photos/logo", b"written after the backup");
    let expected = contents();

    site.run("table drop carts --yes");
    client.call("DeleteTable", json!({ "TableName": "Orders" })).unwrap();
    site.fill("prices", 3..8, 1);
    put("Invoices", "bad");
    site.delete_object("photos/2026/a");
    site.delete_object("photos/2026/b");
    wait_for("the table is deleted", || match client.call("DescribeTable", json!({ "TableName": "Orders" })) {
        Ok(table) => Err(table.to_string()),
        Err(_) => Ok(()),
    });
    // The schedule continues, so the newest backup has the mistakes.
    let later = site.create(&repository);

    let runbook = include_str!("../../src/docs/operate/runbook.md");
    let section = runbook.split("\n## Undoing a mistake\n").nth(1).unwrap().split("\n## ").next().unwrap();
    for line in section.lines().filter_map(|line| line.strip_prefix("quorate backup ")) {
        let line = line.replace("14:05Z", recovery_point(&later));
        site.backup(&repository, &line).arg("--yes").run().expect_code(0);
    }
    assert_same(&contents(), &expected);
    for (table, state) in [("Orders", "good"), ("InvoicesOld", "good"), ("Invoices", "bad")] {
        assert_eq!(client.call("Scan", json!({ "TableName": table })).unwrap()["Items"], json!([item(state)]));
    }
}

#[test]
#[ignore = "system"]
fn before_selects_the_newest_earlier_backup_or_is_refused() {
    let site = Site::small();
    let repository = Repository::local();
    let [first, second, third] = [(); 3].map(|()| site.create(&repository));
    let restore = |time: &str| site.backup(&repository, &format!("restore --dry-run --before {time}")).run();
    let plan = restore(recovery_point(&third)).expect_code(0).text();
    assert!(plan.contains(&id(&second)) && plan.contains(recovery_point(&second)), "{plan}");
    restore(recovery_point(&first)).expect_code(1).expect_stderr(&["the oldest recovery point"]);
    restore("14:05").expect_code(2).expect_stderr(&["with a zone"]);
    restore("9999-01-01T00:00Z").expect_code(2).expect_stderr(&["after the cluster's time"]);
    restore("1s latest").expect_code(2).expect_stderr(&["cannot be used with"]);
    restore("1s --resume").expect_code(2).expect_stderr(&["the ID"]);

    flip_bit(&repository.path(&format!("backups/{}", id(&second))));
    let fourth = site.create(&repository);
    let plan = restore(recovery_point(&fourth)).expect_code(0).expect_stderr(&["warning", &id(&second)]).text();
    assert!(plan.contains(&id(&third)), "{plan}");
    flip_bit(&repository.path(&format!("backups/{}", id(&fourth))));
    wait_for("the corrupt backup is a candidate", || restore("0s").check_code(1));
    restore("0s").expect_stderr(&["unusable", &id(&fourth)]);

    Site::small().create(&repository);
    let last = site.create(&repository);
    restore(recovery_point(&last)).expect_code(1).expect_stderr(&["of 2 clusters"]);
}

#[test]
#[ignore = "system"]
fn run_backs_up_when_due_and_prunes_after_the_first_backup_of_a_day() {
    let mut site = Site::small();
    let repository = Repository::local();
    let run = |site: &Site| site.backup(&repository, "run --keep-last 1").run().expect_code(0).text();
    // A record that any reader can write must not stop the schedule.
    record(&site.cluster, "ops", repository.path("").to_str().unwrap().trim_end_matches('/'), "planted", 0).unwrap();
    assert!(run(&site).contains("kept 1 backup"));
    assert_eq!(run(&site), "");

    let backups = site.run("status --json").json()["backups"].take();
    assert!(backups[0]["snapshot"] == true && backups[1].is_null(), "{backups}");
    site.run("cluster set backup_interval=2h");
    wait_for("the metric follows the setting", || {
        match site.cluster.http(0).metric("quorate_backup_interval_seconds") {
            seconds if seconds > 7_000.0 => Ok(()),
            seconds => Err(seconds.to_string()),
        }
    });
    assert_eq!(run(&site), "");
    assert_eq!(repository.ids().len(), 1);

    advance_to_day(&mut site, 1);
    assert!(run(&site).contains("removed backup"));
    assert_eq!(repository.ids().len(), 1);
    site.backup(&repository, "run --dry-run").run().expect_code(2);
}

#[test]
#[ignore = "system"]
fn keep_within_counts_from_the_newest_backup_unless_that_is_in_the_future() {
    let mut site = Site::small();
    let repository = Repository::local();
    site.create(&repository);
    advance_to_day(&mut site, 2);
    let newest = id(&site.create(&repository));
    repository.run("prune --keep-within 24h");
    assert_eq!(repository.ids().len(), 2);

    let prune = repository.command("prune --keep-within 24h").env("LD_PRELOAD", clock_shim(&site.cluster));
    prune.env("WALL_CLOCK_AHEAD", (100 * 24 * 3600).to_string()).run().expect_code(0);
    assert_eq!(repository.ids(), [newest]);
    repository.command("prune --keep-within 0s").run().expect_code(2);
}

/// Regression test: the memory of a long backup kept growing toward the limit of its container.
#[test]
fn backup_commands_use_no_transparent_huge_pages() {
    // The command waits for its key until its input is closed.
    let arguments = ["backup", "list", "--repository", "none", "--key-file", "/dev/stdin"];
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let mut child = command.args(arguments).stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    poll("huge pages are disabled", || std::fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap())
        .until(|status| status.contains("THP_enabled:\t0"));
    child.wait().unwrap();
}
