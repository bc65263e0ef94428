//! The object store, including node crashes, undecodable manifests and garbage collection.

use std::fs;
use std::sync::Mutex;

use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use quorate_client::{Client, wall_clock_now};
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{Address, Hlc, WriteId};
use quorate_protocol::wire::{Body as _, Kind, UpdateRequest};
use serde_json::json;

use crate::access_web::{s3_client, start_cluster};
use crate::clock_skew::set_clock;
use crate::formats::admin;
use crate::overload::shard_address;
use crate::support::cluster::{ClusterOptions, TestCluster, runtime};
use crate::support::objects::{parse_path, split_content, upload};
use crate::support::raw_frames::{RawConnection, frame};
use crate::{wait_for, wait_for_slowly};

pub(crate) const MIB: usize = 1 << 20;

/// Returns pseudorandom bytes that are determined by `seed`.
fn content(bytes: usize, seed: u64) -> Bytes {
    let mut state = seed | 1;
    let mut next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 32).to_be_bytes()
    };
    (0..bytes.div_ceil(8)).flat_map(|_| next()).take(bytes).collect::<Vec<u8>>().into()
}

#[test]
#[ignore = "system"]
fn upload_and_download_each_survive_a_node_crash() {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    let (runtime, original) = (runtime(), content(48 * MIB + 7, 1));
    let client = cluster.client(&runtime);
    cluster.put_object("photos/cat", &content(5 * MIB, 2)).expect("upload the object");

    // Kill a node when the upload has consumed half of its input.
    let shared = Mutex::new(&mut cluster);
    let all = split_content(&original);
    let half = all.len() / 2;
    let dying = all.into_iter().enumerate().map(|(number, chunk)| {
        if number == half {
            shared.lock().expect("not poisoned").nodes[0].kill();
        }
        chunk
    });
    let info = runtime.block_on(upload(&client, "photos/cat", stream::iter(dying))).expect("two nodes are a quorum");
    assert_eq!(info.size, original.len() as u64);
    cluster.start_node(0);
    cluster.wait_all_ready();

    let (bucket, name) = parse_path("photos/cat");
    let object = runtime.block_on(client.objects().open(&bucket, &name)).expect("open the object");
    assert_eq!(object.info().etag, info.etag);
    let mut fetched = Vec::new();
    let mut bytes = Box::pin(object.read(0..u64::MAX));
    while let Some(chunk) = runtime.block_on(bytes.try_next()).expect("two nodes are a quorum") {
        fetched.extend_from_slice(&chunk);
        if fetched.len() == 10 * MIB {
            // Reads that were sent to this node must fail over to another owner.
            cluster.nodes[1].kill();
        }
    }
    assert!(fetched == original, "the download differs from the upload");
    cluster.start_node(1);
    cluster.wait_all_ready();
}

#[test]
#[ignore = "system"]
fn undecodable_manifest_is_skipped_counted_logged_and_deleted() {
    let mut cluster = start_cluster();
    let s3 = s3_client(&cluster, "app");
    let send = |method, target, status| s3.request(method, target, None, b"").expect(status).to_string();
    send("PUT", "/photos", 200);
    runtime().block_on(async {
        let address = Address::new("quorate.objects.cas".into(), "photos".into(), "junk".into()).unwrap();
        let id = WriteId::of_caller(1, Hlc::at(wall_clock_now()));
        let update = UpdateRequest::new(address, id, Condition::None, Change::put(Bytes::from("no manifest")));
        let mut connection =
            RawConnection::connect(&cluster.credentials("app"), shard_address(&cluster, 0)).await.unwrap();
        connection.send(&frame(Kind::Update, 1, update.to_body())).await;
        let reply = connection.next().await.unwrap();
        assert_eq!(reply.kind(), Some(Kind::UpdateReply), "{reply:?}");
    });
    assert!(!send("GET", "/photos", 200).contains("junk"));
    let page = cluster.http(0).get("/console/bucket?bucket=photos").expect(200).to_string();
    assert!(page.contains(">junk<") && page.contains(">undecodable<"), "{page}");
    cluster.nodes[0].wait_for_log(r#""key":"photos","sort":"junk""#);
    wait_for("the record is counted", || {
        let page = cluster.http(0).get("/metrics").to_string();
        let count = page.lines().find_map(|line| line.strip_prefix("quorate_object_undecodable_records_total "));
        if count.is_some_and(|count| count != "0") { Ok(()) } else { Err(format!("{count:?}")) }
    });
    assert!(send("DELETE", "/photos", 409).contains("junk"));
    send("DELETE", "/photos/junk", 204);
    send("DELETE", "/photos", 204);
}

#[test]
#[ignore = "system"]
fn object_tables_reject_plain_writes() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let needles = &["quorate.objects.cas is reserved for object storage"];
    cluster.quorate().args(["put", "photos", "x", "--table", "quorate.objects.cas"]).run().expect_stderr(needles);
    cluster
        .quorate()
        .args(["delete", "photos", "--sort=cat", "--table=quorate.objects.cas"])
        .run()
        .expect_stderr(needles);
    let rejected = cluster.http(0).request("PUT", "/v1/kv/quorate.objects.cas/photos/cat", &[], b"x").expect(400);
    assert!(rejected.to_string().contains(needles[0]), "{rejected}");
    cluster.quorate().args(["get", "photos", "--table", "quorate.objects.cas"]).run().expect_code(4);
}

