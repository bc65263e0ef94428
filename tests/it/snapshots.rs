//! Backups as snapshots: I43 (a snapshot is one instant), I44 (pins keep their data), and unreadable items.
//!
//! On three nodes, every node has every item, and a backup without any barrier would pass. Most tests therefore run
//! six, with two shards each.

use std::collections::BTreeMap;
use std::fs;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quorate_client::{Address, AdminClient, Client};
use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{AUDIT_TABLE, DYNAMODB_TRANSACTIONS_TABLE, NodeId, PartitionId};
use quorate_protocol::wire::{
    FailureCode, HoldOutcome, HoldReply, HoldRequest, HoldStep, Kind, PinAction, PinAddress, PinToken, SnapshotClass,
    SnapshotRequest, decode_control, encode_control,
};
use rocksdb::IteratorMode;
use serde_json::{Value as Json, json};
use xxhash_rust::xxh3::xxh3_64;

use crate::backup::{delete_chunks, list_chunks};
use crate::chunk_files::chunk_files;
use crate::clock_skew::set_clock;
use crate::corruption::open_database;
use crate::full_disk::SmallDisk;
use crate::rebalance::{change, cluster_command, progress};
use crate::support::backup::{Repository, Site, assert_counts, assert_same, id, random_bytes};
use crate::support::dynamodb::DynamoDbClient;
use crate::support::flood::StopOnDrop;
use crate::support::raw_frames::UNFENCED;
use crate::support::s3_proxy::{ProxiedCommand, S3Request};
use crate::support::{
    ClusterOptions, LinkFault, ProxyPeer, RawConnection, Signal, TestCluster, address, frame, hello_to_peers,
    path_string, runtime,
};
use crate::{DEADLINE, poll, poll_slowly, wait_for, wait_for_slowly};

const NODES: usize = 6;
const ACCOUNTS: u64 = 12;
const BALANCE: i64 = 1_000;
/// The number of keys through which the chain of writes cycles.
const CHAIN_KEYS: u64 = 32;

fn six_nodes() -> (Site, Vec<DynamoDbClient>) {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: NODES, shards: 2, ..ClusterOptions::SMALL });
    cluster.enable_dynamodb();
    let site = Site::launch(cluster, 16);
    let clients = site.cluster.dynamodb_clients("app", "admin dynamodb:*");
    (site, clients)
}

fn open_accounts(client: &DynamoDbClient) {
    client.create_table("Bank");
    for account in 0..ACCOUNTS {
        let item = json!({ "id": { "S": account.to_string() }, "balance": { "N": BALANCE.to_string() } });
        client.call("PutItem", json!({ "TableName": "Bank", "Item": item })).expect("failed to open the account");
    }
}

fn balances(client: &DynamoDbClient, table: &str) -> Vec<i64> {
    let page = client.call("Scan", json!({ "TableName": table })).expect("failed to scan the table");
    let balance = |item: &Json| item["balance"]["N"].as_str().and_then(|text| text.parse().ok()).expect("a number");
    page["Items"].as_array().expect("a scan has items").iter().map(balance).collect()
}

/// Moves money between the accounts whose numbers are `worker` modulo 3. Counts the transfers that succeed.
fn transfer_until(stop: &AtomicBool, clients: &[DynamoDbClient], worker: u64, count: &AtomicU64) {
    for round in (0..u64::MAX).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let [node, from, offset, amount, ..] = xxh3_64(format!("{worker} {round}").as_bytes()).to_le_bytes();
        let update = |index: u64, amount: i64| {
            json!({ "Update": {
                "TableName": "Bank",
                "Key": { "id": { "S": ((index * 3 + worker) % ACCOUNTS).to_string() } },
                "UpdateExpression": "ADD balance :amount",
                "ExpressionAttributeValues": { ":amount": { "N": amount.to_string() } },
            }})
        };
        let amount = i64::from(amount) + 1;
        let items = [update(from.into(), -amount), update(u64::from(from) + 1 + u64::from(offset) % 3, amount)];
        let result =
            clients[usize::from(node) % clients.len()].call("TransactWriteItems", json!({ "TransactItems": items }));
        count.fetch_add(result.is_ok().into(), Ordering::Relaxed);
    }
}

