//! Healing and changes of the replication factor, under checked load on all APIs.

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use quorate_client::{Client, WatchEvent};
use quorate_report::findings::FindingKind::{self, *};
use serde_json::json;

use crate::findings::wait_for_agreement;
use crate::full_disk::SmallDisk;
use crate::readiness::wait_for_readyz;
use crate::rebalance::{change, cluster_command, progress};
use crate::resource_faults::{load_shim, set_rule};
use crate::support::backup::{LARGE_OBJECT_BYTES, Repository, Site, random_bytes};
use crate::support::flood::StopOnDrop;
use crate::support::{ClusterOptions, ProxiedCluster, StrictWorkload, TestCluster, address, path_string, runtime};
use crate::{DEADLINE, poll_slowly, wait_for, wait_for_slowly};

/// The findings that one death and return go through.
pub(crate) const STAGES: [FindingKind; 4] = [HealingReady, NodeOut, HealingUnavailable, NodeReturning];
const PARTITIONS: u32 = 16;
/// The pause that keeps the load from using a whole core.
const ROUND_PAUSE: Duration = Duration::from_millis(250);

/// Starts five nodes with data. They have a file system of their own, because that of the host may be over 80% full.
fn five_nodes(disk: &SmallDisk) -> Site {
    five_nodes_with(disk, |_| {})
}

fn five_nodes_with(disk: &SmallDisk, prepare: fn(&mut TestCluster)) -> Site {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 5, ..ClusterOptions::SMALL });
    for (number, node) in (1..).zip(&mut cluster.nodes) {
        node.set_env("QUORATE_DATA_DIR", path_string(&disk.path(&format!("n{number}"))));
    }
    cluster.enable_dynamodb();
    prepare(&mut cluster);
    let site = Site::launch(cluster, PARTITIONS);
    site.fill("t", 0..500, 0);
    site
}

fn mount() -> Option<SmallDisk> {
    SmallDisk::mount_with("size=2g")
}

fn wait_for_findings(site: &Site, kinds: &[FindingKind]) -> String {
    wait_for_agreement(&site.cluster, "admin.toml", &[0], kinds)
}

/// Waits until the `nodes` alone have `replicas` copies of every partition, in even shares.
fn wait_for_copies(site: &Site, nodes: &[usize], replicas: u32) {
    let share = f64::from(PARTITIONS * replicas) / nodes.len() as f64;
    wait_for_slowly("all copies are in place", || {
        let counts: Vec<_> = nodes.iter().map(|node| site.cluster.http(*node).metric("quorate_partitions")).collect();
        let is_done = || site.command("cluster progress --json --timeout 1s").run().json()["done"] == true;
        if counts.iter().all(|count| (count - share).abs() < 1.0) && is_done() {
            Ok(())
        } else {
            Err(format!("{counts:?}"))
        }
    });
}

/// Runs `steps` while every kind of client writes and reads its writes. No request may fail, and a watch must see each
/// round. `steps` gets a function that makes a backup and waits for more rounds.
fn with_load(site: &mut Site, steps: impl FnOnce(&mut Site, &dyn Fn(&Site))) {
    let runtime = runtime();
    let client = site.cluster.client(&runtime);
    let dynamodb = site.cluster.dynamodb_clients("app", "admin dynamodb:*").remove(0);
    let s3 = site.s3.clone();
    let strict = StrictWorkload::new();
    let repository = Repository::local();
    dynamodb.create_table("Rounds");
    site.put_object("photos/cat", b"");
    site.run("table create rounds --quorum strict");
    let stop = AtomicBool::new(false);
    let rounds = AtomicU64::new(0);
    let load = async {
        let mut watch = client.watch(address("rounds", "k").table()).start().expect("the table is valid");
        watch.next().await.expect("the watch did not begin");
        while !stop.load(Ordering::Relaxed) {
            let round = rounds.fetch_add(1, Ordering::Relaxed);
            let key = round.to_string();
            strict.run_operation(&client).await.expect("a strict request failed");
            write_and_read(&client, "counts.cas", &key).await;
            write_and_read(&client, "rounds", &key).await;
            let item = address("rounds", &key);
            while !matches!(watch.next().await.expect("the watch failed"), WatchEvent::Change(it) if it.address == item)
            {
            }

            let content = random_bytes(round, LARGE_OBJECT_BYTES);
            s3.request("PUT", "/photos/cat", None, &content).expect(200);
            assert!(s3.request("GET", "/photos/cat", None, b"").expect(200).body == content);
            let item = json!({ "id": { "S": key } });
            dynamodb.call("PutItem", json!({ "TableName": "Rounds", "Item": item })).expect("PutItem failed");
            let read = dynamodb.call("GetItem", json!({ "TableName": "Rounds", "Key": item })).expect("GetItem failed");
            assert_eq!(read["Item"], item);
            tokio::time::sleep(ROUND_PAUSE).await;
        }
    };
    thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        let worker = scope.spawn(|| runtime.block_on(load));
        let advance = |site: &Site| {
            let goal = rounds.load(Ordering::Relaxed) + 3;
            assert_eq!(site.create(&repository)["snapshot"], true);
            wait_for("the load advances", || {
                assert!(!worker.is_finished(), "the load has failed");
                (rounds.load(Ordering::Relaxed) >= goal).then_some(()).ok_or_else(String::new)
            });
        };
        advance(site);
        steps(site, &advance);
        advance(site);
    });
    strict.check_all_keys(&client, &runtime);
    assert_eq!(site.run("export --table t").text().matches("\"key\"").count(), 500);
    repository.run("verify --read-data");
}

