//! The web console, through HTTP requests and in headless Chromium.

use std::path::Path;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;

use crate::access::ONE_NODE;
use crate::access_web::{access, add_token, http_client, s3_client, start_cluster, start_cluster_with, tls_address};
use crate::dev_command::DevProcess;
use crate::support::dynamodb::DynamoDbClient;
use crate::support::objects::parse_path;
use crate::support::{
    ClusterOptions, HttpClient, HttpResponse, PROGRAM, Signal, TOKEN, TestCluster, item_path, shell, shell_with_timeout,
};
use crate::{poll, wait_for};

const HOSTILE: &str = "\"><img src=//example.org/x onerror=alert(1)></pre>\u{202e}\u{1b}[2J";
/// The name and the path of each page that needs a principal, and a part of what [`fill`] makes it show.
const DATA_PAGES: [(&str, &str, &str); 18] = [
    ("tables", "/console/tables", ">carts<"),
    ("keys", "/console/table?table=carts", ">alice<"),
    ("values", "/console/table?table=carts&show=values", "2 siblings"),
    ("ordered", "/console/table?table=pages~16&from=org.&until=org.z&show=values", ">GNU sed<"),
    ("siblings", "/console/item?table=carts&key=alice", "2 siblings"),
    ("record", "/console/item?table=default&key=user", ">record<"),
    ("set", "/console/item?table=default&key=tags", ">blue<"),
    ("row", "/console/item?table=default&key=site", ">meta<"),
    ("cas", "/console/item?table=jobs.cas&key=leader", "promise:"),
    ("hostile", "/console/item?table=default&key=hostile", "onerror"),
    ("buckets", "/console/buckets", ">photos<"),
    ("bucket", "/console/bucket?bucket=photos&prefix=pets/", ">cat.jpg<"),
    ("versions", "/console/versions?bucket=photos&prefix=pets/", ">delete marker<"),
    ("dynamodb", "/console/dynamodb", ">orders<"),
    ("dynamodb-table", "/console/dynamodb-table?table=orders", "total: 12.5"),
    ("dynamodb-index", "/console/dynamodb-table?table=orders", ">by-total<"),
    ("dynamodb-item", "/console/dynamodb-item?table=orders&key=ann", ">12.5<"),
    ("grants", "/console/grants", "table:*"),
];

fn fill(cluster: &TestCluster) {
    let http = cluster.http(0);
    for value in ["bread", "milk"] {
        http.put("/v1/kv/carts/alice?sibling=true", None, value.as_bytes()).expect(200);
    }
    http.put(&item_path("carts", &(HOSTILE.to_owned() + &"w".repeat(900))), None, b"").expect(200);
    http.put("/v1/kv/default/hostile", None, (HOSTILE.to_owned() + &"w".repeat(900)).as_bytes()).expect(200);
    http.put("/v1/cell/pages~16/org.gnu.www%2Fsed/anchor/sed", None, b"GNU sed").expect(200);
    for line in [
        "record put user city=Oslo",
        "set add tags blue",
        "row put site meta:lang=en",
        "put --table jobs.cas leader ann",
    ] {
        cluster.as_app(line).expect_code(0);
    }
    cluster.put_object("photos/pets/cat.jpg", b"cat").expect("put the object");
    let (bucket, _) = parse_path("photos/pets");
    cluster.with_client(async |client| client.objects().start_versioning(&bucket).await).expect("enable versioning");
    for path in ["photos/pets/cat.jpg", "photos/pets/dog.jpg"] {
        cluster.put_object(path, b"newer").expect("put the object");
    }
    cluster.delete_object("photos/pets/dog.jpg");
    access(cluster, "grant app admin dynamodb:*");
    let dynamodb = DynamoDbClient::new(cluster.dynamodb_address(0), &access(cluster, "key add app --json").json());
    wait_for("n1 knows the key", || dynamodb.call("DescribeLimits", json!({})).map_err(|error| error.message));
    dynamodb.create_table("orders");
    let item = json!({"id": {"S": "ann"}, "total": {"N": "12.5"}, "x": {"S": HOSTILE.to_owned() + &"w".repeat(900)}});
    dynamodb.call("PutItem", json!({"TableName": "orders", "Item": item})).expect("put the item");
    let index = json!({
        "IndexName": "by-total",
        "KeySchema": [{"AttributeName": "total", "KeyType": "HASH"}],
        "Projection": {"ProjectionType": "INCLUDE", "NonKeyAttributes": [HOSTILE]},
    });
    let update = json!({
        "TableName": "orders",
        "AttributeDefinitions": [{"AttributeName": "total", "AttributeType": "N"}],
        "GlobalSecondaryIndexUpdates": [{"Create": index}],
    });
    dynamodb.call("UpdateTable", update).expect("add the index");
}

