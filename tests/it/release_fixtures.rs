//! Opens the files that each released version wrote. See `src/docs/versions.md#fixtures`.
//!
//! ```text
//!   tests/data/releases/VERSION/
//!     data/n1, n2, n3    the data directories of a killed cluster with two replicas, and hints for n3
//!     backup/            a repository with a full and an incremental backup, and its key
//!     export/            one export per table
//!     expected.json      the contents as that version read them, credentials, a context token and a revision
//! ```
//!
//! Certificates would expire, so each run issues new ones for the same IDs.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde_json::{Value as Json, json};

use crate::chunk_files::chunk_files;
use crate::support::backup::{Repository, Site, assert_same, files_below};
use crate::support::cluster::{ClusterOptions, NAMES, TestCluster};
use crate::support::command::shell;
use crate::support::process::{Process, Signal};
use crate::support::s3::S3Client;
use crate::wait_for;

/// The directory of the fixtures, relative to the package root, in which Cargo runs tests.
const RELEASES: &str = "tests/data/releases";
const EXPORTED_TABLES: [&str; 3] = ["default", "names.cas", "sessions"];
/// The configuration of the bucket `photos`. The lifecycle rule matches no object.
const BUCKET_CONFIG: [(&str, &str); 3] = [
    (
        "cors",
        "<CORSConfiguration><CORSRule><AllowedMethod>GET</AllowedMethod>\
         <AllowedOrigin>https://app.example</AllowedOrigin></CORSRule></CORSConfiguration>",
    ),
    (
        "lifecycle",
        "<LifecycleConfiguration><Rule><ID>old</ID><Status>Enabled</Status><Filter><Prefix>old/</Prefix></Filter>\
         <Expiration><Days>30</Days></Expiration></Rule></LifecycleConfiguration>",
    ),
    (
        "policy",
        r#"{"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject",
            "Resource": "arn:aws:s3:::photos/dir/*"}]}"#,
    ),
];

/// The files of one released version.
struct Fixture {
    path: PathBuf,
    expected: Json,
}

impl Fixture {
    fn all() -> Vec<Self> {
        let load = |entry: std::io::Result<fs::DirEntry>| {
            let path = entry.and_then(|entry| entry.path().canonicalize()).expect("failed to list the fixtures");
            let expected = fs::read(path.join("expected.json")).expect("failed to read expected.json");
            Self { path, expected: serde_json::from_slice(&expected).expect("expected.json is invalid") }
        };
        let all: Vec<_> = fs::read_dir(RELEASES).expect("failed to list the fixtures").map(load).collect();
        assert!(all.iter().any(|fixture| fixture.path.ends_with("0.2.0")));
        all
    }

    /// Copies a subdirectory's files into `target`, with the private modes that git does not keep.
    fn copy(&self, name: &str, target: &Path) {
        shell(&format!("umask 077 && cp -r '{}'/{name}/* .", self.path.display()), target).expect_code(0);
    }

    /// Returns a stored result of [`Site::contents`], without the values that have expired since.
    fn contents(&self, name: &str) -> Vec<String> {
        let mut lines: Vec<String> = serde_json::from_value(self.expected[name].clone()).expect("expected lines");
        let now = humantime::format_rfc3339(SystemTime::now()).to_string();
        lines.retain(|line| line.split_once("\"expires_at\":\"").is_none_or(|(_, time)| *time > *now));
        lines
    }

