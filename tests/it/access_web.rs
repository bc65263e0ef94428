//! Access control on the HTTP and S3 APIs.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::{Value as Json, json};

use crate::access::ONE_NODE;
use crate::poll;
use crate::support::s3::S3Client;
use crate::support::{ClusterOptions, CommandOutput, HttpClient, HttpResponse, TestCluster, shell};

/// The routes that need no grant.
const OPEN_ROUTES: [&str; 5] = ["/healthz", "/readyz", "/metrics", "/v1/cluster/status", "/v1/openapi.json"];

/// Returns a request for each S3 operation on a bucket: its name, its method and its target after the bucket.
fn s3_requests() -> Vec<(&'static str, &'static str, String)> {
    let (_, table) = include_str!("../../src/api/s3/operations.rs").split_once("\noperations! {").expect("a table");
    let requests = table.split_once("\n}").expect("the table ends").0.split_terminator(';').map(|row| {
        let words: Vec<_> = row.split_whitespace().map(|word| word.trim_matches([':', '"', ','])).collect();
        let path = if words[2] == "Bucket" { "" } else { "/k" };
        let target = match words[3] {
            "" => path.to_owned(),
            name @ ("list-type" | "uploadId") => format!("{path}?{name}=2"),
            name => format!("{path}?{name}="),
        };
        (words[0], words[1], target)
    });
    // A form upload has its signature in the body.
    requests.filter(|(name, ..)| !matches!(*name, "ListBuckets" | "PostObject")).collect()
}

/// Starts one node with an S3 listener and a TLS listener.
pub(crate) fn start_cluster() -> TestCluster {
    start_cluster_with(ONE_NODE)
}

/// Starts a cluster whose first node also has a TLS listener and an S3 listener.
pub(crate) fn start_cluster_with(options: ClusterOptions) -> TestCluster {
    let mut cluster = TestCluster::prepare(options);
    let reissue = "cert --dir certs node n1 --host 127.0.0.1 --host kv.example.org --force".split(' ');
    cluster.without_profile().args(reissue).run().expect_code(0);
    let tls = format!("[http.data]\nlisten = \"{}\"\n", tls_address(&cluster));
    cluster.write_config(0, cluster.config(0) + &tls + &cluster.s3_section(0));
    cluster.launch();
    cluster
}

pub(crate) fn tls_address(cluster: &TestCluster) -> SocketAddr {
    cluster.ports.http(5)
}

/// Runs `quorate access` and asserts that it succeeds.
pub(crate) fn access(cluster: &TestCluster, line: &str) -> CommandOutput {
    cluster.access(line).expect_code(0)
}

/// Creates a token, and returns its ID and its text.
pub(crate) fn add_token(cluster: &TestCluster, arguments: &str) -> [String; 2] {
    let added = access(cluster, &format!("token add {arguments} --json")).json();
    ["id", "token"].map(|name| added[name].as_str().expect("expected a string").to_owned())
}

pub(crate) fn http_client(cluster: &TestCluster, principal: &str) -> HttpClient {
    cluster.http(0).with_token(Some(&add_token(cluster, principal)[1]))
}

pub(crate) fn s3_client(cluster: &TestCluster, principal: &str) -> S3Client {
    S3Client::new(cluster.s3_address(0), &access(cluster, &format!("key add {principal} --json")).json())
}

/// Asserts that a request of a principal with `read` on the name `readable` and no other grant was handled correctly.
fn assert_reader_response(name: &str, method: &str, resource: &str, response: &HttpResponse) {
    let level = match method {
        "GET" | "HEAD" => "read",
        _ if name == "/v1/tables/{table}" || name.ends_with("PublicAccessBlock") => "admin",
        _ if name.split_once("Bucket").is_some_and(|(_, configuration)| !configuration.is_empty()) => "admin",
        _ => "write",
    };
    if level == "read" && resource.ends_with(":readable") {
        let is_refused_watch = name.starts_with("/v1/watch/") && response.status == 400;
        assert!(
            [200, 404].contains(&response.status)
                || is_refused_watch
                || response.text().contains("x-amz-object-attributes"),
            "{method} {name}: {response}"
        );
    } else {
        let names_grant = response.text().contains(&format!("quorate access grant reader {level} {resource}"));
        assert!(response.status == 403 && (names_grant || method == "HEAD"), "{method} {name}: {response}");
    }
}

