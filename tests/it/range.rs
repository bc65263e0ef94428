//! Range reads and key listings through the command line, HTTP and the Rust client, including during node restarts.

use bytes::Bytes;
use quorate_client::{Client, Cursor};
use quorate_protocol::types::Address;
use tokio::runtime::Runtime;

use crate::support::{ClusterOptions, HttpClient, TestCluster, address, runtime};

const COUNT: usize = 250;

fn sort(number: usize) -> String {
    format!("{number:04}")
}

/// Returns all sort keys that match `query`, reading page by page over HTTP.
fn list_via_http(http: &HttpClient, query: &str) -> Vec<String> {
    let (mut found, mut after) = (Vec::new(), String::new());
    loop {
        let page = http.get(&format!("/v1/range/log/app?limit=70&{query}{after}")).expect(200).json();
        for item in page["items"].as_array().expect("a list") {
            assert_eq!(item["versions"].as_array().map(Vec::len), Some(1), "{item}");
            found.push(item["sort"].as_str().expect("text").to_owned());
        }
        match page["next"].as_str() {
            Some(next) => after = format!("&after={next}"),
            None => return found,
        }
    }
}

/// Returns all sort keys, reading one item per page with the Rust client. Calls `on_item` with the count after each
/// item.
fn list_via_client(runtime: &Runtime, client: &Client, mut on_item: impl FnMut(usize)) -> Vec<String> {
    let (mut found, mut cursor) = (Vec::new(), None::<Cursor>);
    loop {
        let range = client.range(address("log", "app")).limit(1);
        let range = if let Some(cursor) = &cursor { range.after(cursor) } else { range };
        let page = runtime.block_on(range.send()).expect("the range read succeeds");
        for item in page.items {
            assert_eq!(item.versions.single().map(|value| &value.bytes), Some(&item.sort), "value != sort key");
            found.push(String::from_utf8(item.sort.to_vec()).expect("text"));
            on_item(found.len());
        }
        cursor = page.next;
        if cursor.is_none() {
            return found;
        }
    }
}

#[test]
#[ignore = "system"]
fn interfaces_return_the_same_range_and_cursors_survive_restarts() {
    let mut cluster = TestCluster::start(ClusterOptions::MULTI_SHARD);
    let runtime = runtime();
    let client = cluster.client(&runtime);
    let mut expected: Vec<String> = (0..COUNT).map(sort).collect();
    for (number, sort) in expected.iter().enumerate() {
        let target = format!("/v1/kv/log/app/{sort}");
        cluster.http(number % 3).put(&target, None, sort.as_bytes()).expect(200);
    }
    // These items have similar addresses, but are outside the range.
    for target in ["/v1/kv/log/ap/x", "/v1/kv/log/app%00/x", "/v1/kv/other/app/x"] {
        cluster.http(0).put(target, None, b"x").expect(200);
    }
    cluster.http(1).request("DELETE", "/v1/kv/log/app/0007", &[], &[]).expect(200);
    expected.remove(7);
    for http in cluster.http_clients() {
        assert_eq!(list_via_http(&http, ""), expected, "at {}", http.address);
    }
    let mut reversed = list_via_http(&cluster.http(2), "reverse=true&values=false");
    reversed.reverse();
    assert_eq!(reversed, expected);
    assert_eq!(list_via_http(&cluster.http(0), "prefix=00"), expected[..99]);
    assert_eq!(list_via_http(&cluster.http(0), "from=0100&until=0103"), ["0100", "0101", "0102"]);

    let quorate = |arguments: &[&str]| cluster.quorate().args(["range", "app", "--table", "log"]).args(arguments).run();
    let lines = |sorts: &[String]| sorts.iter().map(|sort| format!("{sort}\t{sort}\n")).collect::<Vec<_>>().concat();
    assert_eq!(quorate(&["--limit", "1000"]).expect_code(0).stdout, lines(&expected).into_bytes());
    let output = quorate(&["--prefix", "01", "--limit", "3"]).expect_code(0);
    assert_eq!(output.stdout, lines(&expected[99..102]).into_bytes());
    assert!(output.stderr.contains("more results: continue with --after "), "{output}");
    quorate(&["--prefix", "none"]).expect_code(4);
    add_sibling_to_last_item(&runtime, &client);
    quorate(&["--from", "0249"]).expect_code(3);
    cluster.http(0).request("DELETE", "/v1/kv/log/app/0249", &[], &[]).expect(200);
    expected.pop();

    // Restart each node during the iteration.
    let found = list_via_client(&runtime, &client, |count| {
        if count % 80 == 40 {
            let node = count / 80 % 3;
            cluster.kill_and_restart(node);
            cluster.wait_all_ready();
        }
    });
    assert_eq!(found, expected);
}

fn add_sibling_to_last_item(runtime: &Runtime, client: &Client) {
    let last = Address::new("log".into(), "app".into(), Bytes::from(sort(COUNT - 1))).expect("a valid key");
    runtime.block_on(client.put(last, "sibling").sibling().send()).expect("the write succeeds");
}