    /// Checks what [`Site::contents`] omits or shows only as bytes.
    fn assert_readable(&self, site: &Site) {
        assert_shows(site, "record get json", &["1.5", "null", "nested"]);
        assert_shows(site, "record get ann", &["new", "zip"]);
        assert_shows(site, "/photos?cors=", &["GET", "https://app.example"]);
        assert_shows(site, "/photos?lifecycle=", &["Enabled", "old/", "<Days>30<"]);
        let shop = S3Client::new(site.s3.http.address, &self.expected["shop_key"]);
        shop.request("GET", "/photos/tiny", None, &[]).expect(200);
        shop.request("PUT", "/photos/tiny", None, &[]).expect(403);
        site.s3.http.get("/photos/dir/small").expect(200);
        site.s3.http.get("/photos/tiny").expect(403);
        let shop = site.cluster.http(0).with_token(self.expected["shop_token"].as_str());
        shop.get("/v1/kv/default/empty").expect(200);
        shop.get("/v1/kv/default/deleted").expect(404);
        shop.get("/v1/kv/sessions/forever").expect(403);
    }
}

/// Asserts that a command's output or, if `query` starts with a slash, an S3 response contains all of `expected`.
fn assert_shows(site: &Site, query: &str, expected: &[&str]) {
    let found = match query.starts_with('/') {
        true => String::from_utf8_lossy(&site.s3.request("GET", query, None, &[]).expect(200).body).into_owned(),
        false => site.run(query).text(),
    };
    assert!(expected.iter().all(|text| found.contains(text)), "{query}: {found}");
}

/// Updates data of each kind that a fixture holds.
fn assert_writable(site: &Site) {
    for (write, read, expected) in [
        ("add visits 1 --table names.cas", "get visits --table names.cas", &["43"][..]),
        ("put deleted again", "get deleted", &["again"]),
        ("set add ann joe --table friends", "set list ann --table friends", &["bob", "eve", "joe"]),
        ("record set json added=later", "record get json", &["nested", "later"]),
        ("row put row f:size=large", "row get row", &["new", "large"]),
    ] {
        site.run(write);
        assert_shows(site, read, expected);
    }
    site.run("lock released -- true");
    site.put_object("photos/large", b"replaced");
    assert_shows(site, "/photos/large", &["replaced"]);
}

/// Prepares three nodes with the IDs of the fixtures. They find each other on new addresses through their seeds.
fn prepare_cluster() -> TestCluster {
    let mut cluster = TestCluster::prepare(ClusterOptions::DURABLE);
    fs::remove_dir_all(cluster.path("certs")).expect("failed to remove the certificates");
    let cert = |line: &str| drop(cluster.quorate().arg("cert").args(line.split(' ')).run().expect_code(0));
    cert(&format!("ca --cluster {}", "c".repeat(32)));
    cert("client app");
    cert("admin ops");
    for (node, name) in NAMES.iter().enumerate() {
        cert(&format!("node {name} --id {}", name[1..].repeat(32)));
        let config = format!("seeds = [\"{}\"]\n{}", cluster.address(0), cluster.config(node));
        fs::write(cluster.path(&format!("{name}.toml")), config).expect("failed to write the config");
    }
    cluster.write_profile("admin.toml", "ops");
    let address = cluster.s3_address(0).to_string();
    cluster.nodes[0].set_env("QUORATE_S3_LISTEN", address);
    cluster.nodes[0].set_env("QUORATE_S3_TLS", "off");
    cluster
}

/// Waits until the number of hints on n1 and n2 satisfies `accept`.
fn wait_for_hints(cluster: &TestCluster, accept: fn(u64) -> bool) {
    wait_for("the expected number of hints", || {
        let hints = (0..2).map(|node| cluster.status(node)["node"]["hints"].as_u64().expect("expected a count")).sum();
        if accept(hints) { Ok(()) } else { Err(format!("{hints} hints")) }
    });
}