/// Sends a request for every operation in the `OpenAPI` document and in the table of S3 operations.
pub(crate) fn assert_every_route_needs_a_grant(cluster: &TestCluster) {
    access(cluster, "grant reader read table:readable bucket:readable");
    let (http, anonymous) = (http_client(cluster, "reader"), cluster.http(0).with_token(None));
    let document = anonymous.get("/v1/openapi.json").json();
    for (path, methods) in document["paths"].as_object().expect("expected an object") {
        for method in methods.as_object().expect("expected an object").keys().map(|method| method.to_uppercase()) {
            // An accepted watch never ends, so it is refused after the access check.
            let query = if path.starts_with("/v1/watch/") { "?cursor=invalid" } else { "" };
            let target = |table| path.replace("{table}", table).replace(['{', '}'], "") + query;
            let is_open = OPEN_ROUTES.contains(&path.as_str());
            anonymous.request(&method, &target("readable"), &[], &[]).expect(if is_open { 200 } else { 401 });
            // `each_batch_element_is_checked` covers the operations of a batch.
            // `http_tables` covers the list of tables.
            if is_open || path == "/v1/batch" || path == "/v1/tables" {
                continue;
            }
            for table in ["readable", "private"] {
                assert_reader_response(
                    path,
                    &method,
                    &format!("table:{table}"),
                    &http.request(&method, &target(table), &[], &[]),
                );
            }
        }
    }
    http.get("/v1/kv/%70rivate/k").expect_error(403, "not_allowed", &["table:private"]);
    http.get("/v1/range/quorate.objects.cas/readable").expect(403);

    let s3 = s3_client(cluster, "reader");
    for (name, method, rest) in s3_requests() {
        s3.http.request(method, &format!("/readable{rest}"), &[], &[]).expect(403);
        for bucket in ["readable", "private"] {
            let source = name.contains("Copy").then_some("/readable/source");
            let response = s3.request(method, &format!("/{bucket}{rest}"), source, &[]);
            assert_reader_response(name, method, &format!("bucket:{bucket}"), &response);
        }
    }
    s3.http.get("/").expect(403);
    s3.request("GET", "/readable/k?torrent=", None, &[]).expect(501);
}

#[test]
fn each_batch_element_is_checked() {
    let cluster = TestCluster::start(ONE_NODE);
    access(&cluster, "grant shop write table:own*");
    access(&cluster, "grant shop read table:shared*");
    let (shop, owner) = (http_client(&cluster, "shop"), cluster.http(0));
    let others = ["shared", "shared.cas", "private", "private.cas"];
    let mut operations = Vec::new();
    for table in ["own"].into_iter().chain(others).chain(["own.cas"]) {
        let written = owner.put(&format!("/v1/kv/{table}/k"), None, b"41").expect(200).json();
        let mut kinds = vec![("get", json!({})), ("put", json!({"value": "MQ=="})), ("delete", json!({}))];
        if table.contains('.') {
            kinds.extend([("add", json!({"delta": 1})), ("resolve", json!({"write_id": written["write_id"]}))]);
        }
        for (kind, mut fields) in kinds {
            (fields["table"], fields["key"]) = (json!(table), json!("k"));
            operations.push((table, kind, json!({kind: fields})));
        }
    }
    let body: Json = operations.iter().map(|(.., operation)| operation.clone()).collect();
    let results = shop.request("POST", "/v1/batch", &[], body.to_string().as_bytes()).expect(200).json();
    for (number, (table, kind, operation)) in operations.into_iter().enumerate() {
        let result = &results[number];
        let level = if kind == "get" { "read" } else { "write" };
        if table.starts_with("own") || table.starts_with("shared") && level == "read" {
            assert!(result.is_object() && result["error"]["code"] != "not_allowed", "{operation}: {result}");
        } else {
            assert_eq!(result["error"]["code"], "not_allowed", "{operation}: {result}");
            assert!(result.to_string().contains(&format!("grant shop {level} table:{table}")), "{result}");
        }
    }
    for table in others {
        assert_eq!(owner.get(&format!("/v1/kv/{table}/k")).expect(200).body, b"41");
    }
}

#[test]
fn metrics_grant_shows_all_names_and_no_data_and_a_full_quota_shows_without_it() {
    let cluster = TestCluster::start(ONE_NODE);
    cluster.http(0).put("/v1/kv/layoffs/ann", None, b"x").expect(200);
    cluster.as_admin("quota set table:layoffs 1KiB").expect_code(0);
    access(&cluster, "grant prometheus read metrics");
    let monitor = http_client(&cluster, "prometheus");
    let page = |http: &HttpClient| http.get("/metrics").expect(200).text();
    poll("the metrics name the quota", || page(&monitor))
        .until(|page| page.contains("quorate_quota_usage{quota=\"table:layoffs\"}"));
    monitor.get("/v1/kv/layoffs/ann").expect(403);

    let anonymous = page(&cluster.http(0).with_token(None));
    assert!(!anonymous.contains("layoffs"), "{anonymous}");
    for series in ["quorate_quota_limit{quota=\"(other)\"} 1024\n", "quorate_quota_usage{quota=\"(other)\"} "] {
        assert!(anonymous.contains(series), "no {series} in\n{anonymous}");
    }
}

