//! Fixtures of the backup tests: repositories, and clusters whose contents can be compared.

use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};

use serde_json::{Value as Json, json};
use tempfile::TempDir;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::cluster::{ClusterOptions, TestCluster, path_string};
use super::command::{CliCommand, CommandOutput};
use super::dynamodb::DynamoDbClient;
use super::http::HttpClient;
use super::s3::S3Client;
use super::s3_proxy::ProxiedCommand;

/// The size of an object that is too large for the item files of a backup.
pub(crate) const LARGE_OBJECT_BYTES: usize = 300 << 10;

/// A cluster with an administrator's profile, and an S3 listener on its first node.
pub(crate) struct Site {
    pub(crate) cluster: TestCluster,
    pub(crate) s3: S3Client,
}

impl Site {
    /// Wraps a running cluster. `key` is the output of `quorate access key add --json`.
    pub(crate) fn new(cluster: TestCluster, key: &Json) -> Self {
        Self { s3: S3Client::new(cluster.s3_address(0), key), cluster }
    }

    pub(crate) fn start(nodes: usize, partitions: u32) -> Self {
        Self::launch(TestCluster::prepare(ClusterOptions { nodes, ..ClusterOptions::SMALL }), partitions)
    }

    /// Starts one node with two partitions.
    pub(crate) fn small() -> Self {
        Self::start(1, 2)
    }

