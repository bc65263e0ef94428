//! Object storage through the Rust client and the command line, including node crashes, resumed transfers and garbage
//! collection.

use std::sync::{Arc, Mutex};
use std::{fs, io};

use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use quorate_client::{Client, wall_clock_now};
use quorate_model::objects::{ObjectError, ObjectLabels};
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{Address, Hlc, WriteId};
use quorate_protocol::wire::{Body as _, Kind, UpdateRequest};

use crate::access_web::{s3_client, start_cluster};
use crate::clock_skew::set_clock;
use crate::formats::admin;
use crate::overload::shard_address;
use crate::support::cluster::{ClusterOptions, TestCluster, path_string, runtime};
use crate::support::raw_frames::{RawConnection, frame};
use crate::{wait_for, wait_for_slowly};

pub(crate) const MIB: usize = 1 << 20;
const WRITE_CHUNK_BYTES: usize = 300_000;

/// Returns pseudorandom bytes that are determined by `seed`.
fn content(bytes: usize, seed: u64) -> Bytes {
    let mut state = seed | 1;
    let mut next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 32).to_be_bytes()
    };
    (0..bytes.div_ceil(8)).flat_map(|_| next()).take(bytes).collect::<Vec<u8>>().into()
}

pub(crate) fn split_content(content: &Bytes) -> Vec<io::Result<Bytes>> {
    (0..content.len())
        .step_by(WRITE_CHUNK_BYTES)
        .map(|at| Ok(content.slice(at..content.len().min(at + WRITE_CHUNK_BYTES))))
        .collect()
}

#[test]
#[ignore = "system"]
fn upload_and_download_each_survive_a_node_crash() {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    let (runtime, original) = (runtime(), content(48 * MIB + 7, 1));
    let client = cluster.client(&runtime);
    let bucket = client.bucket("photos");
    runtime.block_on(bucket.create()).expect("create the bucket");
    runtime.block_on(bucket.put("cat", stream::iter(split_content(&content(5 * MIB, 2))))).expect("upload the object");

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
    let info = runtime.block_on(bucket.put("cat", stream::iter(dying))).expect("two nodes are a quorum");
    assert_eq!(info.size, original.len() as u64);
    cluster.start_node(0);
    cluster.wait_all_ready();

    let object = runtime.block_on(bucket.open("cat")).expect("open the object");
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
fn command_line_stores_lists_fetches_and_deletes() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let object = |arguments: &[&str]| cluster.quorate().arg("object").args(arguments).run();
    object(&["ls"]).expect_code(4);
    object(&["get", "photos/cat.jpg"]).expect_stderr(&["the bucket photos does not exist"]);
    let original = content(3 * MIB + 11, 3);
    fs::write(cluster.path("cat.jpg"), &original).expect("write the file");
    let file = path_string(&cluster.path("cat.jpg"));
    object(&["put", "photos/2026/cat.jpg", &file, "--content-type", "image/jpeg", "--meta", "Who=Tom"]).expect_code(0);
    cluster.quorate().args(["object", "put", "photos/list"]).stdin(b"cat").run().expect_code(0);
    assert_eq!(object(&["get", "photos/list"]).expect_code(0).stdout, b"cat");

    let listed = object(&["ls", "photos"]).expect_code(0).text();
    assert!(listed.starts_with("\t\t2026/\n") && listed.ends_with("\t3\tlist\n"), "{listed}");
    assert_eq!(object(&["ls", "photos", "--recursive"]).expect_code(0).text().lines().count(), 2);
    let usage = object(&["du", "--json"]).expect_code(0).json();
    assert!(usage["bucket"] == "photos" && usage["objects"] == 2 && usage["bytes"] == 3 * MIB + 14, "{usage}");
    assert_eq!(object(&["du", "photos/l"]).expect_code(0).text(), "3 B\t1 object\tphotos/l\n");
    object(&["ls", "photos/2027"]).expect_code(4);
    let info = object(&["info", "photos/2026/cat.jpg"]).expect_code(0).text();
    assert!(info.contains("content-type: image/jpeg\n") && info.contains("meta who=Tom\n"), "{info}");

    let copy = cluster.path("copy.jpg");
    object(&["get", "photos/2026/cat.jpg", &path_string(&copy)]).expect_code(0);
    assert!(fs::read(&copy).expect("read the download") == original);
    object(&["rm", "photos"]).expect_stderr(&["the bucket photos is not empty"]);
    object(&["rm", "photos/2026/cat.jpg"]).expect_code(0);
    object(&["rm", "photos/2026/cat.jpg"]).expect_code(4);
    object(&["rm", "photos/list"]).expect_code(0);
    object(&["rm", "photos"]).expect_code(0);
    object(&["ls"]).expect_code(4);
    object(&["put", "Photos/cat", &file]).expect_stderr(&["invalid bucket name"]);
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
    cluster.quorate().args(["object", "ls", "photos"]).run().expect_stderr(&["skipped \"junk\""]);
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

#[test]
#[ignore = "system"]
fn interrupted_upload_and_download_resume() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let (runtime, original) = (runtime(), content(70 * MIB, 4));
    let file = cluster.path("big");
    fs::write(&file, &original).expect("write the file");
    let client = cluster.client(&runtime);
    let bucket = client.bucket("photos");
    runtime.block_on(bucket.create()).expect("create the bucket");
    // Cancel the upload during its second part.
    let (tx, mut rx) = tokio::sync::mpsc::unbounded_channel();
    let progress = move |bytes: u64| {
        if bytes > 65 * MIB as u64 {
            tx.send(()).unwrap_or_default();
        }
    };
    runtime.block_on(async {
        tokio::select! {
            put = bucket.put_file("big", ObjectLabels::default(), &file, progress) => panic!("not canceled: {put:?}"),
            _ = rx.recv() => {}
        }
    });
    assert!(matches!(runtime.block_on(bucket.open("big")), Err(ObjectError::NoSuchObject(..))));

    let seen = Arc::new(Mutex::new(Vec::new()));
    let recorded = seen.clone();
    let progress = move |bytes| recorded.lock().expect("not poisoned").push(bytes);
    runtime.block_on(bucket.put_file("big", ObjectLabels::default(), &file, progress)).expect("upload the object");
    assert_eq!(seen.lock().expect("not poisoned").first(), Some(&(64 * MIB as u64)), "the first part is skipped");

    let target = cluster.path("copy");
    let etag = runtime.block_on(bucket.open("big")).expect("open the object").info().etag.replace('-', "");
    fs::write(cluster.path(&format!(".copy.{etag}.quorate-partial")), &original[..33 * MIB]).expect("write the file");
    cluster.quorate().args(["object", "get", "photos/big", &path_string(&target)]).run().expect_code(0);
    assert!(fs::read(&target).expect("read the download") == original);
}

