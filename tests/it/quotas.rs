//! Storage quotas and rate quotas on every protocol, and `quorate quota`.

use std::time::{Instant, SystemTime};

use quorate_model::objects::MANIFEST_BYTES_MIN;
use quorate_model::registers::LEASE_RANGE;
use serde_json::{Value as Json, json};

use crate::support::backup::{Repository, Site, elements};
use crate::support::s3::version_target;
use crate::support::{HttpClient, HttpResponse, address, runtime};
use crate::{poll, poll_slowly, wait_for, wait_for_slowly};

const KIB: usize = 1024;

fn list(site: &Site) -> Vec<Json> {
    let text = site.run("quota list --json").text();
    text.lines().map(|line| serde_json::from_str(line).expect("expected JSON")).collect()
}

/// Waits until the only quota has a usage that satisfies `accept`, and returns that usage.
fn wait_for_usage(site: &Site, accept: impl Fn(usize) -> bool) -> usize {
    wait_for_slowly("the usage is measured", || {
        let quota = list(site).remove(0);
        let usage = quota["usage"].as_u64().and_then(|usage| usize::try_from(usage).ok());
        usage.filter(|usage| accept(*usage)).ok_or_else(|| quota.to_string())
    })
}

/// Waits until a node's metrics show the usage of `count` values of 10 KiB in the table `carts`.
fn wait_for_values(http: &HttpClient, count: usize) {
    wait_for_slowly("the node knows the usage", || {
        let page = http.get("/metrics").to_string();
        let usage = page.lines().find_map(|line| line.strip_prefix("quorate_quota_usage{quota=\"table:carts\"} "));
        let usage = usage.and_then(|usage| usage.parse::<usize>().ok());
        usage.filter(|usage| usage / (10 * KIB) == count).ok_or_else(|| format!("{usage:?}"))
    });
}

/// Repeats a request until it has the given status.
fn wait_for_status(status: u16, send: impl Fn() -> HttpResponse) -> HttpResponse {
    poll("the status is as expected", send).until(|response| response.status == status)
}

#[test]
#[ignore = "system"]
fn table_stays_within_its_quota_and_deletes_free_space() {
    let mut site = Site::start(3, 4);
    site.run("quota set table:carts 100KiB");
    let mut written = 0;
    let refusal = wait_for("the table is full", || {
        let response = site.cluster.http(1).put(&format!("/v1/kv/carts/{written}"), None, &[0; 10 * KIB]);
        written += usize::from(response.status == 200);
        if response.status == 413 { Ok(response) } else { Err(response.to_string()) }
    });
    refusal.expect_error(413, "too_large", &["table:carts uses ", "quota of 100", "quorate quota set table:carts"]);
    assert!((9..=10).contains(&written), "one writer exceeds the quota by at most its write in flight: {written}");
    wait_for_usage(&site, |usage| usage > 90 * KIB);

    site.run("quota set table:carts 20KiB");
    let http = site.cluster.http(2);
    wait_for_status(413, || http.put("/v1/kv/carts/small", None, b"v"));
    for line in ["put k v --table carts", "set add k v --table carts", "row put k f:c=v --table carts"] {
        wait_for_slowly("every node refuses", || {
            let output = site.command(line).run();
            output.to_string().contains("storage quota").then_some(()).ok_or_else(|| output.to_string())
        });
    }
    let batch = json!([
        { "put": { "table": "carts", "key": "k", "value": "" } },
        { "delete": { "table": "carts", "key": "0" } },
        { "put": { "table": "other", "key": "k", "value": "" } },
    ]);
    let results = http.request("POST", "/v1/batch", &[], batch.to_string().as_bytes()).expect(200).json();
    let codes = [0, 1, 2].map(|index| results[index]["error"]["code"].as_str());
    assert_eq!(codes, [Some("too_large"), None, None], "{results}");
    site.run("set remove k v --table carts");
    assert!(http.metric("quorate_quota_usage") > http.metric("quorate_quota_limit"));
    assert!(http.metric("quorate_quota_rejections_total") >= 2.0);
    assert!(http.get("/console/quotas").expect(200).to_string().contains("table:carts"));
    let other = crate::access_web::http_client(&site.cluster, "other");
    assert!(!other.get("/console/quotas").expect(200).to_string().contains("table:carts"));

    // Whichever member has measured the table so far, another one takes over.
    for node in 0..3 {
        site.cluster.nodes[node].kill();
        let http = site.cluster.http((node + 1) % 3);
        wait_for_status(200, || http.request("DELETE", &format!("/v1/kv/carts/{}", node + 1), &[], b""));
        let remaining = written - node - 2;
        wait_for_values(&http, remaining);
        site.cluster.start_node(node);
        site.cluster.wait_all_ready();
        wait_for_values(&site.cluster.http(node), remaining);
    }
    for key in 4..written {
        site.run(&format!("delete {key} --table carts"));
    }
    wait_for_status(200, || http.put("/v1/kv/carts/again", None, &[0; 10 * KIB]));
}