#[test]
fn released_data_directories_open_and_accept_writes() {
    for fixture in Fixture::all() {
        let mut cluster = prepare_cluster();
        fixture.copy("data", &cluster.path(""));
        let unset = fs::read_to_string(cluster.path("n1.toml")).unwrap().replace("shards = 1\n", "");
        fs::write(cluster.path("n1.toml"), unset).unwrap();
        (0..2).for_each(|node| cluster.start_node(node));
        assert_eq!(cluster.status(0)["node"]["shards"], 1, "an existing node keeps its shard count");
        wait_for_hints(&cluster, |hints| hints > 0);
        cluster.start_node(2);
        cluster.wait_all_ready();
        wait_for_hints(&cluster, |hints| hints == 0);
        let site = Site { s3: S3Client::new(cluster.s3_address(0), &fixture.expected["app_key"]), cluster };
        assert_same(&site.contents(), &fixture.contents("data"));
        fixture.assert_readable(&site);
        assert_eq!(site.run("get unflushed").text(), "logged");

        let http = site.cluster.http(0);
        http.put("/v1/kv/default/cart", fixture.expected["cart_context"].as_str(), b"merged").expect(200);
        assert_eq!(site.run("get cart").text(), "merged");
        let revision = fixture.expected["alice_etag"].as_str().unwrap();
        http.request("PUT", "/v1/kv/names.cas/alice", &[("if-match", revision)], b"19").expect(200);
        // Release 0.2 cannot read chunk files. Its chunks stay in the database when the others get files.
        let put_large = |name: &str| {
            site.put_object(&format!("photos/{name}"), &vec![7; 200 << 10]);
            NAMES.iter().flat_map(|node| chunk_files(&site.cluster.path(&format!("{node}/chunks")))).count()
        };
        assert_eq!(put_large("at-level-1"), 0);
        let objects = site.objects("photos");
        site.run("cluster enable-formats");
        assert_same(&site.objects("photos"), &objects);
        assert_ne!(put_large("at-level-2"), 0);
        fixture.assert_readable(&site);
        assert_writable(&site);
        // Repair from another replica must not hide an unreadable file. Only the copied directory is a known error.
        let logs: String = site.cluster.nodes.iter().map(Process::log).collect();
        assert_eq!(logs.lines().find(|line| line.contains("ERROR") && !line.contains("may be an older copy")), None);
    }
}

#[test]
fn released_backups_restore_and_accept_another_backup() {
    for fixture in Fixture::all() {
        let repository = Repository::at("repository").with_env("QUORATE_BACKUP_KEY_FILE", "backup.key");
        fixture.copy("backup", repository.dir.path());
        let site = Site::small();
        site.restore(&repository, "latest --exact-bucket-config");
        assert_same(&site.contents(), &fixture.contents("backup"));
        fixture.assert_readable(&site);
        assert_writable(&site);
        site.create(&repository);
        repository.run("verify --read-data");
    }
}

#[test]
fn released_exports_import() {
    for fixture in Fixture::all() {
        let site = Site::small();
        fixture.copy("export", &site.cluster.path(""));
        for table in EXPORTED_TABLES {
            site.run(&format!("import {table}.jsonl"));
        }
        let [found, expected] = [site.contents(), fixture.contents("data")].map(|mut lines| {
            lines.retain(|line| EXPORTED_TABLES.iter().any(|table| line.contains(&format!("\"table\":\"{table}\""))));
            lines
        });
        assert!(!expected.is_empty());
        assert_same(&found, &expected);
    }
}