#[test]
fn metrics_grant_is_refused_below_its_format_level() {
    let mut cluster = TestCluster::prepare(ONE_NODE);
    cluster.nodes[0].set_env("TEST_QUORATE_OLDEST_LEVEL", "1");
    cluster.launch();
    let refusal = cluster.as_admin("access grant prometheus read metrics").expect_code(1);
    refusal.expect_stderr(&["needs format level 5", "enable-formats"]);
    assert!(!access(&cluster, "list").text().contains("metrics"));
}

#[test]
#[ignore = "system"]
fn token_works_over_tls_without_a_client_certificate() {
    let cluster = start_cluster();
    access(&cluster, "grant shop write table:carts");
    let token = format!("--oauth2-bearer {}", add_token(&cluster, "shop")[1]);
    let curl = |options: &str, target: &str, status: u16| {
        let line = format!("curl -sSi --cacert certs/ca.crt {options} https://{}{target}", tls_address(&cluster));
        let response = shell(&line, &cluster.path("")).expect_code(0).text();
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{line}: {response}");
        response
    };
    curl(&format!("{token} -X PUT -d milk"), "/v1/kv/carts/ann", 200);
    assert!(curl(&token, "/v1/kv/carts/ann", 200).ends_with("milk"));
    curl(&token, "/v1/kv/payroll/ann", 403);
    curl("", "/v1/kv/carts/ann", 401);

    let certificate = "--cert certs/app.crt --key certs/app.key";
    curl(certificate, "/v1/kv/payroll/ann", 404);
    poll("the metrics name the table", || curl(certificate, "/metrics", 200)).until(|page| page.contains("payroll"));
    let visible = curl(&token, "/metrics", 200) + &curl(&token, "/v1/cluster/status", 200);
    assert!(visible.contains("carts") && !visible.contains("payroll"), "{visible}");
    access(&cluster, "revoke app table:*");
    curl(certificate, "/v1/kv/payroll/ann", 403);
}

/// A single HTTP connection that is never reopened.
struct Connection(BufReader<TcpStream>);

impl Connection {
    fn open(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).expect("failed to connect");
        stream.set_read_timeout(Some(Duration::from_secs(60))).expect("failed to set the timeout");
        Self(BufReader::new(stream))
    }

    /// Sends the headers of a request, and returns the status of the response without reading its body.
    fn request(&mut self, method: &str, target: &str, headers: &str) -> u16 {
        let host = self.0.get_ref().peer_addr().expect("the stream is connected");
        self.send(&format!("{method} {target} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n"))
    }

    fn send(&mut self, text: &str) -> u16 {
        self.0.get_mut().write_all(text.as_bytes()).expect("failed to send");
        let lines = (&mut self.0).lines().map(|line| line.expect("failed to receive"));
        let head: String = lines.take_while(|line| !line.is_empty()).collect();
        head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("expected a status line")
    }

    /// Starts a put of one byte, and waits until the server has authorized it and asks for the body.
    fn start_put(address: SocketAddr, target: &str, headers: &str) -> Self {
        let (mut put, headers) =
            (Self::open(address), format!("{headers}Content-Length: 1\r\nExpect: 100-continue\r\n"));
        assert_eq!(put.request("PUT", target, &headers), 100);
        put
    }
}

#[test]
fn revoke_reaches_open_connections() {
    /// Larger than the socket buffers, so that the download is still in progress.
    const OBJECT_BYTES: usize = 16 << 20;
    let cluster = start_cluster();
    let owner = s3_client(&cluster, "app");
    owner.request("PUT", "/photos", None, &[]).expect(200);
    owner.request("PUT", "/photos/large", None, &vec![7; OBJECT_BYTES]).expect(200);
    let (s3, [token_id, token]) = (s3_client(&cluster, "shop"), add_token(&cluster, "shop"));
    let (address, bearer) = (cluster.ports.http(0), format!("Authorization: Bearer {token}\r\n"));
    let grants = ["table:carts", "bucket:photos"].map(|resource| format!("revoke shop {resource}"));
    let credentials = [format!("token revoke {token_id}"), format!("key revoke {}", s3.key_id)];
    for (revocations, status) in [(grants, 403), (credentials, 401)] {
        access(&cluster, "grant shop write table:carts bucket:photos");
        let [mut idle, mut s3_idle, mut download] = [address, s3.http.address, s3.http.address].map(Connection::open);
        let url = s3.presign("HEAD", "/photos/large", None);
        let mut probe = || (idle.request("HEAD", "/v1/kv/carts/new", &bearer), s3_idle.request("HEAD", &url, ""));
        assert_eq!(probe(), (404, 200));
        assert_eq!(download.request("GET", &s3.presign("GET", "/photos/large", None), ""), 200);
        let mut put = Connection::start_put(address, "/v1/kv/carts/new", &bearer);
        let mut upload = Connection::start_put(s3.http.address, &s3.presign("PUT", "/photos/new", None), "");

        for line in revocations {
            access(&cluster, &line);
        }
        assert_eq!(probe(), (status, 403));
        assert_eq!((put.send("x"), upload.send("x")), (status, 403));
        let received = download.0.read_to_end(&mut Vec::new()).expect("the server closes the connection");
        assert!(received < OBJECT_BYTES, "the download completed");
    }
    owner.request("GET", "/photos/new", None, &[]).expect(404);
    cluster.http(0).get("/v1/kv/carts/new").expect(404);
}

