//! The object store, including node crashes, undecodable manifests and garbage collection.

use std::sync::Mutex;

use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use quorate_client::{Client, wall_clock_now};
use quorate_model::objects::ObjectPath;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{Address, Hlc, OBJECTS_TABLE, WriteId};
use quorate_protocol::wire::{Body as _, Kind, UpdateRequest};
use serde_json::json;

use crate::access_web::{s3_client, start_cluster};
use crate::clock_skew::restart_with_clocks;
use crate::support::backup::random_bytes;
use crate::support::objects::{parse_path, split_content, upload};
use crate::support::{ClusterOptions, RawConnection, TestCluster, frame, runtime};
use crate::{poll, wait_for, wait_for_slowly};

pub(crate) const MIB: usize = 1 << 20;

#[test]
#[ignore = "system"]
fn upload_and_download_each_survive_a_node_crash() {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    let runtime = runtime();
    let original = random_bytes(1, 48 * MIB + 7);
    let client = cluster.client(&runtime);
    cluster.put_object("photos/cat", &random_bytes(2, 5 * MIB)).expect("upload the object");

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
    let object = runtime.block_on(client.objects().open(ObjectPath::new(&bucket, &name))).expect("open the object");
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
            RawConnection::connect(&cluster.credentials("app"), cluster.shard_address(0)).await.unwrap();
        let reply = connection.call(&frame(Kind::Update, 1, update.to_body())).await.unwrap();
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
    cluster.as_app("put photos x --table quorate.objects.cas").expect_stderr(needles);
    cluster.as_app("delete photos --sort=cat --table=quorate.objects.cas").expect_stderr(needles);
    let rejected = cluster.http(0).request("PUT", "/v1/kv/quorate.objects.cas/photos/cat", &[], b"x").expect(400);
    assert!(rejected.to_string().contains(needles[0]), "{rejected}");
    cluster.as_app("get photos --table quorate.objects.cas").expect_code(4);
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

/// Waits until `bucket` has the record of a shared upload, whose sort key starts with two zero bytes.
pub(crate) fn wait_for_shared_upload(cluster: &TestCluster, bucket: &'static str) {
    let first = Address::new(OBJECTS_TABLE.into(), bucket.into(), "\0\0".into()).expect("the address is valid");
    wait_for_slowly(&format!("{bucket} has a shared upload"), || {
        let page = cluster.with_client(async |client| client.range(first.clone()).prefix().send().await);
        let uploads = page.map_err(|error| error.to_string())?.items;
        if uploads.is_empty() { Err("it has none".to_owned()) } else { Ok(()) }
    });
}

#[test]
#[ignore = "system"]
fn chunks_of_a_replaced_object_are_garbage_collected() {
    let mut cluster = TestCluster::start(ClusterOptions::DURABLE);
    let runtime = runtime();
    let new = random_bytes(6, 3 * MIB);
    for original in [&random_bytes(5, 5 * MIB), &new] {
        cluster.put_object("photos/cat", original).expect("upload the object");
    }
    assert_eq!(count_chunks(&cluster.client(&runtime), &runtime), Ok(8));
    // A scan lists tombstones until they are purged.
    cluster.as_admin("cluster set purge_after=3s --allow-repeated-writes").expect_code(0);
    // Advance all clocks by two hours.
    restart_with_clocks(&mut cluster, 7_200);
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
        let list = cluster.as_admin("table list --json").expect_code(0).json();
        let is_listed = list["buckets"] == json!({"photos": {"items": 1, "bytes": new.len()}});
        if is_listed { Ok(()) } else { Err(list.to_string()) }
    });
    cluster.as_admin("table list").expect_code(0).expect_stdout(&["bucket:photos"]);
    let size = format!(">{}<", quorate_report::units::bytes(new.len() as u64));
    for http in cluster.http_clients() {
        poll("the console has the bucket's size", || http.get("/console/buckets").expect(200).to_string())
            .until(|page| page.contains(&size));
    }
}

#[test]
#[ignore = "system"]
fn export_omits_and_import_refuses_the_object_tables() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let run = |line: &str| cluster.as_app(line);
    cluster.put_object("photos/cat", b"cat").expect("upload the object");
    let exported = run("export").expect_code(0).expect_stderr(&["objects in 1 bucket", "quorate backup"]);
    assert_eq!(exported.item_lines(), [""; 0]);
    run("export --table quorate.objects.cas").expect_code(1).expect_stderr(&["quorate backup"]);
    let line = r#"{"table":"quorate.objects.cas","key":"photos","sort":"cat","value":"x"}"#;
    cluster.write("all.jsonl", line);
    run("import all.jsonl --existing replace").expect_code(1).expect_stderr(&["reserved for object storage"]);
    assert_eq!(cluster.get_object("photos/cat").expect("read the object"), b"cat");
    run("table drop quorate.objects.cas --yes --admin ops")
        .expect_code(1)
        .expect_stderr(&["cannot drop quorate.objects.cas"]);
}
