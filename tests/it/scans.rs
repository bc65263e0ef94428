//! Scans of keys, items and rows through the command line, the HTTP API and the console, and Bigtable's example.

use std::collections::BTreeMap;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_client::{Client, ColumnFamily, Timestamp};
use serde_json::{Value as Json, json};

use crate::DEADLINE;
use crate::access::ONE_NODE;
use crate::support::{ClusterOptions, CommandOutput, HttpClient, TestCluster, runtime, shell};

/// Returns the list `name` of each page of `target`. Each page comes from the next node.
fn pages(nodes: &[HttpClient], target: &str, name: &str) -> Vec<Vec<Json>> {
    let mut pages = Vec::new();
    let mut after = String::new();
    for http in nodes.iter().cycle().take(1_000) {
        let page = http.get(&format!("{target}&timeout_ms=60000{after}")).expect(200).json();
        pages.push(page[name].as_array().expect("the page has a list").clone());
        let Some(next) = page["next"].as_str() else { return pages };
        after = format!("&after={next}");
    }
    panic!("{target} does not end");
}

/// Runs `line` again with each cursor that it prints. Returns the output of each run.
fn command_pages(cluster: &TestCluster, line: &str) -> Vec<String> {
    let next = |output: &CommandOutput| {
        let (_, cursor) = output.stderr.split_once("--after ")?;
        Some(cluster.as_app(&format!("{line} --after {}", cursor.trim())))
    };
    let outputs = std::iter::successors(Some(cluster.as_app(line)), next).take(1_000);
    outputs
        .inspect(|output| assert!(matches!(output.code, Some(0 | 3 | 4)), "{output}"))
        .map(|output| output.text())
        .collect()
}

fn json_lines(text: &str) -> Vec<Json> {
    text.lines().map(|line| serde_json::from_str(line).expect("each line is JSON")).collect()
}

#[test]
fn help_and_errors_lead_to_an_ordered_table() {
    let cluster = TestCluster::start(ONE_NODE);
    let http = cluster.http(0);
    let admin = |line: &str| cluster.as_app(&format!("table {line} --admin ops"));
    cluster.as_app("put k v --table pages").expect_code(0);
    for command in ["keys", "scan", "row scan"] {
        let refused = cluster.as_app(&format!("{command} --table pages --from a")).expect_code(2);
        refused.expect_stderr(&["pages~16", "quorate table create pages~16"]);
        cluster.as_app(&format!("{command} --table pages~16 --from b --until a")).expect_code(2);
    }
    for route in ["keys", "scan", "rows"] {
        http.get(&format!("/v1/{route}/pages?until=a")).expect_error(400, "bad_input", &["pages~16"]);
        http.get(&format!("/v1/{route}/pages~16?from=b&until=a")).expect_error(400, "bad_input", &["greater"]);
        http.get(&format!("/v1/{route}/pages~3")).expect_error(400, "bad_input", &["power of two"]);
    }
    for query in ["t?column=c", "t?family=f&column=c&columns=c", "t?family=F", "t?versions=0"] {
        http.get(&format!("/v1/rows/{query}")).expect(400);
    }
    for target in ["rows/t.cas", "scan/t.cas?r=1"] {
        http.get(&format!("/v1/{target}")).expect(400);
    }
    for line in ["create pages --stripes 3", "create pages --stripes 512", "create pages~4 --stripes 8"] {
        admin(line).expect_code(2);
    }

    admin("create pages --ordered").expect_code(2).expect_stderr(&["use pages~16 instead of pages"]);
    let created = admin("create pages~16 --ordered").expect_code(0).expect_stderr(&["also a table pages,"]);
    assert_eq!(created.text(), "pages~16: ordered (16 stripes), conflicts siblings\n");
    assert!(admin("create jobs~4.cas").expect_code(0).text().starts_with("jobs~4.cas: ordered (4 stripes)"));
    admin("create jobs.cas").expect_code(0).expect_stderr(&["also a table jobs~4.cas"]);
    cluster.as_app("scan --table jobs.cas").expect_code(4).expect_stderr(&["also a table jobs~4.cas"]);
    admin("list").expect_code(0).expect_stdout(&["key (16 stripes)"]);
    let listed = http.get("/v1/tables").expect(200).json();
    assert_eq!(
        [&listed["tables"]["pages~16"]["stripes"], &listed["tables"]["jobs.cas"]["stripes"]],
        [&json!(16), &Json::Null]
    );
    assert_eq!(http.get("/v1/tables/jobs%7E4.cas").expect(200).json()["stripes"], 4);
}