    /// Like [`Self::small`], and the node serves the DynamoDB API.
    pub(crate) fn small_with_dynamodb() -> Self {
        let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, ..ClusterOptions::SMALL });
        cluster.enable_dynamodb();
        Self::launch(cluster, 2)
    }

    pub(crate) fn launch(mut cluster: TestCluster, partitions: u32) -> Self {
        cluster.write_config(0, cluster.config(0) + &cluster.s3_section(0));
        cluster.launch_with(&["--partitions", &partitions.to_string()]);
        let key = cluster.access("key add app --json").expect_code(0).json();
        Self::new(cluster, &key)
    }

    /// Returns a client of the first node's DynamoDB API, with the access key of the S3 client.
    pub(crate) fn dynamodb(&self) -> DynamoDbClient {
        let http = HttpClient::new(self.cluster.dynamodb_address(0));
        DynamoDbClient { http, key_id: self.s3.key_id.clone(), secret: self.s3.secret.clone() }
    }

    /// Returns a command of the administrator. The arguments in `line` are separated by spaces.
    pub(crate) fn command(&self, line: &str) -> CliCommand {
        self.cluster.admin(line)
    }

    /// Runs a command of the administrator, and asserts that it succeeds.
    pub(crate) fn run(&self, line: &str) -> CommandOutput {
        self.command(line).run().expect_code(0)
    }

    /// Returns a `quorate backup` subcommand.
    pub(crate) fn backup(&self, repository: &Repository, line: &str) -> CliCommand {
        repository.command(line).env("QUORATE_PROFILE", self.cluster.path("admin.toml"))
    }

    /// Creates a backup and returns its summary.
    pub(crate) fn create(&self, repository: &Repository) -> Json {
        self.backup(repository, "create --json").run().expect_code(0).json()
    }

    /// Restores a backup and returns the summary.
    pub(crate) fn restore(&self, repository: &Repository, arguments: &str) -> Json {
        self.backup(repository, &format!("restore {arguments} --yes --json")).run().expect_code(0).json()
    }

    /// Writes the items `k0`, `k1` and so on, with about 256 random hexadecimal digits that depend on `seed`.
    pub(crate) fn fill(&self, table: &str, keys: Range<u64>, seed: u64) {
        let line = |key: u64| {
            let words = (0..8).map(|word| format!("{:x}", xxh3_128_with_seed(&(key * 8 + word).to_le_bytes(), seed)));
            json!({ "table": table, "key": format!("k{key}"), "value": words.collect::<Vec<_>>().concat() }).to_string()
        };
        let lines = keys.map(line).collect::<Vec<_>>().join("\n");
        self.command("import - --existing replace").stdin(lines.as_bytes()).run().expect_code(0);
    }

    /// Stores the object `BUCKET/NAME`, and creates the bucket if needed.
    pub(crate) fn put_object(&self, path: &str, content: &[u8]) {
        let (bucket, _) = path.split_once('/').expect("expected BUCKET/NAME");
        self.s3.request("PUT", &format!("/{bucket}"), None, &[]).expect(200);
        self.s3.request("PUT", &format!("/{path}"), None, content).expect(200);
    }

    /// Deletes the object `BUCKET/NAME`, or the empty bucket `BUCKET`.
    pub(crate) fn delete_object(&self, path: &str) {
        self.s3.request("DELETE", &format!("/{path}"), None, &[]).expect(204);
    }

    /// Stores a little of every kind of data. It compresses to a few kilobytes.
    pub(crate) fn fill_with_every_kind(&self) {
        for line in [
            "table create unused --conflicts lww --versions 3",
            "put forever v --table sessions",
            "table create sessions --ttl 3000d",
            "put default v --table sessions",
            "put explicit v --table sessions --ttl 3600d",
            "put cart milk",
            "put cart bread --sibling",
            "put cart bread --sibling",
            "put log entry --sort 2026",
            "put empty -",
            "put deleted v",
            "delete deleted",
            "put alice 17 --table names.cas",
            "put bob 18 --table names.cas --ttl 3600d",
            "set add ann bob --table friends",
            "set add ann eve --table friends",
            // The old cell and the old attribute take their time from their write. The new ones carry their own.
            "row put row f:price=old",
            "row put row f:price=new --versions 3",
            "record set ann city=old",
            "record set other city=new",
            "record set other zip:=[18446744073709551616.10,{}] note:=null",
        ] {
            self.run(line);
        }
        let http = self.cluster.http(0);
        http.put("/v1/kv/default/ann?sibling=true", None, &self.run("get other").stdout).expect(200);
        http.put("/v1/kv/default/%FF%00/%00%FE", None, &[0, 255]).expect(200);

        let pattern = |bytes: usize| (0..251).collect::<Vec<u8>>().repeat(bytes / 251 + 1);
        for bucket in ["/photos", "/unused"] {
            self.s3.request("PUT", bucket, None, &[]).expect(200);
        }
        let metadata = ("x-amz-meta-camera", "x1");
        let target = self.s3.presign("PUT", "/photos/empty", Some(metadata));
        self.s3.http.request("PUT", &target, &[metadata, ("content-type", "image/png")], &[]).expect(200);
        for (name, bytes) in [("tiny", 1), ("dir/small", 20_000), ("large", (1 << 20) + 1)] {
            self.s3.request("PUT", &format!("/photos/{name}"), None, &pattern(bytes)).expect(200);
        }
        self.s3.request("PUT", "/photos/copy", Some("/photos/large"), &[]).expect(200);
        self.s3.request("POST", "/photos/unfinished?uploads=", None, &[]).expect(200);
        self.s3.request("PUT", "/photos/part", None, &pattern(5 << 20)).expect(200);
        let algorithm = Some(("x-amz-checksum-algorithm", "SHA256"));
        let upload = self.s3.request_with("POST", "/photos/multipart?uploads=", algorithm, &[]).expect(200);
        let upload = elements(&upload.body, "UploadId").concat();
        let parts = [(1, "/photos/part"), (2, "/photos/tiny")].map(|(part, source)| {
            let target = format!("/photos/multipart?partNumber={part}&uploadId={upload}");
            let copied = self.s3.request("PUT", &target, Some(source), &[]).expect(200).body;
            let fields = ["ETag", "ChecksumSHA256"].map(|tag| format!("<{tag}>{}</{tag}>", elements(&copied, tag)[0]));
            format!("<Part><PartNumber>{part}</PartNumber>{}</Part>", fields.concat())
        });
        self.delete_object("photos/part");
        let parts = format!("<CompleteMultipartUpload>{}</CompleteMultipartUpload>", parts.concat());
        self.s3.request("POST", &format!("/photos/multipart?uploadId={upload}"), None, parts.as_bytes()).expect(200);
        self.tag_object("photos/multipart", "kept");
    }

    /// Sets the only tag of the object `BUCKET/NAME`.
    pub(crate) fn tag_object(&self, path: &str, value: &str) {
        let tags = format!("<Tagging><TagSet><Tag><Key>state</Key><Value>{value}</Value></Tag></TagSet></Tagging>");
        self.s3.request("PUT", &format!("/{path}?tagging="), None, tags.as_bytes()).expect(200);
    }

    /// Returns sorted lines that describe all table settings, versions of items, buckets and objects.
    pub(crate) fn contents(&self) -> Vec<String> {
        self.contents_of(|_| true)
    }

    /// Like [`Self::contents`], but only for the items and objects of the tables and buckets with a selected name.
    pub(crate) fn contents_of(&self, is_selected: fn(&str) -> bool) -> Vec<String> {
        let export = self.run("export").text();
        let mut lines: Vec<_> = export.lines().filter_map(|line| preserved_fields(line, is_selected)).collect();
        for entry in elements(&self.s3.request("GET", "/", None, &[]).expect(200).body, "Bucket") {
            let bucket = elements(entry.as_bytes(), "Name").concat();
            if is_selected(&bucket) {
                lines.extend(self.objects(&bucket).iter().map(|object| format!("{bucket} {object}")));
                lines.push(entry);
            }
        }
        lines.sort();
        lines
    }

    /// Returns a line for each object of a bucket, with its entry in the S3 listing, its labels and its hash.
    pub(crate) fn objects(&self, bucket: &str) -> Vec<String> {
        let listing = self.s3.request("GET", &format!("/{bucket}"), None, &[]).expect(200).body;
        assert_eq!(elements(&listing, "IsTruncated"), ["false"]);
        let describe = |entry: String| {
            let fields = ["Key", "LastModified", "Size", "ETag"].map(|tag| elements(entry.as_bytes(), tag).concat());
            let object = self.s3.request("GET", &format!("/{bucket}/{}", fields[0]), None, &[]).expect(200);
            let mut line = format!("{} {:x}", fields.join(" "), xxh3_64(&object.body));
            for name in ["etag", "last-modified", "content-type", "x-amz-meta-camera"] {
                write!(line, " {}", object.header(name).unwrap_or("-")).expect("a string grows");
            }
            if object.header("x-amz-tagging-count").is_some() {
                let tags = self.s3.request("GET", &format!("/{bucket}/{}?tagging=", fields[0]), None, &[]).expect(200);
                line.extend(elements(&tags.body, "Tag"));
            }
            if entry.contains("<ChecksumType>") {
                let target = format!("/{bucket}/{}?attributes=", fields[0]);
                let names = Some(("x-amz-object-attributes", "Checksum,ObjectParts"));
                let attributes = self.s3.request_with("GET", &target, names, &[]).expect(200).body;
                line.extend(["Checksum", "Part"].map(|tag| elements(&attributes, tag).concat()));
            }
            line
        };
        elements(&listing, "Contents").into_iter().map(describe).collect()
    }

    /// Creates a repository under `prefix` in this cluster's bucket `store`.
    pub(crate) fn host_repository(&self, prefix: &str) -> Repository {
        self.put_object("store/unrelated", b"kept");
        Repository::on_s3(&self.s3, &format!("s3://store/{prefix}"))
    }

    /// Returns the names of the objects in the bucket `store` that start with `prefix`.
    pub(crate) fn hosted_files(&self, prefix: &str) -> Vec<String> {
        elements(&self.s3.request("GET", &format!("/store?prefix={prefix}"), None, &[]).expect(200).body, "Key")
    }
}