fn page(http: &HttpClient, path: &str) -> String {
    let body = http.get(path).expect(200).body;
    assert!(body.len() < 500 * 1024, "{path} has {} bytes", body.len());
    String::from_utf8(body).expect("pages are UTF-8")
}

fn wait_for_text(http: &HttpClient, path: &str, needles: &[&str]) {
    poll(&format!("{path} shows {needles:?}"), || page(http, path))
        .until(|html| needles.iter().all(|needle| html.contains(needle)));
}

/// Returns the unescaped text between the first `start` and the following `end`.
fn between(html: &str, start: &str, end: &str) -> Option<String> {
    let text = html.split_once(start)?.1.split_once(end)?.0.to_owned();
    Some("\"'<>&".chars().fold(text, |text, c| text.replace(&format!("&#{};", u32::from(c)), &c.to_string())))
}

fn submit(http: &HttpClient, action: &str, cookie: &str, form: &str) -> HttpResponse {
    let origin = format!("http://{}", http.address);
    http.request("POST", &format!("/console/{action}"), &[("origin", &origin), ("cookie", cookie)], form.as_bytes())
}

fn log_in(http: &HttpClient, token: &str) -> String {
    let response = submit(http, "login", "", &format!("token={token}&next=/console")).expect(303);
    let cookie = response
        .header("set-cookie")
        .and_then(|cookie| cookie.strip_suffix("; Path=/console; HttpOnly; SameSite=Strict"));
    cookie.expect("the cookie is restricted").to_owned()
}

fn run_browser(http: &HttpClient, token: &str, pages: &str, directory: &Path) {
    let line =
        format!("node '{}/tests/it/console.mjs' http://{} '{token}' {pages}", env!("CARGO_MANIFEST_DIR"), http.address);
    shell_with_timeout(&line, directory, Duration::from_secs(120)).expect_code(0);
}

/// Also runs the command that each item page suggests, which must print the value and nothing else.
#[test]
#[ignore = "system"]
fn hostile_keys_and_values_are_shown_as_text() {
    let cluster = TestCluster::start(ONE_NODE);
    let http = cluster.http(0);
    let assert_inert = |html: &str| {
        assert!(html.contains("&#60;/pre&#62;\\u{202e}\\x1b[2J"), "{html}");
        assert!(!html.contains("<img src=//") && !html.contains(['\u{202e}', '\u{1b}']), "{html}");
    };
    for key in [HOSTILE, "$(echo a) `echo b`; \"c\" &", "it's\n", "--help"] {
        let key = utf8_percent_encode(key, NON_ALPHANUMERIC);
        http.put(&format!("/v1/kv/t/{key}/{key}"), None, HOSTILE.as_bytes()).expect(200);
        assert_inert(&page(&http, &format!("/console/item?table=t&key={key}")));
        let html = page(&http, &format!("/console/item?table=t&key={key}&sort={key}"));
        assert_inert(&html);
        let command = between(&html, "<code>quorate ", "</code>").unwrap();
        let output = shell(&format!("'{PROGRAM}' --profile client.toml {command}"), &cluster.path(""));
        assert_eq!(output.expect_code(0).text().trim_end(), HOSTILE, "{command}");
    }
    assert_inert(&page(&http, "/console/table?table=t"));
    cluster.put_object(&format!("photos/{HOSTILE}"), b"cat").unwrap();
    let prefix = utf8_percent_encode(HOSTILE, NON_ALPHANUMERIC);
    assert_inert(&page(&http, &format!("/console/bucket?bucket=photos&prefix={prefix}")));
    assert_inert(&page(&http, &format!("/console/versions?bucket=photos&name={prefix}")));
    assert_inert(&page(&http, &format!("/console/table?table=t&show=values&prefix={prefix}")));
    http.put("/v1/kv/t/large", None, &vec![b'<'; 1 << 20]).expect(200);
    assert!(page(&http, "/console/item?table=t&key=large").contains("text, truncated"));
}