/// Also checks that an export, a drop and an import accept the name of an ordered table.
#[test]
#[ignore = "system"]
fn scans_return_what_gets_return_on_every_kind_of_table() {
    let cluster = TestCluster::start(ONE_NODE);
    let nodes = cluster.http_clients();
    let http = &nodes[0];
    let paths = ["a/", "b/", "b/1", "b/2", "ba/", "c/", "%FF%00/%FE"];
    let item_target = |table: &str, path: &str| format!("/v1/kv/{table}/{}", path.trim_end_matches('/'));
    for table in ["t", "t~4", "t~4.cas"] {
        for path in paths.iter().chain(&["bb/"]) {
            http.put(&format!("{}?ttl_ms=3600000", item_target(table, path)), None, path.as_bytes()).expect(200);
        }
        http.request("DELETE", &format!("/v1/kv/{table}/bb"), &[], &[]).expect(200);
        if table != "t~4.cas" {
            http.put(&format!("/v1/kv/{table}/b/1?sibling=true"), None, b"other").expect(200);
        }
        let mut expected = paths.map(|path| {
            let target = item_target(table, path);
            let mut item = http.request("GET", &target, &[("accept", "application/json")], &[]).expect(200).json();
            match path.split_once('/').unwrap() {
                ("%FF%00", _) => (item["key_base64"], item["sort_base64"]) = ("/wA=".into(), "/g==".into()),
                (key, sort) => (item["key"], item["sort"]) = (key.into(), sort.into()),
            }
            item
        });
        let scan = |query: &str| pages(&nodes, &format!("/v1/scan/{table}?limit=2{query}"), "items").concat();
        let mut all = scan("");
        let lines = command_pages(&cluster, &format!("scan --table {table} --limit 2 --json")).concat();
        assert_eq!(json_lines(&lines).len(), all.iter().flat_map(|item| item["versions"].as_array().unwrap()).count());
        assert_eq!(scan("&prefix=%FF"), expected[6..]);
        assert_eq!(scan("&prefix=b").len(), 4);
        if table == "t" {
            all.sort_by_key(Json::to_string);
            expected.sort_by_key(Json::to_string);
        } else {
            assert_eq!(scan("&from=b&until=c"), expected[1..5]);
            assert_eq!(scan("&prefix=b&from=b%00"), expected[4..5]);
            assert!(scan("&until=").is_empty());
            let keys = cluster.as_app(&format!("keys --table {table} --base64 --from Yw --until /wE --json"));
            assert_eq!(json_lines(&keys.expect_code(0).text()), [json!({"key": "Yw=="}), json!({"key": "/wA="})]);
        }
        assert_eq!(all, expected, "{table}");
    }
    let text = cluster.as_app("scan --table t~4 --until ba").expect_code(3).text();
    assert_eq!(text, "a\t\ta/\nb\t\tb/\nb\t1\tb/1\nb\t1\tother\nb\t2\tb/2\n");
    let revision = http.get("/v1/kv/t~4.cas/c").header("etag").unwrap().trim_matches('"').to_owned();
    assert_eq!(
        cluster.as_app("scan --table t~4.cas --prefix c").expect_code(0).text(),
        format!("c\t\t{revision}\tc/\n")
    );

    let console = http.get("/console/table?table=t~4&prefix=&from=b&until=ba&show=values").expect(200).to_string();
    for needle in ["key (4 stripes)", ">b/2<", ">2 siblings<", "quorate scan --table=t~4 --from="] {
        assert!(console.contains(needle) && !console.contains(">ba/<") && !console.contains(">a/<"), "{console}");
    }

    let export = cluster.as_app("export --table t~4").expect_code(0);
    cluster.as_app("table drop t~4 --yes --admin ops").expect_code(0);
    cluster.as_app("keys --table t~4").expect_code(4);
    cluster.quorate().args(["import", "-"]).stdin(&export.stdout).run().expect_code(0);
    assert_eq!(cluster.as_app("scan --table t~4 --until ba").expect_code(3).text(), text);
}