/// Reduces a line of an export to the fields that a restore preserves. Returns `None` for internal data, and for the
/// items of a table that is not selected.
fn preserved_fields(line: &str, is_selected: fn(&str) -> bool) -> Option<String> {
    let mut fields: serde_json::Map<String, Json> = serde_json::from_str(line).expect("an export is JSON");
    let table = fields.get("table").and_then(Json::as_str).unwrap_or_default().to_owned();
    fields.retain(|name, _| !["context", "dot", "revision", "export_end"].contains(&name.as_str()));
    let is_kept = !fields.is_empty() && !table.starts_with("quorate.") && is_selected(&table);
    is_kept.then(|| Json::Object(fields).to_string())
}

/// Returns the content of each XML element named `tag`.
pub(crate) fn elements(xml: &[u8], tag: &str) -> Vec<String> {
    let (xml, end) = (String::from_utf8_lossy(xml), format!("</{tag}>"));
    xml.split(&format!("<{tag}>")).filter_map(|rest| Some(rest.split_once(&end)?.0.to_owned())).collect()
}

/// Asserts that two results of [`Site::contents`] are equal. A failure shows only the first difference.
#[track_caller]
pub(crate) fn assert_same(found: &[String], expected: &[String]) {
    for line in 0..found.len().max(expected.len()) {
        assert_eq!(found.get(line), expected.get(line), "found {} lines, expected {}", found.len(), expected.len());
    }
}