#[test]
#[ignore = "system"]
fn paged_lists_show_each_of_the_longest_keys_once() {
    let cluster = TestCluster::start(ONE_NODE);
    let (http, tail) = (cluster.http(0), "%3C".repeat(1_000));
    for n in 0..60 {
        for path in [format!("keys/entry{n}{tail}"), format!("sorts/{tail}/entry{n}{tail}"), format!("entry{n}/k")] {
            http.put(&format!("/v1/kv/{path}"), None, &[b'<'; 200]).expect(200);
        }
    }
    // A new node reports the tables of a partition only after it has built the Merkle tree.
    wait_for_text(&http, "/console/tables", &["62 tables"]);
    let values = format!("table?table=sorts&show=values&prefix={tail}");
    for first in ["table?table=keys", &values, &format!("item?table=sorts&key={tail}"), "tables"] {
        let next = |html: &String| Some(page(&http, &between(html, "rel=\"next\" href=\"", "\"")?));
        let pages: Vec<_> =
            std::iter::successors(Some(page(&http, &format!("/console/{first}"))), next).take(9).collect();
        assert!(pages.len() > 1 && pages.concat().matches(">entry").count() == 60, "{first}");
    }
}

#[test]
#[ignore = "system"]
fn dynamodb_items_with_the_longest_hostile_keys_are_paged_and_opened() {
    let (cluster, clients) = TestCluster::start_with_dynamodb(ONE_NODE);
    let http = cluster.http(0);
    let call = |operation, request| clients[0].call(operation, request).expect(operation);
    call(
        "CreateTable",
        json!({
            "TableName": "long",
            "KeySchema": [{"AttributeName": HOSTILE, "KeyType": "HASH"}, {"AttributeName": "sort", "KeyType": "RANGE"}],
            "AttributeDefinitions": [
                {"AttributeName": HOSTILE, "AttributeType": "S"},
                {"AttributeName": "sort", "AttributeType": "B"},
            ],
            "BillingMode": "PAY_PER_REQUEST",
        }),
    );
    for n in 0..30 {
        let key = format!("{:<<2048}", format!("entry{n}"));
        let item = json!({HOSTILE: {"S": key}, "sort": {"B": "+/+/".repeat(341)}, "</pre>": {"S": "<".repeat(20_000)}});
        call("PutItem", json!({"TableName": "long", "Item": item}));
    }
    let follow = |html: &String, link: &str| Some(page(&http, &between(html, link, "\"")?));
    let ttl = json!({"TableName": "long", "TimeToLiveSpecification": {"Enabled": true, "AttributeName": "expiry"}});
    clients[0].call("UpdateTimeToLive", ttl).unwrap();
    let first = page(&http, "/console/dynamodb-table?table=long");
    assert!(first.contains(">expiry<"), "{first}");
    assert_eq!(between(&first, "<h2>", "</h2>").unwrap(), "Items in hash order");
    let pages: Vec<_> =
        std::iter::successors(Some(first), |html| follow(html, "rel=\"next\" href=\"")).take(9).collect();
    assert!(pages.len() == 2 && pages.concat().matches(">entry").count() == 30);
    let link = between(&pages[0], "href=\"/console/dynamodb-item", "\"").unwrap();
    let item = page(&http, &format!("/console/dynamodb-item{link}"));
    assert!(item.contains("text, truncated"), "{item}");
    for html in [&pages[0], &item, &page(&http, "/console/dynamodb")] {
        assert!(html.contains("&#60;/pre&#62;\\u{202e}\\x1b[2J"), "{html}");
        assert!(!html.contains("<img src=//") && !html.contains(['\u{202e}', '\u{1b}']), "{html}");
    }
    assert!(page(&http, "/console/dynamodb-item?table=long&key=k&sort=AA%3D%3D").contains("has no item"));
    http.get("/console/dynamodb-item?table=long&key=k&sort=%25").expect(400);
    http.get("/console/dynamodb-table?table=absent").expect(404);
}