async fn write_and_read(client: &Client, table: &str, key: &str) {
    client.put(address(table, key), "v").timeout(DEADLINE / 4).send().await.expect("a put failed");
    let read = client.get(address(table, key)).timeout(DEADLINE / 4).send().await.expect("a get failed");
    assert_eq!(read.values.len(), 1, "{key} of {table}");
}

#[test]
#[ignore = "long"]
fn replication_factor_changes_under_load_without_a_failed_request() {
    let Some(disk) = mount() else { return };
    let mut site = five_nodes(&disk);
    let refuses =
        |site: &Site, line: &str, reason: &str| drop(site.command(line).run().expect_code(1).expect_stderr(&[reason]));
    refuses(&site, "cluster change --replicas 6", "need 6 nodes");
    refuses(&site, "cluster change --replicas 1", "--allow-fewer-copies");
    site.run("cluster set write_quorum=3");
    refuses(&site, "cluster change --replicas 5", "write_quorum=majority");
    site.run("cluster set write_quorum=2 heal_after=never");
    let plan = site.run("cluster change --replicas 5").text();
    assert!(
        plan.contains("survived: 1 -> 2")
            && plan.contains("r=2&w=2")
            && plan.contains("not be rebuilt")
            && !plan.contains("do_not_overlap"),
        "{plan}"
    );

    let all = [0, 1, 2, 3, 4];
    with_load(&mut site, |site, advance| {
        for replicas in [1, 3, 5] {
            change(&site.cluster, &["--replicas", &replicas.to_string(), "--allow-fewer-copies"]);
            advance(site);
            wait_for_copies(site, &all, replicas);
        }
        assert_eq!(site.cluster.status(0)["write_quorum"], 3);
        (3..5).for_each(|node| site.cluster.nodes[node].kill());
        advance(site);
        // Regression test: the sets of three with both of these nodes became pending, and had no quorum.
        wait_for("the others have noticed", || {
            let status = |node| site.cluster.http(node).metric("quorate_members{state=\"unreachable\"}");
            (0..3).all(|node| status(node) > 1.0).then_some(()).ok_or_else(String::new)
        });
        assert!(site.run("cluster undo --timeout 1s").text().contains("from 5 replicas to 3"));
        advance(site);
        (3..5).for_each(|node| site.cluster.start_node(node));
        wait_for_copies(site, &all, 3);
    });
}

#[test]
#[ignore = "system"]
fn dead_node_is_healed_so_that_a_second_death_fails_no_request() {
    let Some(disk) = mount() else { return };
    let mut site = five_nodes(&disk);
    site.run("cluster set heal_after=5s");
    wait_for_findings(&site, &[HealingReady]);
    with_load(&mut site, |site, advance| {
        site.cluster.nodes[4].kill();
        advance(site);
        wait_for_copies(site, &[0, 1, 2, 3], 3);
        let status = wait_for_findings(site, &[NodeOut, HealingUnavailable]);
        assert!(status.contains("n5 is out since ") && !status.contains("critical"), "{status}");
        site.command("cluster undo").run().expect_code(1).expect_stderr(&["healing has committed it"]);
        wait_for_slowly("the fallbacks have delivered the hints for n5", || {
            let hints: Vec<_> = (0..4).map(|node| site.cluster.http(node).metric("quorate_hints_pending")).collect();
            if hints.iter().sum::<f64>() == 0.0 { Ok(()) } else { Err(format!("{hints:?}")) }
        });

        site.cluster.nodes[3].kill();
        advance(site);
        let status = wait_for_findings(site, &[HealingBlocked]);
        assert!(status.contains("over a quarter") && !status.contains("no_quorum"), "{status}");
        for name in ["n4", "n5"] {
            let removal = site.command(&format!("cluster change --remove {name} --dead --timeout 1s")).run();
            removal.expect_code(1).expect_stderr(&["sloppy"]);
        }

        site.run("cluster pause --timeout 1s");
        (3..5).for_each(|node| site.cluster.start_node(node));
        wait_for_findings(site, &[NodeReturning]);
        site.run("cluster resume");
        wait_for_copies(site, &[0, 1, 2, 3, 4], 3);
    });
    site.run("audit").expect_stdout(&["n5 out", "n5 back"]);
}