#[test]
#[ignore = "system"]
fn token_expires_on_an_open_connection() {
    let cluster = TestCluster::start(ONE_NODE);
    let bearer = format!("Authorization: Bearer {}\r\n", add_token(&cluster, "app --expires 5s")[1]);
    let mut connection = Connection::open(cluster.ports.http(0));
    assert_eq!(connection.request("HEAD", "/v1/kv/t/k", &bearer), 404);
    poll("the token expires", || connection.request("HEAD", "/v1/kv/t/k", &bearer)).until(|status| *status == 401);
}

/// Compares the responses that a principal gets before and after another principal has stored data.
#[test]
fn no_reply_leaks_key_names() {
    let cluster = start_cluster();
    access(&cluster, "grant shop write table:own bucket:own");
    let (http, s3, owner) = (http_client(&cluster, "shop"), s3_client(&cluster, "shop"), s3_client(&cluster, "app"));
    s3.request("PUT", "/own", None, &[]).expect(200);
    let start_upload = |client: &S3Client, path: &str| {
        let created = client.request("POST", &format!("{path}?uploads="), None, &[]).expect(200).text();
        created.split("UploadId>").nth(1).expect("expected an upload ID").replace("</", "")
    };
    let own_part = format!("/own/k?partNumber=1&uploadId={}", start_upload(&s3, "/own/k"));
    let observe = || {
        let mut responses = vec![
            http.get("/v1/keys/own?timeout_ms=60000").expect(200),
            http.get("/v1/keys/private.cas").expect(403),
            http.get("/v1/kv/private.cas/k").expect(403),
            http.request("PUT", "/v1/kv/private.cas/k", &[("if-none-match", "*")], &[]).expect(403),
            http.get("/v1/keys/quorate.objects.cas").expect(403),
            s3.request("GET", "/", None, &[]).expect(200),
            s3.request("GET", "/?max-buckets=1", None, &[]).expect(200),
            s3.request("PUT", "/own/k", Some("/own/../private/k"), &[]).expect(404),
        ];
        for source in ["/private/k", "private/k", "/%70rivate%2Fk", "/private/k?versionId=null"] {
            responses
                .extend(["/own/k", &own_part].map(|target| s3.request("PUT", target, Some(source), &[]).expect(403)));
        }
        responses.extend(
            s3_requests()
                .iter()
                .map(|(_, method, rest)| s3.request(method, &format!("/private{rest}"), None, &[]).expect(403)),
        );
        // The request ID is the last element of an S3 error.
        responses
            .iter()
            .map(|response| response.text().split("<RequestId>").take(1).collect::<String>())
            .collect::<Vec<_>>()
    };
    let before = observe();
    assert!(before.concat().contains("<Name>own</Name>"), "{before:?}");
    cluster.http(0).put("/v1/kv/private.cas/k", None, b"secret").expect(200);
    owner.request("PUT", "/private", None, &[]).expect(200);
    owner.request("PUT", "/private/k", None, b"secret").expect(200);
    let id = start_upload(&owner, "/private/k");
    owner.request("PUT", &format!("/private/k?partNumber=1&uploadId={id}"), None, b"secret").expect(200);
    assert_eq!(observe(), before);

    // The ID of an upload is useless in another bucket. The error for a wrong size would contain the right one.
    let target = format!("/own/k?uploadId={id}");
    let parts = b"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber>\
                  <ETag>5ebe2294ecd0e0f08eab7690d2a6ee69</ETag></Part></CompleteMultipartUpload>";
    s3.request_with("POST", &target, Some(("x-amz-mp-object-size", "1")), parts).expect(404);
    for method in ["GET", "POST", "DELETE"] {
        s3.request(method, &target, None, parts).expect(404);
    }
    s3.request("PUT", &target.replace('?', "?partNumber=1&"), None, b"x").expect(404);
    owner.request("POST", &format!("/private/k?uploadId={id}"), None, parts).expect(200);
    assert_eq!(owner.request("GET", "/private/k", None, &[]).body, b"secret");
}