/// Returns the number of object chunks in the cluster.
pub(crate) fn count_chunks(client: &Client, runtime: &tokio::runtime::Runtime) -> Result<usize, String> {
    let table = quorate_protocol::types::TableName::new("quorate.object-chunks".into()).expect("a valid name");
    let mut scan = client.scan(Some(&table));
    let mut count = 0;
    while runtime.block_on(scan.next()).map_err(|error| error.to_string())?.is_some() {
        count += 1;
    }
    Ok(count)
}

#[test]
#[ignore = "system"]
fn chunks_of_a_replaced_object_are_garbage_collected() {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    let (runtime, new) = (runtime(), content(3 * MIB, 6));
    for original in [&content(5 * MIB, 5), &new] {
        cluster.put_object("photos/cat", original).expect("upload the object");
    }
    assert_eq!(count_chunks(&cluster.client(&runtime), &runtime), Ok(8));
    // A scan lists tombstones until they are purged.
    admin(&cluster, "cluster set purge_after=3s --allow-repeated-writes").run().expect_code(0);
    // Advance all clocks by two hours.
    for node in 0..3 {
        cluster.nodes[node].kill();
        set_clock(&mut cluster, node, 7_200);
        cluster.start_node(node);
    }
    cluster.wait_all_ready();
    let client = cluster.client(&runtime);
    wait_for_slowly("the chunks of the old object are deleted", || match count_chunks(&client, &runtime)? {
        3 => Ok(()),
        count => Err(format!("{count} chunks")),
    });
    assert!(cluster.get_object("photos/cat").expect("read the object") == new);

    // Buckets are measured at the same interval, so this adds no waiting.
    let series = format!("quorate_bucket_bytes{{bucket=\"photos\"}} {}\n", new.len());
    wait_for_slowly("exactly one node reports the bucket's size", || {
        match cluster.http_clients().iter().filter(|http| http.get("/metrics").to_string().contains(&series)).count() {
            1 => Ok(()),
            count => Err(format!("{count} nodes")),
        }
    });
    wait_for("the list of tables has the bucket's size", || {
        let list = admin(&cluster, "table list --json").run().expect_code(0).json();
        let is_listed = list["buckets"] == json!({"photos": {"items": 1, "bytes": new.len()}});
        if is_listed { Ok(()) } else { Err(list.to_string()) }
    });
    assert!(admin(&cluster, "table list").run().expect_code(0).text().contains("bucket:photos"));
    let size = format!(">{}<", quorate_report::units::bytes(new.len() as u64));
    for http in cluster.http_clients() {
        wait_for("the console of every node has the bucket's size", || {
            let page = http.get("/console/buckets").expect(200).to_string();
            if page.contains(&size) { Ok(()) } else { Err(page) }
        });
    }
}

#[test]
#[ignore = "system"]
fn export_omits_and_import_refuses_the_object_tables() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let run = |line: &str| cluster.quorate().args(line.split(' ')).run();
    cluster.put_object("photos/cat", b"cat").expect("upload the object");
    let exported = run("export").expect_code(0).expect_stderr(&["objects in 1 bucket", "quorate backup"]);
    assert_eq!(exported.item_lines(), [""; 0]);
    run("export --table quorate.objects.cas").expect_code(1).expect_stderr(&["quorate backup"]);
    let line = r#"{"table":"quorate.objects.cas","key":"photos","sort":"cat","value":"x"}"#;
    fs::write(cluster.path("all.jsonl"), line).expect("write the file");
    run("import all.jsonl --existing replace").expect_code(1).expect_stderr(&["reserved for object storage"]);
    assert_eq!(cluster.get_object("photos/cat").expect("read the object"), b"cat");
    run("table drop quorate.objects.cas --yes --admin ops")
        .expect_code(1)
        .expect_stderr(&["cannot drop quorate.objects.cas"]);
}