/// Writes the fixture of this version, which must not exist.
#[test]
#[ignore = "writes to the source tree"]
fn write_release_fixture() {
    let target = std::path::absolute(RELEASES).unwrap().join(env!("CARGO_PKG_VERSION"));
    assert!(!target.exists(), "{} already exists, and a released fixture must never change", target.display());
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    assert_eq!(host.trim(), "localhost", "SST files record the host name; see src/docs/versions.md#fixtures");

    let (mut site, mut expected) = start_filled_cluster();
    let directory = site.cluster.path("");
    let run = |line: &str| drop(shell(line, &directory).expect_code(0));
    crash_with_hints(&mut site);
    // The info log and the options contain paths, and are never read.
    run("mkdir -p out/data out/export && cp -r n1 n2 n3 out/data && rm out/data/*/rocksdb/LOG* out/data/*/*/OPTIONS*");

    (0..3).for_each(|node| site.cluster.start_node(node));
    site.cluster.wait_all_ready();
    wait_for_hints(&site.cluster, |hints| hints == 0);
    expected["data"] = json!(site.contents());
    for table in EXPORTED_TABLES {
        site.run(&format!("export --table {table} --output out/export/{table}.jsonl"));
    }
    let repository = Repository::local();
    site.create(&repository);
    site.fill("t", 2..4, 1);
    site.run("delete k1 --table t");
    site.create(&repository);
    expected["backup"] = json!(site.contents());

    fs::write(directory.join("out/expected.json"), format!("{expected:#}\n")).unwrap();
    let files = files_below(&directory.join("out/data"));
    assert!([".sst", ".blob", ".log"].iter().all(|suffix| files.iter().any(|file| file.ends_with(suffix))));
    run(&format!("cp -r '{}' out/backup && find out -type d -empty -delete", repository.dir.path().display()));
    run(&format!("cp -r out '{}'", target.display()));
}

/// Starts a cluster with every kind of data. Also returns the first fields of `expected.json`.
fn start_filled_cluster() -> (Site, Json) {
    let mut cluster = prepare_cluster();
    (0..3).for_each(|node| cluster.start_node(node));
    cluster.create_with(&["--partitions", "2", "--replicas", "2"]).expect_code(0);
    cluster.wait_all_ready();
    let app_key = cluster.access("key add app --json").expect_code(0).json();
    let site = Site { s3: S3Client::new(cluster.s3_address(0), &app_key), cluster };
    site.fill_with_every_kind();
    site.fill("t", 0..3, 0);
    for line in [
        "add visits 40 --table names.cas",
        "lock released -- true",
        r#"record set json text=a number:=1.5 nothing:=null object:={"nested":[true]}"#,
        "access grant shop read table:default table:sessions bucket:photos",
        "access revoke shop table:sessions",
    ] {
        site.run(line);
    }
    for (name, document) in BUCKET_CONFIG {
        let target = format!("/photos?{name}=");
        let response = site.s3.request("PUT", &target, None, document.as_bytes());
        assert!(response.status < 300, "{response}");
    }
    let http = site.cluster.http(0);
    let expected = json!({
        "app_key": app_key,
        "shop_key": site.run("access key add shop --json").json(),
        "shop_token": site.run("access token add shop").text().trim(),
        "cart_context": http.get("/v1/kv/default/cart").context(),
        "alice_etag": http.get("/v1/kv/names.cas/alice").header("etag"),
    });
    (site, expected)
}

/// Flushes all data, and then kills the nodes with further writes and hints in their write-ahead logs.
fn crash_with_hints(site: &mut Site) {
    // A node first dials the stored addresses of its peers, so those must not belong to the nodes of another test.
    for file in ["n1.toml", "n2.toml", "n3.toml", "admin.toml"].map(|name| site.cluster.path(name)) {
        let mut text = fs::read_to_string(&file).expect("failed to read the config");
        for (node, address) in site.cluster.addresses().iter().enumerate() {
            text = text.replace(&address.to_string(), &format!("127.0.2.{}:17400", node + 1));
        }
        fs::write(file, text).expect("failed to write the config");
    }
    for node in &mut site.cluster.nodes {
        node.signal(Signal::TERM);
        assert!(node.wait().success());
    }
    (0..3).for_each(|node| site.cluster.start_node(node));
    site.cluster.wait_all_ready();
    for line in ["put unflushed logged", "delete k0 --table t", "add visits 2 --table names.cas"] {
        site.run(line);
    }
    site.cluster.nodes[2].kill();
    for key in 0..12 {
        site.run(&format!("put k{key} v --table hinted --sibling --timeout 30s"));
    }
    wait_for_hints(&site.cluster, |hints| hints > 0);
    (0..2).for_each(|node| site.cluster.nodes[node].kill());
}