/// Writes 0, 1 and so on, each after the previous one was acknowledged, and to another key.
async fn write_chain_until(stop: &AtomicBool, client: &Client, keys: &[Address], count: &AtomicU64) {
    while !stop.load(Ordering::Relaxed) {
        let number = count.load(Ordering::SeqCst);
        let put = client
            .put(keys[usize::try_from(number % CHAIN_KEYS).expect("the index is small")].clone(), number.to_string());
        put.strict().timeout(DEADLINE / 2).send().await.expect("a write failed");
        count.store(number + 1, Ordering::SeqCst);
    }
}

/// Returns the length of the chain in a table, and asserts that it has no gap.
fn chain_length(site: &Site, table: &str) -> u64 {
    let mut latest = BTreeMap::<_, u64>::new();
    for line in site.run(&format!("export --table {table}")).text().lines() {
        let item: Json = serde_json::from_str(line).expect("an export is JSON");
        let Some(number) = item["value"].as_str().and_then(|text| text.parse::<u64>().ok()) else { continue };
        let latest = latest.entry(number % CHAIN_KEYS).or_default();
        *latest = number.max(*latest);
    }
    let length = latest.values().max().expect("the chain has begun") + 1;
    assert!(latest.values().all(|number| number + CHAIN_KEYS >= length), "{table} is no prefix: {latest:?}");
    length
}

#[test]
#[ignore = "long"]
fn backups_after_each_fault_show_one_instant_of_the_transfers() {
    back_up_during_faults([0, 1, 10, 11, 13, 14, 17, 18, 25, 26, 35, 36, 37, 38]);
}

#[test]
#[ignore = "soak"]
fn fifty_backups_during_transfers_and_faults_each_show_one_instant() {
    back_up_during_faults(0..50);
}

/// A node is frozen, then dead, and returns with a clock that is an hour ahead. Another crashes, and partitions move.
fn back_up_during_faults(rounds: impl IntoIterator<Item = u32>) {
    let (mut source, clients) = six_nodes();
    let repository = Repository::local();
    let runtime = runtime();
    let client = source.cluster.client(&runtime);
    open_accounts(&clients[0]);
    let stop = AtomicBool::new(false);
    let transfers = AtomicU64::new(0);
    let chain = AtomicU64::new(0);
    let keys: Vec<_> = (0..CHAIN_KEYS).map(|key| address("chain", &key.to_string())).collect();
    let mut backups = Vec::new();
    thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        let stop = &stop;
        let transfers = &transfers;
        for worker in 0..3 {
            // A request to the frozen node would stall its worker.
            let clients = &clients[..NODES - 1];
            scope.spawn(move || transfer_until(stop, clients, worker, transfers));
        }
        scope.spawn(|| runtime.block_on(write_chain_until(stop, &client, &keys, &chain)));
        for round in rounds {
            let cluster = &mut source.cluster;
            match round {
                10 => cluster.nodes[5].signal(Signal::STOP),
                13 => cluster.nodes[5].kill(),
                17 => {
                    set_clock(cluster, 5, 3_600);
                    cluster.start_node(5);
                }
                25 => {
                    cluster.kill_and_restart(1);
                }
                35 => change(cluster, &["--weight", "n1=3", "--remove", "n4"]),
                _ => {}
            }
            let goals = [transfers.load(Ordering::SeqCst) + 3, chain.load(Ordering::SeqCst) + CHAIN_KEYS];
            wait_for("both workloads advance", || {
                let counts = [transfers.load(Ordering::SeqCst), chain.load(Ordering::SeqCst)];
                if counts[0] >= goals[0] && counts[1] >= goals[1] { Ok(()) } else { Err(format!("{counts:?}")) }
            });
            let acknowledged = chain.load(Ordering::SeqCst);
            let backup = source.create(&repository);
            if (10..17).contains(&round) {
                assert!(backup["absent_nodes"].as_array().expect("a list").contains(&json!("n6")), "{backup}");
            }
            backups.push((backup, acknowledged..=chain.load(Ordering::SeqCst) + 1));
        }
    });
    drop(source);

    let target = Site::small_with_dynamodb();
    let client = target.cluster.dynamodb_clients("app", "admin dynamodb:*").remove(0);
    for (number, (backup, lengths)) in backups.iter().enumerate() {
        target.restore(&repository, &format!("{} --dynamodb-table Bank --as Bank{number}", id(backup)));
        let balances = balances(&client, &format!("Bank{number}"));
        assert_eq!(balances.iter().sum::<i64>(), BALANCE * ACCOUNTS.cast_signed(), "backup {number}: {balances:?}");
        target.restore(&repository, &format!("{} --table chain --as chain{number}", id(backup)));
        assert!(lengths.contains(&chain_length(&target, &format!("chain{number}"))), "backup {number}: {lengths:?}");
    }
}

