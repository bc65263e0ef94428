//! Tests of strict tables, reserved names and the cluster settings for tables.

use quorate_protocol::types::TableName;
use serde_json::json;

use crate::access::{add_carol, as_carol};
use crate::access_web::http_client;
use crate::formats::{assert_prints, call};
use crate::support::backup::{Repository, Site};
use crate::support::{ClusterOptions, TestCluster};
use crate::wait_for;

#[track_caller]
fn assert_refused(site: &Site, line: &str, reason: &str) {
    let output = site.command(line).run();
    assert!(output.stderr.contains("error") && output.stderr.contains(reason), "no {reason:?} in\n{output}");
}

#[test]
fn table_quorum_overrides_the_cluster_default_in_every_api() {
    let site = Site::small();
    let http = site.cluster.http(0);
    site.run("put k v --table t -w 1");
    assert_prints(site.command("table set t --quorum strict"), "the guarantee begins now");
    site.run("table set t --ttl 1h");
    for line in ["put k v -w 1", "delete k -w 1", "get k -r 1", "range k -r 1", "scan -r 1"] {
        assert_refused(&site, &format!("{line} --table t"), "table t is strict");
    }
    http.get("/v1/kv/t/k?r=1").expect_error(400, "bad_input", &["at least 2"]);
    http.get("/v1/kv/t/k?quorum=sloppy").expect(200);
    http.get("/v1/kv/other/k?r=1").expect(404);

    assert_prints(site.command("cluster set table_quorum=strict"), "the guarantee begins now");
    http.get("/v1/kv/other/k?r=1").expect(400);
    for (quorum, applied, status) in [("sloppy", "sloppy", 200), ("default", "strict", 400)] {
        site.run(&format!("table set t --quorum {quorum}"));
        assert_eq!(http.get("/v1/tables/t").json()["quorum"], applied);
        assert_eq!(site.run("table list --json").json()["tables"]["t"]["quorum"], applied);
        http.get("/v1/kv/t/k?r=1").expect(status);
    }
    assert_refused(&site, "cluster set table_quorum=sloppy", "--allow-stale-reads");
}

#[test]
fn write_starts_no_table_that_is_similar_to_a_configured_one() {
    let site = Site::small();
    site.run("put k v --table sessions~2");
    site.run("table create sessions~16 --ttl 1h");
    for line in ["put k v --table sessions", "add k 1 --table sessions.cas", "set add k v --table sessions~4"] {
        assert_refused(&site, line, "use the name sessions~16");
    }
    site.cluster.http(0).put("/v1/kv/sessions/k", None, b"v").expect_error(400, "bad_input", &["sessions~16"]);
    site.fill("sessions~2", 0..20, 0);
    site.run("table drop sessions~2 --yes");
    assert_refused(&site, "put k v --table sessions~2", "use the name sessions~16");
    site.run("table create sessions.cas");
    site.run("add k 1 --table sessions.cas");
    for line in ["put k v --table d", "table drop d --yes", "table create d~16"] {
        site.run(line);
    }
    assert_refused(&site, "put k v --table d", "use the name d~16");

    site.run("put k v --table carts");
    assert_refused(&site, "cluster set implicit_tables=off", "for carts");
    site.run("table create carts");
    site.run("cluster set implicit_tables=off");
    assert_refused(&site, "put k v --table cart", "quorate table create cart");
    site.run("put k v --table carts");
    site.put_object("photos/cat", b"internal tables need no settings");
}

/// `carol` has only the table `shop`, and `app` can write and see all tables.
#[test]
#[ignore = "system"]
fn settings_neither_reserve_nor_reveal_a_table_without_a_grant() {
    let site = Site::small();
    add_carol(&site.cluster);
    site.run("access grant carol admin table:shop");
    let carol = http_client(&site.cluster, "carol");
    carol.put("/v1/tables/shop", None, b"{}").expect(200);
    as_carol(&site.cluster, "table set shop --ttl 1h").expect_code(0);
    for table in TableName::new("shop".into()).unwrap().similar_names() {
        site.cluster.http(0).put(&format!("/v1/kv/{table:?}/k"), None, b"v").expect(200);
        site.run(&format!("table drop {table:?} --yes"));
    }

    site.run("access grant carol write table:cart");
    site.run("table create cart~16");
    carol.put("/v1/kv/cart/k", None, b"v").expect(200);
    site.run("table drop cart --yes");
    site.run("cluster set implicit_tables=off");
    let refused = as_carol(&site.cluster, "put k v --table cart").expect_stderr(&["cart was not created"]);
    assert!(!refused.stderr.contains("cart~16"), "{refused}");
}

#[test]
#[ignore = "system"]
fn restore_and_import_keep_the_quorum_and_tables_with_similar_names() {
    let source = Site::small();
    for line in ["put k v --table t.cas", "put k v --table u", "table create t --quorum strict", "put k v --table t"] {
        source.run(line);
    }
    source.run("cluster set table_quorum=strict");
    let repository = Repository::local();
    source.create(&repository);
    let export = source.run("export");
    for implicit_tables in ["on", "off"] {
        let [restored, imported] = [(); 2].map(|()| Site::small());
        for site in [&restored, &imported] {
            site.run(&format!("cluster set implicit_tables={implicit_tables}"));
        }
        restored.restore(&repository, "latest");
        assert_eq!(restored.run("cluster settings --json").json()["table_quorum"]["value"], json!("strict"));
        imported.command("import -").stdin(&export.stdout).run().expect_code(0);
        for site in [&restored, &imported] {
            assert_prints(site.command("export --table t"), r#""quorum":"strict""#);
            assert_eq!(site.run("export").item_lines().len(), 3);
        }
    }
}

#[test]
#[ignore = "system"]
fn table_created_with_the_cluster_reserves_its_similar_names() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, partitions: 2, ..ClusterOptions::SMALL });
    cluster.start_node(0);
    cluster.create_with(&["--table", "t=lww"]).expect_code(0);
    wait_for("the names are reserved", || {
        let tables = call(&cluster, 0, async |admin| admin.tables().await)?;
        if tables.needs_reservation() { Err(format!("{tables:?}")) } else { Ok(()) }
    });
    cluster.as_admin("put k v --table t~4").expect_stderr(&["use the name t,"]);
}