/// The node has the lowest ID, so another member must take over its decisions.
#[test]
#[ignore = "system"]
fn idle_node_with_a_hung_disk_goes_out_and_returns_once_the_disk_works() {
    let Some(disk) = mount() else { return };
    let site = five_nodes_with(&disk, load_shim);
    let expected = site.contents();
    site.run("cluster set heal_after=5s");
    let status = site.cluster.status(0);
    let first = status["nodes"].as_array().unwrap().iter().min_by_key(|node| node["id"].as_str()).unwrap();
    let name = first["name"].as_str().unwrap();
    let hung = (0..5).find(|node| name == format!("n{}", node + 1)).unwrap();
    set_rule(&site.cluster, hung, Some(&format!("hang fsync /{name}/")));
    let others: Vec<_> = (0..5).filter(|node| *node != hung).collect();
    wait_for_slowly("the copies are rebuilt", || {
        let status = site.command("status --check").run();
        let is_rebuilt = status.text().contains("because its data disk hung") && !status.text().contains("(healing)");
        if is_rebuilt && status.code == Some(0) { Ok(()) } else { Err(status.to_string()) }
    });
    let copies: f64 = others.iter().map(|node| site.cluster.http(*node).metric("quorate_partitions")).sum();
    assert!(copies >= f64::from(3 * PARTITIONS), "{copies}");

    set_rule(&site.cluster, hung, None);
    wait_for_copies(&site, &[0, 1, 2, 3, 4], 3);
    assert_eq!(site.contents(), expected);
    site.run("audit").expect_stdout(&[&format!("{name} out because its data disk")]);
}

#[test]
#[ignore = "system"]
fn first_node_returns_in_place_of_a_dead_receiver() {
    let Some(disk) = mount() else { return };
    let mut site = five_nodes(&disk);
    let expected = site.contents();
    site.run("cluster set heal_after=5s");
    site.cluster.nodes[4].kill();
    site.cluster.nodes[3].wait_for_log("automatic healing");
    site.cluster.nodes[3].kill();
    site.cluster.start_node(4);
    wait_for_copies(&site, &[0, 1, 2, 4], 3);
    assert_eq!(site.contents(), expected);

    // The layout is the same in both plans.
    let plan = site.run("cluster change --weight n4=7 --timeout 1s").text();
    let removal = site.command("cluster change --remove n4 --dead --timeout 1s --commit");
    removal.arg(plan.split_whitespace().last().unwrap()).run().expect_code(1).expect_stderr(&["does not match"]);
    change(&site.cluster, &["--remove", "n4", "--dead", "--timeout", "1s"]);
    let now = progress(&site.cluster);
    assert!(now["layout"].as_str().unwrap().starts_with("2-") && now["out"] == json!([]), "{now}");
}

/// Asserts the exit codes while n1 is out and cannot serve. A command that waited for n1 would exceed its timeout.
fn check_commands_without_n1(site: &Site) {
    const TIMEOUT: Duration = Duration::from_secs(30);
    let run = |line: &str| site.command(&format!("{line} --timeout {}s", TIMEOUT.as_secs())).run_with_timeout(TIMEOUT);
    let queries =
        ["status", "cluster progress", "cluster losses", "cluster can-stop n2", "cluster change --weight n2=2"];
    let changes = ["cluster accept-loss --yes", "cluster pause", "cluster resume", "table set t --ttl 1d"];
    for line in queries.into_iter().chain(changes) {
        run(line).expect_code(0);
    }
    for line in ["cluster set heal_after=1h", "access grant bob read table:t", "access revoke bob table:t", "compact"] {
        run(line).expect_code(0).expect_stderr(&["warning: n1 ", "it is out"]);
    }
    run("compact n1").expect_code(1);
    run("cluster enable-formats").expect_code(1).expect_stderr(&["n1: it is out", "replacing-a-dead-node"]);
    run(&format!("cluster change --add n1={}", site.cluster.address(0))).expect_code(1).expect_stderr(&["it is out"]);
}