#[test]
#[ignore = "system"]
fn row_that_exceeds_a_page_is_split_over_http_and_joined_by_the_command() {
    const COLUMNS: usize = 5;
    let cluster = TestCluster::start(ONE_NODE);
    let nodes = cluster.http_clients();
    for table in ["t", "t~2"] {
        for column in 0..COLUMNS {
            nodes[0].put(&format!("/v1/cell/{table}/large/f/{column}"), None, &vec![b'x'; 400_000]).expect(200);
        }
        nodes[0].put(&format!("/v1/cell/{table}/small/f/0"), None, b"x").expect(200);
        let count = |row: &Json| row["cells"].as_array().unwrap().len();
        let parts = pages(&nodes, &format!("/v1/rows/{table}?prefix=large"), "rows").concat();
        assert!(parts.len() > 1 && parts.iter().map(count).sum::<usize>() == COLUMNS);
        let items = pages(&nodes, &format!("/v1/scan/{table}?prefix=large"), "items");
        assert!(items.iter().all(|page| page.len() <= 3) && items.concat().len() == COLUMNS);

        let rows = json_lines(&command_pages(&cluster, &format!("row scan --table {table} --limit 1 --json")).concat());
        let mut counts: Vec<_> = rows.iter().map(count).collect();
        counts.sort_unstable();
        assert_eq!(counts, [1, COLUMNS]);
    }
}

/// The number of web pages to store, evenly spread over those in the package index.
const WEB_PAGES: usize = 1_000;
/// The maximum number of packages per web page. Some have thousands.
const LINKS_MAX: usize = 5;
/// The number of versions that the family `contents` keeps.
const VERSIONS: u16 = 3;

/// A package that names a web page as its home page.
struct PackageLink {
    package: String,
    description: String,
}

/// Returns the packages in Debian's index by their home page, whose host name is reversed: `org.gnu.www/software/sed`.
fn web_pages() -> BTreeMap<String, Vec<PackageLink>> {
    let index = shell("apt-cache dumpavail", Path::new(".")).expect_code(0).text();
    let mut pages = BTreeMap::<_, Vec<PackageLink>>::new();
    for stanza in index.split_terminator("\n\n") {
        let field = |name| stanza.lines().find_map(|line| line.strip_prefix(name));
        let Some((_, url)) = field("Homepage: ").and_then(|url| url.split_once("://")) else { continue };
        let (host, path) = url.split_once('/').unwrap_or((url, ""));
        let links = pages.entry(format!("{}/{path}", host.rsplit('.').collect::<Vec<_>>().join("."))).or_default();
        let package = field("Package: ").expect("every package has a name").to_owned();
        if links.len() < LINKS_MAX && links.iter().all(|link| link.package != package) {
            links.push(PackageLink { package, description: field("Description: ").unwrap_or_default().to_owned() });
        }
    }
    assert!(pages.len() >= 10 * WEB_PAGES, "the package index has {} home pages; run `apt-get update`", pages.len());
    let step = pages.len() / WEB_PAGES;
    pages.into_iter().step_by(step).collect()
}

/// Writes each link as a column of the family `anchor`, and as the next version of the column `contents:summary`.
async fn store_page(client: &Client, key: &str, links: &[PackageLink]) -> anyhow::Result<()> {
    let row = client.row("pages~16".into(), key.to_owned().into())?;
    let anchor = ColumnFamily::new("anchor", 1)?;
    let contents = ColumnFamily::new("contents", VERSIONS)?;
    for (link, micros) in links.iter().zip(1..) {
        row.put(&anchor, link.package.clone(), link.description.clone()).timeout(DEADLINE / 2).send().await?;
        let version = row.put(&contents, "summary", link.description.clone()).time(Timestamp::from_micros(micros));
        version.timeout(DEADLINE / 2).send().await?;
    }
    Ok(())
}

