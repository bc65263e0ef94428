//! Public access, TLS statements, CORS and lifecycle rules.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use super::S3Cluster;
use crate::access_web::{access, s3_client, start_cluster};
use crate::support::{ClusterOptions, TestCluster};
use crate::wait_for;

const POLICY: &[u8] = br#"{"Statement":
    {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::site/pub/*"}}"#;

#[test]
#[ignore = "system"]
fn configuration_takes_effect_and_public_reads_need_a_quorum() {
    let mut s3 = S3Cluster::start(ClusterOptions::SMALL);
    s3.run_script("bucket_config.py");
    let expired = s3.cluster.total("quorate_object_expirations_total");
    assert!(expired > 0.0);

    // Without a quorum, even a denial is not served from the cache.
    let anonymous = s3_client(&s3.cluster, "app").http;
    anonymous.get("/site/pub/a").expect(403);
    (1..3).for_each(|node| s3.cluster.nodes[node].kill());
    wait_for("the cache expires", || {
        let response = anonymous.get("/site/pub/a");
        if response.status == 503 { Ok(()) } else { Err(response.expect(403).to_string()) }
    });
}

#[test]
#[ignore = "system"]
fn publishing_needs_admin_is_audited_and_gives_nothing_else() {
    let cluster = start_cluster();
    access(&cluster, "grant writer write bucket:site");
    access(&cluster, "grant other write bucket:own");
    let [app, writer, other] = ["app", "writer", "other"].map(|principal| s3_client(&cluster, principal));
    writer.request_with("PUT", "/site", Some(("x-amz-acl", "public-read")), b"").expect(403);
    writer.request("PUT", "/site?x-amz-acl=public-read", None, b"").expect(403);
    for target in ["/site", "/site/pub/a", "/site/secret"] {
        writer.request("PUT", target, None, b"").expect(200);
    }
    writer.request("PUT", "/site?policy=", None, POLICY).expect(403);
    let long_prefix = "a/".repeat(200);
    let long_policy = String::from_utf8_lossy(POLICY).replace("pub/", &long_prefix);
    app.request("PUT", "/site?policy=", None, long_policy.as_bytes()).expect(204);
    app.request("PUT", "/site?policy=", None, POLICY).expect(204);
    let log = crate::wait_for("the last change is audited", || {
        let log = cluster.nodes[0].log();
        let is_logged = log.split_once(&long_prefix).is_some_and(|(_, rest)| rest.contains("site public=pub/*"));
        if is_logged { Ok(log) } else { Err(log) }
    });
    for (target, outcome) in [("site", "denied"), ("site public=pub/*", "ok")] {
        assert!(log.contains(&format!(r#""bucket.policy","target":"{target}","outcome":"{outcome}""#)), "{log}");
    }
    other.request("GET", "/site/pub/a", None, b"").expect(200);
    other.request("GET", "/site/secret", None, b"").expect(403);
    other.request("PUT", "/own/a", Some("/site/pub/a"), b"").expect(403);

    let (started, before) = (Instant::now(), cluster.http(0).metric("quorate_requests_total"));
    for number in 0..200 {
        app.http.get(&format!("/bucket{number}/a")).expect(403);
        app.http.get(&format!("/site/{number}")).expect(403);
    }
    // The cache makes three reads per second, and the background tasks a few more.
    let reads = cluster.http(0).metric("quorate_requests_total") - before;
    assert!(reads < 30.0 + 4.0 * started.elapsed().as_secs_f64(), "{reads} reads");
}

#[test]
#[ignore = "system"]
fn turning_public_access_off_ends_a_running_download() {
    let cluster = start_cluster();
    let app = s3_client(&cluster, "app");
    // The object is larger than the socket buffers.
    let content = vec![0; 16 << 20];
    app.request("PUT", "/site", None, b"").expect(200);
    app.request("PUT", "/site/pub/large", None, &content).expect(200);
    app.request("PUT", "/site?policy=", None, POLICY).expect(204);
    let mut download = TcpStream::connect(cluster.s3_address(0)).unwrap();
    download.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    download.write_all(b"GET /site/pub/large HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut status = [0; 12];
    download.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");

    cluster.as_admin("cluster set public_access=off").expect_code(0);
    let mut rest = Vec::new();
    // The node may reset the connection.
    drop(download.read_to_end(&mut rest));
    assert!(rest.len() < content.len(), "{} bytes", rest.len());
    app.http.get("/site/pub/large").expect(403);
    app.request("PUT", "/site?policy=", None, POLICY).expect(403);
    cluster.as_admin("cluster set public_access=default").expect_code(0);
    app.http.request("GET", "/site/pub/large", &[("range", "bytes=0-0")], b"").expect(206);
}

#[test]
#[ignore = "system"]
fn presigned_url_of_a_tls_bucket_works_only_through_the_trusted_proxy() {
    let policy = br#"{"Statement": {"Effect": "Deny", "Principal": "*", "Action": "s3:*",
        "Resource": "arn:aws:s3:::site/*", "Condition": {"Bool": {"aws:SecureTransport": false}}}}"#;
    let cluster = TestCluster::prepare(ClusterOptions::SMALL);
    let s3 = S3Cluster::start_with(cluster, |_| "tls = \"off\"\ntrusted_proxies = [\"127.0.0.0/8\"]");
    let app = s3.client();
    app.request("PUT", "/site", None, b"").expect(200);
    app.request("PUT", "/site/a", None, b"a").expect(200);
    app.request("PUT", "/site?policy=", None, policy).expect(204);
    let url = app.presign("GET", "/site/a", None);
    assert!(app.http.get(&url).expect(403).text().contains("s3.trusted_proxies"));
    app.http.request("GET", &url, &[("x-forwarded-proto", "https")], b"").expect(200);
}