/// On loopback, all shards pin within about one write. Across sites, many writes fit between two pins, and only the
/// hold keeps them out.
#[test]
#[ignore = "system"]
fn chain_of_writes_in_two_distant_sites_is_saved_as_a_prefix() {
    let options = ClusterOptions { nodes: NODES, shards: 2, proxy_port_offset: 5, ..ClusterOptions::SMALL };
    let cluster = TestCluster::prepare(options);
    let proxy = cluster.start_proxy();
    let source = Site::launch(cluster, 16);
    let fault = LinkFault { loss_per_mille: 0, delay: Duration::from_millis(40) };
    for from in 0..NODES {
        for to in (0..NODES).filter(|to| to % 2 != from % 2) {
            proxy.set_fault(ProxyPeer::Node(from), ProxyPeer::Node(to), fault);
        }
    }
    let runtime = runtime();
    let client = source.cluster.client(&runtime);
    // The fastest keys are those whose coordinator has a quorum in its own site.
    let mut keys: Vec<_> = (0..3 * CHAIN_KEYS).map(|key| address("chain", &key.to_string())).collect();
    keys.sort_by_cached_key(|key| {
        let started = Instant::now();
        runtime.block_on(client.put(key.clone(), "probe").strict().timeout(DEADLINE).send()).unwrap();
        started.elapsed()
    });
    let repository = Repository::local();
    let stop = AtomicBool::new(false);
    let chain = AtomicU64::new(0);
    let backups: Vec<_> = thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| runtime.block_on(write_chain_until(&stop, &client, &keys, &chain)));
        wait_for("the chain begins", || (chain.load(Ordering::SeqCst) > 0).then_some(()).ok_or_else(String::new));
        (0..6).map(|_| id(&source.create(&repository))).collect()
    });
    drop(source);
    let target = Site::small();
    for (number, backup) in backups.iter().enumerate() {
        target.restore(&repository, &format!("{backup} --table chain --as chain{number}"));
        chain_length(&target, &format!("chain{number}"));
    }
}

/// Starts a backup, and stalls it after its instant but before it has read any item.
fn start_stalled(source: &Site, repository: &Repository, options: &str) -> ProxiedCommand {
    let mut backup = repository.proxied(source.backup(repository, format!("create {options}").trim_end()));
    assert!(backup.run_until(0, |request| request.downloads("prefix=r%2Fdata%2F")));
    backup
}

fn wait_for_no_pins(site: &Site) {
    poll("all pins have ended", || site.cluster.total("quorate_snapshot_pins")).until(|pins| *pins == 0.0);
}

/// The chunks are deleted at once, as the garbage collector would delete them during a long backup.
#[test]
#[ignore = "long"]
fn backup_has_what_is_deleted_or_moved_away_after_its_instant() {
    let (source, clients) = six_nodes();
    let store = Site::small();
    let repository = store.host_repository("r");
    open_accounts(&clients[0]);
    source.fill("t", 0..100, 0);
    source.put_object("photos/large", &random_bytes(0, 12 << 20));
    let expected = source.contents();
    let chunks = list_chunks(&source);
    let backup = start_stalled(&source, &repository, "");

    source.fill("t", 0..200, 1);
    source.delete_object("photos/large");
    runtime().block_on(delete_chunks(&source, chunks));
    clients[0].call("DeleteTable", json!({ "TableName": "Bank" })).unwrap();
    wait_for("the removal of chunk files waits", || match source.cluster.total("quorate_snapshot_postponed_files") {
        0.0 => Err("no file is postponed".to_owned()),
        _ => Ok(()),
    });
    change(&source.cluster, &["--weight", "n1=4"]);
    poll("a former owner keeps its copy", || cluster_command(&source.cluster, &["progress"]).text())
        .until(|text| text.contains("for a backup"));
    let (code, output) = backup.deny(|_| false);
    assert!(code == Some(0) && !output.contains("warning"), "{output}");

    wait_for_no_pins(&source);
    wait_for_slowly("the move ends, and the files are removed", || {
        let files: usize = (1..=NODES).map(|n| chunk_files(&source.cluster.path(&format!("n{n}/chunks"))).len()).sum();
        let now = progress(&source.cluster);
        if files == 0 && now["done"] == true { Ok(()) } else { Err(format!("{files} files; {now}")) }
    });
    let target = Site::small_with_dynamodb();
    target.restore(&repository, "latest");
    assert_same(&target.contents(), &expected);
    assert_eq!(balances(&target.cluster.dynamodb_clients("app", "admin dynamodb:*")[0], "Bank").len() as u64, ACCOUNTS);
}