#[test]
#[ignore = "system"]
fn cookie_does_not_open_the_data_api() {
    let cluster = TestCluster::start(ONE_NODE);
    let http = cluster.http(0).with_token(None);
    let get = |path: &str, cookie: &str| http.request("GET", path, &[("cookie", cookie)], &[]);
    let form = format!("token={TOKEN}&next=/console");
    for headers in [&[][..], &[("origin", "http://example.org")], &[("origin", "null")]] {
        http.request("POST", "/console/login", headers, form.as_bytes()).expect(403);
    }
    let retry = submit(&http, "login", "", "token=wrong&next=/console/grants").expect(401);
    assert!(String::from_utf8_lossy(&retry.body).contains("value=\"/console/grants\""), "{retry}");
    for next in ["//example.org", "/console/../metrics", "/consoles"] {
        submit(&http, "login", "", &format!("token={TOKEN}&next={next}")).expect(400);
    }
    http.request("GET", "/console", &[("host", "example.org")], &[]).expect(403);

    let cookie = log_in(&http, TOKEN);
    let response = get("/console/tables", &cookie).expect(200);
    assert!(response.header("content-security-policy").unwrap().starts_with("default-src 'none'; "));
    get("/v1/kv/t/k", &cookie).expect(401);
    http.clone().with_token(cookie.split('=').nth(1)).get("/v1/kv/t/k").expect(401);
    submit(&http, "item?table=t&key=k", &cookie, "").expect(405);
    submit(&http, "logout", &cookie, "").expect(303);
    get("/console/tables", &cookie).expect(401);

    let [id, token] = add_token(&cluster, "app");
    let cookie = log_in(&http, &token);
    get("/console/table?table=t", &cookie).expect(200);
    access(&cluster, "revoke app table:*");
    get("/console/table?table=t", &cookie).expect(403);
    access(&cluster, &format!("token revoke {id}"));
    get("/console/tables", &cookie).expect(401);
}

#[test]
#[ignore = "system"]
fn pages_show_only_what_the_principal_may_read() {
    let mut cluster = start_cluster();
    cluster.nodes[0].kill();
    cluster.enable_dynamodb();
    cluster.start_node(0);
    cluster.wait_all_ready();
    fill(&cluster);
    access(&cluster, "grant reader read table:other bucket:other dynamodb:other");
    let (anonymous, reader) = (cluster.http(0).with_token(None), http_client(&cluster, "reader"));
    for (_, path, needle) in DATA_PAGES {
        wait_for_text(&cluster.http(0), path, &[needle]);
        let denied = reader.get(path).expect(if path.contains('?') { 403 } else { 200 });
        assert!(!format!("{denied}{}", anonymous.get(path).expect(401)).contains(needle), "{path}");
    }
    for path in ["/console/audit", "/console/item?table=quorate.audit&key=log"] {
        cluster.http(0).get(path).expect(403);
    }
    let open = page(&anonymous, "/console") + &page(&anonymous, "/console/node?name=n1");
    assert!(
        open.contains("storage.block_cache") && !["carts", "photos", "certs/"].iter().any(|text| open.contains(text))
    );

    let (origin, admin) = (format!("https://{}", tls_address(&cluster)), "--cert certs/ops.crt --key certs/ops.key");
    let curl = |options: &str, path: &str| {
        shell(&format!("curl -sSi --cacert certs/ca.crt {options} {origin}/console{path}"), &cluster.path("")).text()
    };
    assert!(curl("", "").starts_with("HTTP/1.1 401") && curl("", "/node?name=n1").starts_with("HTTP/1.1 401"));
    assert!(curl(&format!("-H 'Origin: {origin}' -d token={TOKEN} -d next=/console"), "/login").contains("; Secure"));
    assert!(curl(admin, "/grants").contains(">reader<") && curl(admin, "/audit").contains(">cluster.create<"));
}

#[test]
#[ignore = "system"]
fn restarted_node_shows_no_grants_before_it_has_tried_to_synchronize() {
    let mut cluster = start_cluster_with(ClusterOptions::SMALL);
    (0..3).for_each(|node| cluster.nodes[node].kill());
    cluster.start_node(0);
    let curl = "curl -sS --cacert certs/ca.crt --cert certs/app.crt --key certs/app.key";
    let html = shell(&format!("{curl} https://{}/console/grants", tls_address(&cluster)), &cluster.path(""));
    let html = html.expect_code(0).text();
    assert!(html.contains("just started") && !html.contains("table:*"), "{html}");
}