#[test]
#[ignore = "system"]
fn quota_counts_keys_even_if_the_table_is_not_tracked_by_name() {
    for tables in [0, 1_024] {
        let site = Site::start(1, 1);
        let lines =
            (0..tables).map(|n| json!({ "table": format!("t{n}"), "key": "k", "value": "v" }).to_string() + "\n");
        if tables > 0 {
            site.command("import - --existing replace")
                .stdin(lines.collect::<String>().as_bytes())
                .run()
                .expect_code(0);
        }
        let key = "k".repeat(KIB);
        site.cluster.http(0).put(&format!("/v1/kv/carts/{key}/{key}"), None, b"").expect(200);
        site.run("quota set table:carts 1MiB");
        wait_for_usage(&site, |usage| usage > 2 * KIB);
    }
}

#[test]
#[ignore = "system"]
fn empty_objects_and_values_that_look_like_locks_cannot_evade_a_quota() {
    let site = Site::small();
    site.put_object("photos/empty", b"");
    site.run("quota set bucket:photos 100");
    wait_for_status(403, || site.s3.request("PUT", "/photos/empty", None, b""));

    let http = site.cluster.http(0);
    http.put("/v1/kv/jobs.cas/a", None, &vec![0; KIB * KIB]).expect(200);
    site.run("quota set table:jobs.cas 0");
    wait_for_status(413, || {
        let revision = http.get("/v1/kv/jobs.cas/b").context();
        http.put("/v1/kv/jobs.cas/b", Some(&revision), br#"{"queue":[]}"#)
    });
}

/// Each attack has its own table or bucket, and would store more than the bound without adding to the usage.
#[test]
#[ignore = "long"]
fn overhead_stays_within_its_bound_and_data_can_still_be_deleted() {
    const QUOTA: usize = 128 * KIB;
    const BOUND: usize = 2 * QUOTA + KIB * KIB;
    let site = Site::small_with_dynamodb();
    let Site { cluster, s3 } = &site;
    let http = cluster.http(0);
    let dynamodb = cluster.dynamodb_clients("app", "admin dynamodb:*").remove(0);
    let long = |number: usize| format!("{number:01000}");
    let item = |table, id: String| json!({ "TableName": table, "Key": { "id": { "S": id } } });
    let stored_bytes = || -> u64 {
        let list = site.run("table list --internal --json").json();
        list["tables"].as_object().unwrap().values().filter_map(|table| table["bytes"].as_u64()).sum()
    };
    let attack = |subject: &str, request_bytes: usize, send: &dyn Fn(usize) -> String| {
        site.run(&format!("quota set {subject} {QUOTA}"));
        let before = stored_bytes();
        let responses: Vec<_> = (0..BOUND / request_bytes).map(send).collect();
        let growth = usize::try_from(stored_bytes().saturating_sub(before)).unwrap();
        assert!((QUOTA..BOUND).contains(&growth), "{subject} has added {growth} bytes; {:?}", responses.last());
        assert!(responses.iter().any(|response| response.contains("with tombstones")), "{subject}");
    };

    for table in ["plain", "linear.cas"] {
        let delete = |key: &str| http.request("DELETE", &format!("/v1/kv/{table}/{key}"), &[], b"");
        for key in ["http", "quic"] {
            http.put(&format!("/v1/kv/{table}/{key}"), None, b"v").expect(200);
        }
        attack(&format!("table:{table}"), KIB, &|number| delete(&long(number)).to_string());
        // Without a quota to spare, the table stays at its limit whatever the next measurement finds.
        site.run(&format!("quota set table:{table} 0"));
        let attempts = std::cell::Cell::new(0);
        wait_for_status(429, || delete(&long(BOUND + attempts.replace(attempts.get() + 1))));
        delete("http").expect(200);
        site.run(&format!("delete quic --table {table}"));
    }

    let delete_object = |path: &str| s3.request("DELETE", path, None, b"");
    for bucket in ["absent", "aborted"] {
        site.put_object(&format!("{bucket}/kept"), b"v");
    }
    attack("bucket:absent", KIB, &|number| delete_object(&format!("/absent/{}", long(number))).to_string());
    attack("bucket:aborted", 2 * KIB, &|number| {
        let path = format!("/aborted/{}", long(number));
        let text = s3.request("POST", &format!("{path}?uploads="), None, b"").to_string();
        let Some((_, id)) = text.split_once("<UploadId>") else { return text };
        delete_object(&format!("{path}?uploadId={}", &id[..32])).expect(204).to_string()
    });
    for bucket in ["absent", "aborted"] {
        delete_object(&format!("/{bucket}/kept")).expect(204);
    }

    for table in ["Receipts", "Checks"] {
        dynamodb.create_table(table);
        let stored = json!({ "id": { "S": "kept" }, "text": { "S": "x".repeat(950) } });
        dynamodb.call("PutItem", json!({ "TableName": table, "Item": stored })).unwrap();
    }
    attack("dynamodb:Receipts", 900, &|number| {
        let mut request = item("Receipts", "kept".to_owned());
        request["ConditionExpression"] = "attribute_not_exists(id)".into();
        request["ReturnValuesOnConditionCheckFailure"] = "ALL_OLD".into();
        let body = request.to_string();
        let signed = dynamodb.sign("DeleteItem", body.as_bytes(), SystemTime::now());
        let id = number.to_string();
        let mut headers = vec![("amz-sdk-invocation-id", id.as_str()), ("amz-sdk-request", "attempt=2")];
        headers.extend(signed.iter().map(|(name, value)| (*name, value.as_str())));
        dynamodb.http.request("POST", "/", &headers, body.as_bytes()).to_string()
    });
    attack("dynamodb:Checks", KIB, &|number| {
        let request = json!({ "TransactItems": [{ "Delete": item("Checks", long(number)) }] });
        format!("{:?}", dynamodb.call("TransactWriteItems", request))
    });
    for table in ["Receipts", "Checks"] {
        dynamodb.call("DeleteItem", item(table, "kept".to_owned())).unwrap();
    }
    http.put("/v1/kv/other/k", None, b"v").expect(200);
}

/// Expired items free their usage, so only their tombstones can stop the writes.
#[test]
#[ignore = "system"]
fn tombstones_of_background_jobs_count_as_overhead() {
    let site = Site::small_with_dynamodb();
    let dynamodb = site.cluster.dynamodb_clients("app", "admin dynamodb:*").remove(0);
    let numbers = std::cell::Cell::new(0);
    let new_key = || format!("{:01000}", numbers.replace(numbers.get() + 1));
    let write_until_refused = |subject: &str, expire: &dyn Fn(), put: &dyn Fn(String) -> String| {
        site.run(&format!("quota set {subject} 1MiB"));
        wait_for("the overhead stops the writes", || {
            let refusal = (0..400).map(|_| put(new_key())).find(|response| response.contains("storage quota"));
            expire();
            if refusal.is_some_and(|text| text.contains("with tombstones")) { Ok(()) } else { Err(subject.to_owned()) }
        });
    };

    site.put_object("expired/first", b"");
    let rule = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Prefix/>\
                <Expiration><Date>2020-01-01T00:00:00Z</Date></Expiration></Rule></LifecycleConfiguration>";
    write_until_refused(
        "bucket:expired",
        &|| drop(site.s3.request("PUT", "/expired?lifecycle=", None, rule.as_bytes()).expect(200)),
        &|key| site.s3.request("PUT", &format!("/expired/{key}"), None, b"").to_string(),
    );

    dynamodb.create_table("Expired");
    let ttl = json!({ "TableName": "Expired", "TimeToLiveSpecification": { "Enabled": true, "AttributeName": "e" } });
    dynamodb.call("UpdateTimeToLive", ttl).unwrap();
    let past = (SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() - 60).to_string();
    write_until_refused("dynamodb:Expired", &|| {}, &|key| {
        let item = json!({ "id": { "S": key }, "e": { "N": past } });
        format!("{:?}", dynamodb.call("PutItem", json!({ "TableName": "Expired", "Item": item })))
    });
}

#[test]
fn locks_are_released_in_a_full_table() {
    let site = Site::small();
    let runtime = runtime();
    let client = site.cluster.client(&runtime);
    let acquire = || client.lock(address("jobs.cas", "lock")).shared().lease(*LEASE_RANGE.end()).acquire();
    let guards = [(); 2].map(|()| runtime.block_on(acquire()).unwrap());
    site.run("put counter 1 --table jobs.cas");
    site.run("quota set table:jobs.cas 0");
    let revision = site.cluster.http(0).get("/v1/kv/jobs.cas/counter").expect(200).context();
    let padded = br#"{"queue": []}"#;
    site.cluster.http(0).put("/v1/kv/jobs.cas/counter", Some(&revision), padded).expect(413);
    site.command("add counter 1 --table jobs.cas").run().expect_code(1).expect_stderr(&["storage quota"]);
    for guard in guards {
        runtime.block_on(guard.release()).unwrap();
    }
    site.cluster.http(0).get("/v1/kv/jobs.cas/lock").expect(404);
    site.run("delete counter --table jobs.cas");
}

#[test]
#[ignore = "system"]
fn bucket_quota_covers_puts_copies_and_parts_but_no_deletes() {
    let site = Site::small();
    let s3 = &site.s3;
    let assert_refused = |response: HttpResponse| {
        let text = response.expect(403).to_string();
        assert!(text.contains("<Code>QuotaExceeded</Code>") && text.contains("quota set bucket:photos"), "{text}");
    };
    let start_upload = |key: &str| {
        let text = s3.request("POST", &format!("/photos/{key}?uploads="), None, b"").expect(200).to_string();
        text.split_once("<UploadId>").unwrap().1.split_once('<').unwrap().0.to_owned()
    };
    s3.request("PUT", "/photos", None, b"").expect(200);
    site.run("quota set bucket:photos 100KiB");
    assert_refused(s3.request("PUT", "/photos/huge", None, &vec![0; 101 * KIB]));
    let url = format!("http://{}{}", s3.http.address, s3.presign("PUT", "/photos/unsized", None));
    let curl = format!("head -c 200000 /dev/zero | curl -s -T - '{url}'");
    assert!(crate::support::command::shell(&curl, &site.cluster.path("")).text().contains("QuotaExceeded"));
    let sdk_put = |id| {
        let url = s3.presign("PUT", "/photos/a", None);
        s3.http.request("PUT", &url, &[("amz-sdk-invocation-id", id)], &vec![0; 40 * KIB])
    };
    wait_for_status(200, || sdk_put("stored"));
    let [completed, aborted] = ["b", "c"].map(start_upload);
    let part = |number| format!("/photos/b?partNumber={number}&uploadId={completed}");
    let stored = wait_for_status(200, || s3.request("PUT", &part(1), None, &vec![0; 40 * KIB]));
    wait_for_usage(&site, |usage| usage / KIB == 80);

    assert_refused(sdk_put("new"));
    assert!(sdk_put("stored").expect(500).to_string().contains("has stored the object"));
    assert_refused(s3.request("PUT", "/photos/d", None, &vec![0; 21 * KIB]));
    assert_refused(s3.request("PUT", "/photos/d", Some("/photos/a"), b""));
    assert_refused(s3.request("PUT", &part(2), None, &vec![0; 21 * KIB]));
    assert_refused(s3.request("PUT", &part(2), Some("/photos/a"), b""));
    // A restore writes over QUIC.
    let put = || site.cluster.put_object("photos/d", &vec![0; 21 * KIB]);
    let refusal = format!("{:#}", put().unwrap_err());
    assert!(refusal.contains("storage quota"), "{refusal}");

    site.run("quota set bucket:photos 0");
    assert_refused(s3.request("POST", "/photos/e?uploads=", None, b""));
    let etag = stored.header("etag").unwrap();
    let parts = format!(
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></CompleteMultipartUpload>"
    );
    s3.request("POST", &format!("/photos/b?uploadId={completed}"), None, parts.as_bytes()).expect(200);
    s3.request("DELETE", &format!("/photos/c?uploadId={aborted}"), None, b"").expect(204);
    s3.request("DELETE", "/photos/a?tagging=", None, b"").expect(204);
    s3.request("DELETE", "/photos/a", None, b"").expect(204);
    site.delete_object("photos/b");
    wait_for_usage(&site, |usage| usage == 0);
    site.run("quota remove bucket:photos");
    put().unwrap();
}

#[test]
#[ignore = "system"]
fn versions_and_markers_count_toward_a_quota_until_deleted_by_id() {
    let site = Site::small();
    let send = |method, target: &str| site.s3.request(method, target, None, b"");
    site.s3.create_versioned("photos");
    let put = || site.s3.request("PUT", "/photos/a", None, &vec![0; 40 * KIB]).expect(200);
    let mut versions = vec![version_target("/photos/a", &put()), version_target("/photos/a", &put())];
    site.run("quota set bucket:photos 80KiB");
    wait_for_usage(&site, |usage| usage == 80 * KIB);
    let gauge = format!("quorate_bucket_bytes{{bucket=\"photos\"}} {}\n", 80 * KIB);
    poll_slowly("the size of the bucket includes both versions", || site.cluster.http(0).get("/metrics").to_string())
        .until(|metrics| metrics.contains(&gauge));

    // The requests run concurrently, and only one of their markers hides an object.
    let s3 = &site.s3;
    let entry = b"<Delete><Object><Key>a</Key></Object></Delete>";
    let delete = || s3.request("POST", "/photos?delete=", None, entry).expect(200).body;
    let results = std::thread::scope(|scope| {
        [(); 8].map(|()| scope.spawn(delete)).map(|request| request.join().expect("a request failed")).concat()
    });
    let markers = elements(&results, "DeleteMarkerVersionId");
    assert_eq!((markers.len(), elements(&results, "Code")), (1, vec!["QuotaExceeded".to_owned(); 7]));
    versions.push(format!("/photos/a?versionId={}", markers[0]));
    for (method, target) in [("PUT", "/photos/a"), ("DELETE", "/photos/a"), ("DELETE", "/photos/absent")] {
        assert!(send(method, target).expect(403).to_string().contains("QuotaExceeded"));
    }
    wait_for_usage(&site, |usage| usage == 80 * KIB + MANIFEST_BYTES_MIN + "a".len());
    site.run("quota set bucket:photos 0");
    for version in &versions {
        send("DELETE", version).expect(204);
    }
    wait_for_usage(&site, |usage| usage == 0);

    site.run("quota set bucket:photos 10KiB");
    let empty = format!("/photos/{}", "n".repeat(1000));
    let stored = (0..20).filter(|_| send("PUT", &empty).status == 200).count();
    assert_eq!(stored, 10 * KIB / (MANIFEST_BYTES_MIN + 1000));
}

#[test]
#[ignore = "system"]
fn pattern_limits_the_sum_of_its_buckets_and_refuses_new_ones() {
    let site = Site::small();
    let put = |target: &str, kib: usize| site.s3.request("PUT", target, None, &vec![0; kib * KIB]);
    let wait_for_sum = |kib: usize| {
        wait_for_slowly("the pattern is measured", || {
            let quota = list(&site).pop().unwrap();
            assert_eq!(quota["subject"], "bucket:data-*");
            (quota["usage"] == kib * KIB).then_some(()).ok_or_else(|| quota.to_string())
        });
    };
    for bucket in ["/data-empty", "/data-full", "/data-own"] {
        put(bucket, 0).expect(200);
    }
    put("/data-full/a", 200).expect(200);
    site.run("quota set bucket:data-own 1MiB");
    site.run("quota set bucket:data-* 400KiB");
    wait_for_sum(128 + 200);
    for refusal in [put("/data-new", 0), put("/data-empty/a", 100)] {
        let text = refusal.expect(403).to_string();
        assert!(text.contains("<Code>QuotaExceeded</Code>") && text.contains("bucket:data-* share"), "{text}");
    }
    put("/data-empty", 0).expect(200);
    put("/other", 0).expect(200);
    put("/data-own/a", 300).expect(200);

    // Only a grant that covers the whole pattern shows its quota.
    for (principal, grants, is_shown) in
        [("team", "bucket:data*", true), ("app1", "bucket:data- bucket:data-f*", false)]
    {
        site.cluster.access(&format!("grant {principal} read {grants}")).expect_code(0);
        let page = crate::access_web::http_client(&site.cluster, principal).get("/metrics").expect(200).to_string();
        assert_eq!(page.contains("bucket:data-*"), is_shown, "{page}");
    }

    site.run("quota remove bucket:data-own");
    wait_for_sum(128 + 200 + 300);
    for target in ["/data-own/a", "/data-own", "/data-full/a"] {
        site.s3.request("DELETE", target, None, b"").expect(204);
    }
    wait_for_sum(2 * 128);
    // No measurement has to come between these two.
    put("/data-own", 0).expect(200);
    wait_for_status(403, || put("/data-new", 0));
}

#[test]
#[ignore = "system"]
fn rate_quota_is_shared_by_all_nodes_and_protocols() {
    const RATE: u32 = 5;
    let site = Site::start(3, 2);
    site.run("put k v");
    site.cluster.access("grant other read table:*").expect_code(0);
    let other = crate::access_web::http_client(&site.cluster, "other");
    let nodes = site.cluster.http_clients();
    let started = Instant::now();
    site.run(&format!("quota set principal:app {RATE}"));
    let mut admitted = 0;
    // Enough for several refills, so that the shares matter.
    wait_for("the buckets are refilled", || {
        for http in &nodes {
            admitted += u32::from(http.get("/v1/kv/default/k").status == 200);
        }
        other.get("/v1/kv/default/k").expect(200);
        (admitted >= 7 * RATE).then_some(()).ok_or_else(|| admitted.to_string())
    });
    let bound = f64::from(RATE) * (started.elapsed().as_secs_f64() + 3.0);
    assert!(f64::from(admitted) <= bound + f64::from(RATE), "{admitted} requests exceed the bound of {bound}");

    site.run("quota set principal:app 1");
    let refusal = wait_for_status(429, || nodes[0].get("/v1/kv/default/k"));
    assert!(refusal.header("retry-after").is_some());
    refusal.expect_error(429, "overloaded", &["rate quota of 1", "quorate quota set principal:app"]);
    let batch = Json::from(vec![json!({ "get": { "table": "default", "key": "k" } }); 100]).to_string();
    let results = nodes[0].request("POST", "/v1/batch", &[], batch.as_bytes()).expect(200).to_string();
    assert!(results.matches("rate quota").count() > 50, "{results}");
    assert!(wait_for_status(503, || site.s3.request("GET", "/", None, b"")).to_string().contains("rate quota"));
    let runtime = runtime();
    let client = site.cluster.client(&runtime);
    wait_for("a QUIC request is refused", || {
        let get = client.get(address("default", "k")).timeout(std::time::Duration::from_millis(200));
        match runtime.block_on(get.send()).map(drop) {
            Err(error) if error.to_string().contains("rate quota") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
#[ignore = "system"]
fn quotas_are_audited_and_restored_unless_removed_since() {
    let site = Site::small();
    let repository = Repository::local();
    site.run("put k v --table carts");
    let set = site.run("quota set table:carts 0 --json").json();
    assert_eq!(set, json!({ "subject": "table:carts", "limit": 0, "unit": "bytes" }));
    site.run("quota set principal:shop 500/s");
    for line in ["set table:* 1", "set bucket:ab 1", "set table:a 1x", "set principal:shop 0", "set principal:a 1KiB"] {
        site.command(&format!("quota {line}")).run().expect_code(2);
    }
    site.command("quota remove table:unknown").run().expect_code(4);
    let id = crate::support::backup::id(&site.create(&repository));

    let target = Site::small();
    target.run("quota set principal:shop 7");
    target.run("quota remove principal:shop");
    target.restore(&repository, &id);
    let limits: Vec<_> = list(&target).iter().map(|quota| json!([quota["subject"], quota["limit"]])).collect();
    assert_eq!(limits, [json!(["table:carts", 0])]);
    target.run("get k --table carts");
    wait_for_slowly("the audit entries are stored", || {
        let log = target.run("audit --json").text();
        let entries = ["quota.set", "principal:shop requests_per_second=7", "quota.remove", "table:carts bytes=0"];
        if entries.iter().all(|entry| log.contains(entry)) { Ok(()) } else { Err(log) }
    });
}