/// The out node is the first one in the profile.
#[test]
#[ignore = "system"]
fn commands_wait_for_an_out_node_only_while_it_is_healthy() {
    let Some(disk) = mount() else { return };
    let mut site = five_nodes(&disk);
    site.run("cluster set heal_after=5s");
    site.cluster.nodes[0].kill();
    wait_for_copies(&site, &[1, 2, 3, 4], 3);
    check_commands_without_n1(&site);

    load_shim(&mut site.cluster);
    site.cluster.start_node(0);
    site.cluster.wait_all_ready();
    assert!(site.run("status").text().contains("5 of 5 nodes responding"));
    let contacted = site.cluster.address(1);
    let changed = site.run(&format!("cluster set heal_after=2h --member {contacted}"));
    assert!(changed.stderr.is_empty(), "n1 has not confirmed the change");

    set_rule(&site.cluster, 0, Some("hang fsync /n1/"));
    wait_for_readyz(&site.cluster.http(0), "the data disk has not responded");
    check_commands_without_n1(&site);
    assert!(site.run("status").text().contains("unhealthy"));
    set_rule(&site.cluster, 0, None);
}

#[test]
#[ignore = "system"]
fn restarts_and_guards_start_no_move() {
    let Some(disk) = SmallDisk::mount_with("size=1g") else { return };
    let mut site = five_nodes(&disk);
    for node in 0..5 {
        site.cluster.kill_and_restart(node);
        site.cluster.wait_all_ready();
    }
    let wait_for_guard = |site: &Site, guard: &str| {
        poll_slowly(guard, || wait_for_findings(site, &[HealingBlocked]))
            .until(|status| status.contains(guard) && status.contains("critical (node_down)"));
    };
    site.run("cluster set heal_after=never");
    site.cluster.nodes[4].kill();
    wait_for_guard(&site, "heal_after is never");
    site.run("cluster pause --timeout 1s");
    site.command("cluster set heal_after=5s --timeout 1s").run();
    let space = rustix::fs::statvfs(disk.path("")).unwrap();
    let ballast = fs::File::create(disk.path("ballast")).unwrap();
    rustix::fs::fallocate(
        ballast,
        rustix::fs::FallocateFlags::empty(),
        0,
        space.f_bavail * space.f_frsize - (180 << 20),
    )
    .unwrap();
    wait_for_guard(&site, "rebalancing is paused");
    wait_for("all nodes have measured the disk", || {
        let free = (0..4).map(|node| site.cluster.http(node).metric("quorate_disk_free_bytes")).fold(0.0, f64::max);
        if free < 200e6 { Ok(()) } else { Err(free.to_string()) }
    });
    site.run("cluster resume --timeout 1s");
    wait_for_guard(&site, "over 80% full");
    assert!(!site.cluster.nodes[0].log().contains("automatic healing"));

    fs::remove_file(disk.path("ballast")).unwrap();
    wait_for_copies(&site, &[0, 1, 2, 3], 3);
}

#[test]
#[ignore = "system"]
fn lost_site_and_partition_in_halves_start_no_move() {
    /// The duration of each fault, once it is noticed: `heal_after` and two polls.
    const FAULT_DURATION: Duration = Duration::from_secs(11);
    let mut cluster = ProxiedCluster::prepare();
    let zones = ["n1=a", "n2=a", "n3=b", "n4=c"].map(|zone| ["--zone", zone]);
    cluster.launch_first(4, zones.as_flattened());
    cluster_command(&cluster, &["set", "heal_after=5s"]).expect_code(0);
    let peers = ProxiedCluster::peers(&[0, 1, 2, 3]);
    for (split, guard) in [(3, "partitions would be in fewer zones"), (2, "fewer than 3 nodes would remain")] {
        cluster.proxy.cut(&peers[..split], &peers[split..]);
        poll_slowly(guard, || cluster.http(0).get("/console").to_string())
            .until(|console| console.contains(&format!("are not rebuilt: {guard}")));
        thread::sleep(FAULT_DURATION);
        cluster.proxy.heal();
        cluster.wait_ready(&[0, 1, 2, 3]);
    }
    assert!(cluster.nodes[..4].iter().all(|node| !node.log().contains("automatic healing")));
}