#[test]
#[ignore = "system"]
fn pages_render_without_a_quorum() {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    cluster.enable_dynamodb();
    (0..3).for_each(|node| cluster.start_node(node));
    let http = cluster.http(0);
    wait_for_text(&http, "/console", &["<code>quorate cluster create"]);
    cluster.create().expect_code(0);
    cluster.wait_all_ready();
    fill(&cluster);
    wait_for_text(&http, "/console/node?name=n2", &["storage.block_cache"]);
    poll("all replicas report their copies", || page(&http, "/console/item?table=carts&key=alice"))
        .until(|html| html.matches(">up to date<").count() == 3);
    // Neither node closes its connections, so only timeouts end the requests.
    cluster.nodes[1].signal(Signal::STOP);
    cluster.nodes[2].kill();
    std::thread::scope(|scope| {
        for (_, path, _) in DATA_PAGES {
            scope.spawn(|| page(&http, path));
        }
        wait_for_text(&http, "/console/item?table=carts&key=alice", &[">milk<", "a single replica", "no response"]);
        wait_for_text(&http, "/console/item?table=carts&key=absent", &["a single replica", "no response"]);
        wait_for_text(&http, "/console", &["1 of 3", "no majority", "n2 (", "is not responding"]);
        wait_for_text(&http, "/console/node?name=n3", &["is not responding"]);
    });
}

/// The requests end before the first page is loaded. Those between nodes, for monitoring and for pages must not count.
#[test]
#[ignore = "system"]
fn charts_count_each_client_request_once_and_name_missing_nodes() {
    let mut cluster = start_cluster_with(ClusterOptions::SMALL);
    let http = cluster.http(1);
    let s3 = s3_client(&cluster, "app");
    s3.request("PUT", "/photos", None, b"").expect(200);
    s3.request("PUT", "/photos/large", None, &vec![0; 3 << 20]).expect(200);
    HttpClient::new(cluster.s3_address(0)).with_token(None).get("/photos/large").expect(403);
    http.put("/v1/kv/t/k", None, b"v").expect(200);
    http.get("/v1/kv/t/absent").expect(404);
    http.clone().with_token(None).get("/v1/kv/t/k").expect(401);
    cluster.http(2).get("/v1/kv/t/k").expect(200);
    http.get("/metrics").expect(200);
    let put = || cluster.as_app("put --sibling k v");
    put().expect_code(0);
    access(&cluster, "revoke app table:*");
    put().expect_stderr(&["no write access"]);
    let totals = ["Requests <small>9 in ", "Errors <small>3 in ", "p99 of ", " free<"];
    wait_for_text(&http, "/console", &totals);

    cluster.nodes[2].kill();
    let missing = ["sent to n3 (down or unreachable)", "\"partial\"", "free on 2 of 3 nodes", ">n3 down for "];
    wait_for_text(&http, "/console", &missing);
}

/// Opens the pages with a node down and during a ring change. Also fails on a script error or horizontal overflow.
#[test]
#[ignore = "system"]
fn no_request_leaves_the_origin() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 4, ..ClusterOptions::SMALL });
    cluster.enable_dynamodb();
    (0..4).for_each(|node| cluster.start_node(node));
    cluster.create_with_nodes(3, &[]).expect_code(0);
    cluster.wait_ready(&[0, 1, 2]);
    fill(&cluster);
    // The moves wait a minute for the stopped owner.
    cluster.nodes[2].terminate();
    let change = format!("cluster change --admin ops --timeout 2s --add n4={}", cluster.address(3));
    let run = |line: &str| cluster.quorate().args(line.split_whitespace()).run().expect_code(0).text();
    run(&format!("{change} --commit {}", run(&change).split("--commit ").nth(1).unwrap()));
    let http = cluster.http(0);
    wait_for_text(&http, "/console", &["Replicas moved", "n3 is not responding"]);
    let pages = DATA_PAGES.map(|(name, path, _)| format!("'{name}={path}'")).join(" ");
    let open = "cluster=/console 'node=/console/node?name=n2' 'node-down=/console/node?name=n3'";
    run_browser(&http, TOKEN, &format!("{open} {pages}"), &cluster.path(""));
}

/// No token opens the audit page, so the browser checks it here.
#[test]
#[ignore = "system"]
fn dev_cluster_prints_a_console_that_needs_no_login() {
    let mut dev = DevProcess::new(&["--nodes", "1"]);
    let http = HttpClient::new(between(&dev.start(), "console     http://", "/console\n").unwrap().parse().unwrap());
    let directory = dev.dir.path();
    shell(&format!("'{PROGRAM}' table create carts"), directory).expect_code(0);
    wait_for_text(&http, "/console/audit", &["carts"]);
    run_browser(&http, "", "audit=/console/audit", directory);
}