/// Returns the family, the column and the value of the cells that [`store_page`] leaves, in the order of a scan.
fn expected_cells(links: &[PackageLink]) -> Vec<[&str; 3]> {
    let mut cells: Vec<_> =
        links.iter().map(|link| ["anchor", link.package.as_str(), link.description.as_str()]).collect();
    cells.sort_unstable();
    cells.extend(
        links.iter().rev().take(VERSIONS.into()).map(|link| ["contents", "summary", link.description.as_str()]),
    );
    cells
}

/// Reduces rows to their keys and the family, column and value of each cell.
fn without_times(rows: &[Json]) -> Vec<Json> {
    let cell = |cell: &Json| json!([cell["family"], cell["column"], cell["value"]]);
    let cells = |row: &Json| row["cells"].as_array().expect("a row has cells").iter().map(cell).collect::<Json>();
    rows.iter().map(|row| json!([row["key"], cells(row)])).collect()
}

/// The table of web pages from section 2 of the Bigtable paper.
#[test]
#[ignore = "system"]
fn web_pages_keyed_by_reversed_host_are_read_by_domain_and_range() {
    let web = web_pages();
    let mut cluster = TestCluster::start(ClusterOptions::SMALL);
    let runtime = runtime();
    cluster.as_app("table create pages~16 --admin ops").expect_code(0);
    let client = cluster.client(&runtime);
    let stored = stream::iter(&web).map(Ok).try_for_each_concurrent(32, |(key, links)| store_page(&client, key, links));
    runtime.block_on(stored).expect("failed to store a page");
    assert!(web.values().any(|links| links.len() > VERSIONS.into()), "no version was discarded");

    let check = |cluster: &TestCluster, nodes: &[HttpClient], [prefix, from, until]: [&str; 3], family: &str| {
        let selected = web.range(from.to_owned()..until.to_owned()).filter(|(key, _)| key.starts_with(prefix));
        let row = |(key, links): (&String, &Vec<PackageLink>)| {
            let mut cells = expected_cells(links);
            cells.retain(|[name, ..]| name.starts_with(family));
            json!([key, cells])
        };
        let expected: Vec<_> = selected.clone().map(row).collect();
        assert!(expected.len() > 5, "the index has few pages in {prefix} {from} {until}");

        let encode = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
        let query =
            format!("pages~16?prefix={}&from={}&until={}&limit=150", encode(prefix), encode(from), encode(until));
        let selection = if family.is_empty() { String::new() } else { format!("&family={family}") };
        let rows = pages(nodes, &format!("/v1/rows/{query}&versions=9{selection}"), "rows").concat();
        assert_eq!(without_times(&rows), expected);
        let keys = pages(nodes, &format!("/v1/keys/{query}"), "keys").concat();
        assert_eq!(keys, selected.map(|(key, _)| json!({ "key": key })).collect::<Vec<_>>());

        let [prefix, from, until] = [prefix, from, until].map(|bound| STANDARD.encode(bound));
        let from = if from.is_empty() { from } else { format!(" --from={from}") };
        let line = format!(
            "row scan --table pages~16 --base64{from} --until={until} --versions 9 --limit 400 --json \
             --timeout 30s {prefix}{}",
            selection.replace("&family=", " ")
        );
        assert_eq!(without_times(&json_lines(&command_pages(cluster, &line).concat())), expected);
    };
    let nodes = cluster.http_clients();
    check(&cluster, &nodes, ["", "", "~"], "");
    check(&cluster, &nodes, ["org.r-project.", "", "~"], "anchor");
    cluster.nodes[2].kill();
    check(&cluster, &nodes[..2], ["", "net.", "org.d"], "contents");
    check(&cluster, &nodes[..2], ["com.github/", "com.github/g", "com.github/p"], "");
}