/// Returns the number of object chunks in the cluster.
fn count_chunks(client: &Client, runtime: &tokio::runtime::Runtime) -> Result<usize, String> {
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
    {
        let client = cluster.client(&runtime);
        let bucket = client.bucket("photos");
        runtime.block_on(bucket.create()).expect("create the bucket");
        for original in [&content(5 * MIB, 5), &new] {
            runtime.block_on(bucket.put("cat", stream::iter(split_content(original)))).expect("upload the object");
        }
        assert_eq!(count_chunks(&client, &runtime), Ok(8));
    }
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
    let object = runtime.block_on(client.bucket("photos").open("cat")).expect("open the object");
    let read: Vec<Bytes> = runtime.block_on(object.read(0..u64::MAX).try_collect()).expect("read the object");
    assert!(read.concat() == new);

    // Buckets are measured at the same interval, so this adds no waiting.
    let series = format!("quorate_bucket_bytes{{bucket=\"photos\"}} {}\n", new.len());
    wait_for_slowly("exactly one node reports the bucket's size", || {
        match cluster.http_clients().iter().filter(|http| http.get("/metrics").to_string().contains(&series)).count() {
            1 => Ok(()),
            count => Err(format!("{count} nodes")),
        }
    });
}

#[test]
#[ignore = "system"]
fn export_omits_and_import_refuses_the_object_tables() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let run = |line: &str| cluster.quorate().args(line.split(' ')).run();
    run("object put photos/cat client.toml").expect_code(0);
    let exported = run("export").expect_code(0).expect_stderr(&["objects in 1 bucket", "quorate backup"]);
    assert_eq!(exported.item_lines(), [""; 0]);
    run("export --table quorate.objects.cas").expect_code(1).expect_stderr(&["quorate backup"]);
    let line = r#"{"table":"quorate.objects.cas","key":"photos","sort":"cat","value":"x"}"#;
    fs::write(cluster.path("all.jsonl"), line).expect("write the file");
    run("import all.jsonl --existing replace").expect_code(1).expect_stderr(&["reserved for object storage"]);
    run("object info photos/cat").expect_code(0);
    run("table drop quorate.objects.cas --yes --admin ops")
        .expect_code(1)
        .expect_stderr(&["cannot drop quorate.objects.cas"]);
}