#[test]
#[ignore = "system"]
fn invalid_range_requests_are_rejected_with_a_remedy() {
    let cluster = TestCluster::start(ClusterOptions::SMALL);
    let http = cluster.http(0);
    for (target, needles) in [
        ("/v1/range/log", &["invalid path", "/v1/range/{table}/{key}"][..]),
        ("/v1/range/log/app/x", &["use exactly /v1/range/{table}/{key}"]),
        ("/v1/range/log/app?limit=0", &["use 1 to 1000"]),
        ("/v1/range/log/app?from=b&until=a", &["lower bound is greater than the upper bound"]),
        ("/v1/range/log/app?prefix=a&from=b", &["cannot combine prefix with from or until"]),
        ("/v1/range/log/app?after=x", &["invalid cursor"]),
        ("/v1/range/log/app?from=b&after=AWE", &["outside the requested range"]),
        ("/v1/range/log/app?after=AWE&after=AWE", &["duplicate query parameter after"]),
        ("/v1/range/log/app?size=7", &["unknown query parameter", "a range read accepts"]),
        ("/v1/range/LOG/app", &["table"]),
    ] {
        http.get(target).expect_error(400, "bad_input", needles);
    }
    http.put("/v1/range/log/app", None, b"x").expect_error(405, "no_such_method", &["GET"]);
    let empty = http.get("/v1/range/log/app").expect(200).json();
    assert_eq!(empty, serde_json::json!({"items": [], "next": null}));
}

/// A key is listed once regardless of its number of items, deleted keys are omitted, and pages are contiguous. Every
/// node returns the same pages over HTTP, although no node owns all partitions.
#[test]
fn paginated_key_listing_returns_each_key_once() {
    let mut cluster = TestCluster::start(ClusterOptions::FIVE_NODES);
    let http = cluster.http(0);
    for number in 0..60 {
        for sort in 0..=number % 3 {
            http.put(&format!("/v1/kv/log/app%20{number}/{sort}"), None, b"x").expect(200);
        }
    }
    http.put("/v1/kv/other/app", None, b"x").expect(200);
    for number in 0..5 {
        (0..=number % 3).for_each(|sort| {
            drop(http.request("DELETE", &format!("/v1/kv/log/app%20{number}/{sort}"), &[], &[]).expect(200));
        });
    }
    let keys = |arguments: &[&str]| cluster.quorate().args(["keys", "--table", "log"]).args(arguments).run();
    let all = keys(&[]).expect_code(0).text();
    let mut found: Vec<&str> = all.lines().collect();
    let (mut pages, mut after) = (String::new(), None::<String>);
    let mut nodes = (0..5).cycle();
    loop {
        let arguments = after.iter().flat_map(|after| ["--after", after]);
        let page = keys(&["--limit", "7"].into_iter().chain(arguments).collect::<Vec<_>>()).expect_code(0);
        let query = after.as_ref().map_or_else(String::new, |after| format!("&after={after}"));
        after = page.stderr.split("--after ").nth(1).map(|next| next.trim().to_owned());
        let http = cluster.http(nodes.next().expect("the cycle is infinite"));
        let response = http.get(&format!("/v1/keys/log?limit=7{query}")).expect(200).json();
        let listed = response["keys"].as_array().expect("a list").iter().map(|key| key["key"].as_str().expect("text"));
        assert_eq!(listed.collect::<Vec<_>>(), page.text().lines().collect::<Vec<_>>(), "at {}", http.address);
        assert_eq!(response["next"].as_str(), after.as_deref(), "at {}", http.address);
        pages.push_str(&page.text());
        if after.is_none() {
            break;
        }
    }
    assert_eq!(pages, all, "pagination must preserve the order");
    found.sort_unstable();
    let mut expected: Vec<String> = (5..60).map(|number| format!("app {number}")).collect();
    expected.sort_unstable();
    assert_eq!(found, expected);
    cluster.as_app("keys --table none").expect_code(4);
    keys(&["--after", "AWE"]).expect_code(2);
    for (target, needles) in [
        ("/v1/keys/log?limit=0", &["1 to 1000"][..]),
        ("/v1/keys/log?after=AWE", &["invalid cursor"]),
        ("/v1/keys/other?after=AmxvZwBhcHA", &["another table (log)"]),
        ("/v1/keys/log/app", &["/v1/keys/{table}"]),
        ("/v1/keys/", &["the table name is empty"]),
    ] {
        http.get(target).expect_error(400, "bad_input", needles);
    }
    // One millisecond is too short to scan all partitions.
    http.get("/v1/keys/none?timeout_ms=1").expect_error(504, "timed_out", &["increase timeout_ms"]);
    assert_eq!(http.get("/v1/keys/none").expect(200).json(), serde_json::json!({"keys": [], "next": null}));

    // Any two of a partition's three owners are enough for a listing.
    cluster.nodes[3].kill();
    let response = http.get("/v1/keys/log?limit=1000&timeout_ms=30000").expect(200).json();
    assert_eq!(response["keys"].as_array().map(Vec::len), Some(found.len()));
}