#[test]
#[ignore = "long"]
fn backup_takes_new_snapshots_while_all_nodes_restart_and_another_backup_runs() {
    let (mut source, clients) = six_nodes();
    let store = Site::small();
    let repository = store.host_repository("r");
    let other = Repository::local();
    source.fill("t", 0..400, 0);
    let mut backup = start_stalled(&source, &repository, "");
    source.create(&other);
    // The first snapshot has neither this table nor this bucket.
    open_accounts(&clients[0]);
    source.put_object("photos/cat", b"new");
    for node in 0..NODES {
        source.cluster.nodes[node].stop_cleanly();
        source.cluster.start_node(node);
        source.cluster.wait_all_ready();
        // The last snapshot must also have the changes in the partitions that an earlier one has finished.
        source.fill("t", 0..100, node as u64 + 1);
        assert!(node == NODES - 1 || backup.run_until(1, |request: &S3Request| request.is_write()));
    }
    let (code, output) = backup.deny(|_| false);
    assert!(code == Some(0) && output.contains("lost the snapshot") && output.contains("snapshot of"), "{output}");
    let target = Site::small_with_dynamodb();
    target.restore(&repository, "latest");
    assert_same(&target.contents(), &source.contents());
    assert_eq!(balances(&target.cluster.dynamodb_clients("app", "admin dynamodb:*")[0], "Bank").len() as u64, ACCOUNTS);
    assert_eq!(repository.ids().len(), 1);
    other.run("verify --read-data");
    wait_for_no_pins(&source);
}

/// The test plays a coordinator on n2 that dies after its `Hold`.
#[test]
#[ignore = "system"]
fn hold_ends_without_its_coordinator_and_clients_cannot_request_one() {
    let site = Site::start(2, 2);
    let cluster = &site.cluster;
    let request = HoldRequest { attempt: 1, shard: 0, step: HoldStep::Hold(SnapshotClass::Admin) };
    let mut hold = frame(Kind::Hold, 1, encode_control(&request));
    hold.header = hold.header.with_purge_epoch(UNFENCED);
    let shard = cluster.shard_address(0);
    runtime().block_on(async {
        let mut client = RawConnection::connect(&cluster.credentials("ops"), shard).await.unwrap();
        assert_eq!(client.expect_failure(&hold).await.code, FailureCode::NotAllowed);
        let n2 = AdminClient::connect(&cluster.credentials("ops"), cluster.address(1), DEADLINE).await.unwrap();
        let hello = hello_to_peers(n2.hello());
        let mut peer = RawConnection::connect_with_hello(&cluster.credentials("n2"), shard, &hello).await.unwrap();
        let reply: HoldReply = decode_control(&peer.call(&hold).await.unwrap().body, "hold").unwrap();
        assert!(matches!(reply.outcome, HoldOutcome::Held(..)), "{reply:?}");
    });
    cluster.http(0).put("/v1/kv/t/k?w=2", None, b"v").expect(200);
    wait_for_no_pins(&site);
    assert!(cluster.http(0).metric("quorate_snapshot_hold_seconds_count") > 0.0);
}