/// Asserts that a summary has these counts.
#[track_caller]
pub(crate) fn assert_counts(summary: &Json, counts: &[(&str, u64)]) {
    for (name, count) in counts {
        assert_eq!(summary[name], *count, "{name} in {summary}");
    }
}

/// Returns the ID in the summary of a backup.
pub(crate) fn id(summary: &Json) -> String {
    summary["id"].as_str().expect("a backup has an ID").to_owned()
}

/// Returns incompressible bytes.
pub(crate) fn random_bytes(seed: u64, count: usize) -> Vec<u8> {
    let word = |index: usize| xxh3_128_with_seed(&index.to_le_bytes(), seed).to_le_bytes();
    let mut bytes = (0..count.div_ceil(16)).map(word).collect::<Vec<_>>().into_flattened();
    bytes.truncate(count);
    bytes
}

/// Returns the sorted paths of all files below `directory`, relative to it.
pub(crate) fn files_below(directory: &Path) -> Vec<String> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).expect("failed to list the directory") {
        let entry = entry.expect("failed to list the directory");
        let name = path_string(entry.file_name().as_ref());
        match entry.path().is_dir() {
            true => files.extend(files_below(&entry.path()).iter().map(|file| format!("{name}/{file}"))),
            false => files.push(name),
        }
    }
    files.sort();
    files
}

/// A backup repository. Its commands run in a temporary directory, which holds `backup.key`.
pub(crate) struct Repository {
    pub(crate) dir: TempDir,
    command: CliCommand,
    server: Option<SocketAddr>,
}

impl Repository {
    /// Describes a repository without a key, and does not create it.
    pub(crate) fn at(location: &str) -> Self {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let command = CliCommand::new().current_dir(dir.path()).env("QUORATE_BACKUP_REPOSITORY", location);
        Self { dir, command, server: None }
    }

    /// Creates an encrypted repository in the directory `repository`.
    pub(crate) fn local() -> Self {
        Self::at("repository").init()
    }

    /// Creates an encrypted repository on the server of `s3`.
    pub(crate) fn on_s3(s3: &S3Client, url: &str) -> Self {
        Self { server: Some(s3.http.address), ..Self::at(url) }
            .with_env("AWS_ACCESS_KEY_ID", &s3.key_id)
            .with_env("AWS_SECRET_ACCESS_KEY", &s3.secret)
            .with_env("AWS_ENDPOINT_URL", &format!("http://{}", s3.http.address))
            .with_env("AWS_ALLOW_HTTP", "true")
            .init()
    }

    pub(crate) fn with_env(self, name: &str, value: &str) -> Self {
        Self { command: self.command.env(name, value), ..self }
    }

    fn init(self) -> Self {
        self.run("init --key-file backup.key");
        self.with_env("QUORATE_BACKUP_KEY_FILE", "backup.key")
    }

    /// Returns a command without arguments that has this repository's directory and variables.
    pub(crate) fn environment(&self) -> CliCommand {
        self.command.clone()
    }

    /// Returns a `quorate backup` subcommand that has no cluster.
    pub(crate) fn command(&self, line: &str) -> CliCommand {
        self.environment().arg("backup").args(line.split(' '))
    }

    /// Runs a `quorate backup` subcommand that has no cluster, and asserts that it succeeds.
    pub(crate) fn run(&self, line: &str) -> CommandOutput {
        self.command(line).run().expect_code(0)
    }

    /// Starts a command with a proxy in front of this repository's S3 server.
    pub(crate) fn proxied(&self, command: CliCommand) -> ProxiedCommand {
        ProxiedCommand::start(command, self.server.expect("the repository is on an S3 server"))
    }

    /// Returns the IDs of the backups, oldest first.
    pub(crate) fn ids(&self) -> Vec<String> {
        self.run("list --json").json().as_array().expect("the list is an array").iter().map(id).collect()
    }

    /// Returns the path of a file of a local repository.
    pub(crate) fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join("repository").join(file)
    }

    /// Returns the files of a local repository whose names contain `part`.
    pub(crate) fn files(&self, part: &str) -> Vec<String> {
        files_below(&self.path("")).into_iter().filter(|file| file.contains(part)).collect()
    }

    /// Asserts that the latest backup verifies, and that a new cluster restored from it equals `source`.
    #[track_caller]
    pub(crate) fn assert_restores(&self, source: &Site) {
        self.run("verify latest --read-data");
        let target = Site::small();
        target.restore(self, "latest");
        assert_same(&target.contents(), &source.contents());
    }
}