#[test]
#[ignore = "system"]
fn pins_yield_to_a_filling_disk_and_the_backup_says_that_it_is_no_snapshot() {
    let Some(disk) = SmallDisk::mount_with("size=256m") else { return };
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, ..ClusterOptions::SMALL });
    cluster.nodes[0].set_env("QUORATE_DATA_DIR", path_string(&disk.path("n1")));
    let source = Site::launch(cluster, 2);
    let store = Site::small();
    let repository = store.host_repository("r");
    source.fill("t", 0..10, 0);
    let snapshot = id(&source.create(&repository));
    let backup = start_stalled(&source, &repository, "--retry-for 0s");

    // The reserve is 64 MiB.
    let space = rustix::fs::statvfs(disk.path("")).unwrap();
    fs::write(disk.path("ballast"), vec![7; usize::try_from(space.f_bavail * space.f_frsize).unwrap() - (110 << 20)])
        .unwrap();
    wait_for_no_pins(&source);
    source.fill("t", 0..20, 1);
    let (code, output) = backup.deny(|_| false);
    assert!(code == Some(1) && output.contains("twice the reserve") && output.contains("not a snapshot"), "{output}");
    assert!(repository.run("list").text().contains("not a snapshot"));
    assert!(source.run("status").text().contains("not a snapshot"));
    repository.assert_restores(&source);
    repository.run("prune --keep-last 1");
    assert!(repository.ids().len() == 2 && repository.ids()[0] == snapshot);
}

#[test]
#[ignore = "system"]
fn unreadable_item_and_object_are_named_and_their_last_backup_is_kept() {
    let mut source = Site::small();
    let repository = Repository::local();
    source.fill("t", 0..100, 0);
    source.run("put bad old --table t");
    source.put_object("photos/cat", b"old");
    let intact = id(&source.create(&repository));
    source.run("put bad unreadable-value --table t");
    source.put_object("photos/cat", &random_bytes(0, 1 << 20));
    source.cluster.nodes[0].stop_cleanly();
    for file in chunk_files(&source.cluster.path("n1/chunks")) {
        fs::write(file, vec![0; 1 << 20]).unwrap();
    }
    let (db, families) = open_database(&source.cluster.path("n1/rocksdb"));
    for family in families.iter().map(|name| db.cf_handle(name).unwrap()) {
        for (key, mut record) in db.iterator_cf(&family, IteratorMode::Start).map(Result::unwrap) {
            if record.ends_with(b"unreadable-value") {
                *record.last_mut().unwrap() ^= 1;
                db.put_cf(&family, key, record).unwrap();
                db.flush_cf(&family).unwrap();
            }
        }
    }
    drop(db);
    source.cluster.start_node(0);
    source.cluster.wait_all_ready();
    source.fill("t", 0..101, 1);
    source.put_object("photos/dog", &random_bytes(1, 1 << 20));

    let last = format!("(last in backup {intact})");
    let names = [format!("bad of table t {last}"), format!("cat of bucket photos {last}")];
    for _ in 0..2 {
        let output = source.backup(&repository, "create --json --retry-for 1s").run().expect_code(1);
        let backup = output.expect_stderr(&["lacks 2 unreadable items", &names[0], &names[1]]).json();
        assert_counts(&backup, &[("items", 101), ("objects", 1), ("deleted", 0)]);
        repository.run("prune --keep-last 1");
        assert_eq!(repository.ids(), [intact.clone(), id(&backup)]);
    }
    repository.run("verify --read-data");
    assert!(source.command("status").run().text().contains("incomplete"));

    source.delete_object("photos/cat");
    wait_for("the loss of the item is accepted", || {
        source.command("cluster accept-loss --yes").run();
        let output = source.command("get bad --table t").run();
        if output.stdout.is_empty() && output.stderr.contains("not found") { Ok(()) } else { Err(output.to_string()) }
    });
    source.restore(&repository, &format!("{intact} --table t --key bad --existing replace"));
    source.create(&repository);
    repository.run("prune --keep-last 1");
    assert_eq!(repository.ids().len(), 1);
    repository.assert_restores(&source);
}

/// The nodes report the chunk as lost after ten seconds, which is longer than a backup takes to suspect it.
#[test]
#[ignore = "system"]
fn backup_waits_for_a_chunk_that_becomes_readable_again() {
    let source = Site::small();
    let repository = Repository::local();
    source.put_object("photos/cat", &random_bytes(0, 1 << 20));
    let file = chunk_files(&source.cluster.path("n1/chunks")).remove(0);
    let content = fs::read(&file).unwrap();
    fs::write(&file, vec![0; content.len()]).unwrap();
    let mut backup = source.backup(&repository, "create").spawn();
    wait_for("the chunk is reported", || match source.cluster.total("quorate_lost_items") {
        0.0 => Err(backup.log()),
        _ => Ok(()),
    });
    fs::write(&file, content).unwrap();
    assert!(backup.wait().success(), "{}", backup.log());
    repository.assert_restores(&source);
}

#[test]
#[ignore = "system"]
fn undecodable_transaction_record_is_named_and_costs_only_the_snapshot() {
    let source = Site::small_with_dynamodb();
    let repository = Repository::local();
    open_accounts(&source.cluster.dynamodb_clients("app", "admin dynamodb:*")[0]);
    let runtime = runtime();
    let client = source.cluster.client(&runtime);
    let put = client.put(address(DYNAMODB_TRANSACTIONS_TABLE, "junk"), vec![9; 600]).allow_model_table();
    runtime.block_on(put.send()).unwrap();
    let backup = source.backup(&repository, "create --json").run().expect_code(1).expect_stderr(&["/junk"]).json();
    assert!(backup["snapshot"] == false && backup["recovery_point"] == backup["finished"], "{backup}");
    assert_counts(&backup, &[("dynamodb_items", ACCOUNTS)]);
}

#[test]
#[ignore = "system"]
fn reader_gets_only_what_its_grants_allow_from_a_snapshot() {
    let site = Site::small();
    let cluster = &site.cluster;
    let pin = PinAddress { node: NodeId::new(1), partition: PartitionId::new(0), token: PinToken(1) };
    let read = |table, count| {
        let key = ItemKey::new(&address(table, "k"), KeyHash::from_bits(0)).as_bytes().clone();
        SnapshotRequest::Pin { pin, action: PinAction::Read(vec![key; count]) }
    };
    let refusal = |request: SnapshotRequest| {
        runtime().block_on(async {
            let shard = cluster.shard_address(0);
            let mut connection = RawConnection::connect(&cluster.credentials("app"), shard).await.unwrap();
            connection.expect_failure(&frame(Kind::Snapshot, 1, encode_control(&request))).await.code
        })
    };
    assert_eq!(refusal(SnapshotRequest::Take(SnapshotClass::Admin)), FailureCode::NotAllowed);
    assert_eq!(refusal(read(AUDIT_TABLE, 1)), FailureCode::NotAllowed);
    assert_eq!(refusal(read(DYNAMODB_TRANSACTIONS_TABLE, 1)), FailureCode::NotAllowed);
    assert_eq!(refusal(read("t", 50_000)), FailureCode::TooLarge);
    assert_eq!(refusal(read("t", 1)), FailureCode::Unreadable);
    site.run("access revoke app bucket:*");
    assert_eq!(refusal(read("t", 1)), FailureCode::NotAllowed);
    assert_eq!(refusal(SnapshotRequest::Take(SnapshotClass::Reader)), FailureCode::NotAllowed);
}

#[test]
#[ignore = "system"]
fn value_that_expires_after_the_instant_is_saved() {
    let source = Site::small();
    let store = Site::small();
    let repository = store.host_repository("r");
    source.run("put k v --table t --ttl 15s");
    let backup = start_stalled(&source, &repository, "");
    poll_slowly("the value expires", || source.command("get k --table t").run())
        .until(|output| output.stderr.contains("not found"));
    assert_eq!(backup.deny(|_| false).0, Some(0));
    assert_counts(&source.restore(&repository, "latest --existing skip"), &[("expired", 1)]);
}

/// Regression test: deleting one DynamoDB table stopped the restore of everything else.
#[test]
#[ignore = "system"]
fn restore_skips_only_the_table_that_is_deleted_meanwhile() {
    let source = Site::small_with_dynamodb();
    let target = Site::small_with_dynamodb();
    let store = Site::small();
    let repository = store.host_repository("r");
    open_accounts(&source.cluster.dynamodb_clients("app", "admin dynamodb:*")[0]);
    source.fill("t", 0..10, 0);
    source.create(&repository);
    let client = target.cluster.dynamodb_clients("app", "admin dynamodb:*").remove(0);
    let mut restore = repository.proxied(target.backup(&repository, "restore latest --yes"));
    while client.call("DeleteTable", json!({ "TableName": "Bank" })).is_err() {
        assert!(restore.run_until(0, |_| true));
    }
    let (code, output) = restore.deny(|_| false);
    assert!(code == Some(0) && output.contains("Bank is not restored"), "{output}");
    assert_same(&target.contents(), &source.contents());
    client.call("DescribeTable", json!({ "TableName": "Bank" })).unwrap_err();
}
