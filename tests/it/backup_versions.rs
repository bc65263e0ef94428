//! Backups, restores and losses of versioned buckets.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use futures_util::TryStreamExt as _;
use quorate_client::{Address, Client, ClientItemStore};
use quorate_model::objects::{
    BucketConfig, BucketName, Expiration, LifecycleCursor, LifecycleRule, ListOptions, ListedVersion, ObjectCondition,
    ObjectError, ObjectPath, ObjectStore, VersionId, Versioning, manifest_address,
};
use quorate_model::registers;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{VERSIONS_TABLE, WallTime};
use rocksdb::IteratorMode;
use tokio::runtime::Runtime;
use xxhash_rust::xxh3::xxh3_64;

use crate::chunk_files::chunk_files;
use crate::clock_skew::set_clock;
use crate::corruption::open_database;
use crate::support::backup::{LARGE_OBJECT_BYTES, Repository, Site, assert_counts, assert_same, id, random_bytes};
use crate::support::objects::parse_path;
use crate::support::s3::S3Client;
use crate::support::{ClusterOptions, TestCluster, runtime, shell};
use crate::{wait_for, wait_for_slowly};

/// A client of one bucket.
struct Bucket<'a> {
    site: &'a Site,
    name: &'a str,
    client: Client,
    objects: ObjectStore<ClientItemStore>,
    runtime: Runtime,
}

impl<'a> Bucket<'a> {
    fn of(site: &'a Site, name: &'a str) -> Self {
        let runtime = runtime();
        let client = site.cluster.client(&runtime);
        Self { site, name, objects: client.objects(), client, runtime }
    }

    /// Creates the bucket if needed, and enables its versioning.
    fn versioned(site: &'a Site, name: &'a str) -> Self {
        site.s3.create_versioned(name);
        Self::of(site, name)
    }

    fn id(&self) -> BucketName {
        BucketName::new(self.name).unwrap()
    }

    fn path(&self, key: &str) -> String {
        format!("{}/{key}", self.name)
    }

    fn versioning(&self) -> Versioning {
        self.runtime.block_on(self.objects.versioning(&self.id())).unwrap()
    }

    /// Adds a version, or a marker for the content `-`, and returns its ID.
    fn put(&self, key: &str, content: &[u8]) -> VersionId {
        match content {
            b"-" => self.site.delete_object(&self.path(key)),
            _ => self.site.put_object(&self.path(key), content),
        }
        let (bucket, name) = parse_path(&self.path(key));
        self.runtime.block_on(self.objects.read_version(ObjectPath::new(&bucket, &name), None)).unwrap().unwrap().id()
    }

    fn destroy(&self, key: &str, id: VersionId) {
        let (bucket, name) = parse_path(&self.path(key));
        self.runtime
            .block_on(self.objects.delete_version(ObjectPath::new(&bucket, &name), id, &ObjectCondition::None))
            .unwrap();
    }

    fn tag(&self, key: &str, id: VersionId, value: &str) {
        let (bucket, name) = parse_path(&self.path(key));
        let tags = [("state".to_owned(), value.to_owned())].into();
        self.runtime.block_on(self.objects.set_tags(ObjectPath::new(&bucket, &name), Some(id), tags)).unwrap();
    }

    /// Returns the bytes of a version, or `-` for a marker.
    fn read(&self, key: &str, id: VersionId) -> anyhow::Result<Vec<u8>> {
        let (bucket, name) = parse_path(&self.path(key));
        self.runtime.block_on(async {
            match self.objects.open_version(ObjectPath::new(&bucket, &name), Some(id)).await {
                Err(ObjectError::DeleteMarker { .. }) => Ok(b"-".to_vec()),
                opened => Ok(opened?.read(0..u64::MAX).try_collect::<Vec<_>>().await?.concat()),
            }
        })
    }

    fn list(&self) -> Vec<ListedVersion> {
        let options = ListOptions { limit: 10_000, ..ListOptions::default() };
        let page = self.runtime.block_on(self.objects.list_versions(&self.id(), &options, None)).unwrap();
        assert_eq!((page.next, page.undecodable), (None, Vec::new()));
        page.versions
    }

    /// Returns a line for each version, with its ID, time, labels and hash.
    fn versions(&self) -> Vec<String> {
        let hash = |version: &ListedVersion| xxh3_64(&self.read(&version.name, version.id).unwrap());
        self.list().iter().map(|version| format!("{version:?} {:x}", hash(version))).collect()
    }

    /// Returns the contents of all versions, as in `a: new old; b: - old`.
    fn summary(&self) -> String {
        let content = |version: &ListedVersion| String::from_utf8(self.read(&version.name, version.id).unwrap());
        let describe = |versions: &[ListedVersion]| {
            let contents: Vec<_> = versions.iter().map(|version| content(version).unwrap()).collect();
            format!("{}: {}", versions[0].name, contents.join(" "))
        };
        self.list().chunk_by(|one, other| one.name == other.name).map(describe).collect::<Vec<_>>().join("; ")
    }

    /// Adds the versions that `summary` describes.
    fn fill(&self, summary: &str) {
        for (key, contents) in summary.split("; ").map(|object| object.split_once(": ").unwrap()) {
            for content in contents.rsplit(' ') {
                self.put(key, content.as_bytes());
            }
        }
    }
}

#[test]
fn versions_are_uploaded_once_and_restored_with_their_ids_times_and_tags() {
    let source = Site::small();
    let target = Site::small();
    let repository = Repository::local();
    let long = "n".repeat(1024);
    source.put_object("docs/large", &random_bytes(0, LARGE_OBJECT_BYTES));
    source.put_object("docs/plain", b"unversioned");
    let docs = Bucket::versioned(&source, "docs");
    Bucket::versioned(&source, "empty");
    let large = [1, 2].map(|seed| docs.put("large", &random_bytes(seed, LARGE_OBJECT_BYTES)));
    let small = [3, 4, 5, 6].map(|seed| docs.put(&long, &random_bytes(seed, 100_000)));
    docs.fill("deleted: - two - one; lone: -");
    assert_counts(&source.create(&repository), &[("objects", 13)]);
    assert_counts(&source.create(&repository), &[("objects", 13), ("changed", 0), ("uploaded_bytes", 0)]);

    docs.destroy("large", large[1]);
    docs.tag("large", VersionId::NULL, "old");
    docs.put(&long, b"new");
    docs.destroy(&long, small[1]);
    docs.put("plain", b"-");
    let backup = source.create(&repository);
    assert_counts(&backup, &[("objects", 13), ("deleted", 2)]);
    assert!(backup["uploaded_bytes"].as_u64() < Some(110_000), "only the former current version moves: {backup}");
    assert_eq!(repository.files(".blob").len(), 3);
    repository.run("verify --read-data");

    target.backup(&repository, "restore latest --dry-run").run().expect_code(0).expect_stdout(&["versioning=enabled"]);
    assert_counts(&target.restore(&repository, "latest"), &[("restored", 13)]);
    assert_counts(&target.restore(&repository, "latest --resume"), &[("unchanged", 13)]);
    assert_same(&Bucket::of(&target, "docs").versions(), &docs.versions());
    assert_eq!(Bucket::of(&target, "empty").versioning(), Versioning::Enabled);
}

/// The object has more versions than a backup compares at a time, and their index has several files.
#[test]
#[ignore = "long"]
fn long_history_is_backed_up_incrementally_and_survives_a_lost_index() {
    let site = Site::small();
    let repository = Repository::local();
    let docs = Bucket::versioned(&site, "docs");
    let key = "k".repeat(600);
    docs.fill("a: 2 1; z: 2 1");
    let ids: Vec<_> = (0..1100).map(|seed| docs.put(&key, &random_bytes(seed, 1024))).collect();
    assert_counts(&site.create(&repository), &[("objects", 1104)]);
    assert_counts(&site.create(&repository), &[("objects", 1104), ("uploaded_bytes", 0)]);
    for index in [0, 74, 75, 76, 900] {
        docs.destroy(&key, ids[index]);
    }
    docs.tag(&key, ids[1], "kept");
    let backup = site.create(&repository);
    assert_counts(&backup, &[("objects", 1099), ("changed", 2), ("deleted", 5)]);
    assert!(backup["uploaded_bytes"].as_u64() < Some(10_000), "{backup}");
    site.restore(&repository, "latest --bucket docs --as copy");
    assert_same(&Bucket::of(&site, "copy").versions(), &docs.versions());

    // The head is now unchanged, and the object fits into one comparison.
    ids[100..200].iter().for_each(|id| docs.destroy(&key, *id));
    let repository = Repository::local();
    let objects = site.create(&repository)["objects"].as_u64().unwrap();
    for file in repository.files(".index") {
        let intact = fs::read(repository.path(&file)).unwrap();
        fs::remove_file(repository.path(&file)).unwrap();
        assert_counts(&site.create(&repository), &[("objects", objects)]);
        fs::write(repository.path(&file), intact).unwrap();
    }
    repository.run("verify --read-data");
}

#[test]
#[ignore = "system"]
fn restore_into_a_live_bucket_destroys_no_version_and_can_be_repeated() {
    let site = Site::small();
    let repository = Repository::local();
    site.put_object("docs/old", b"null");
    let docs = Bucket::versioned(&site, "docs");
    let pruned = docs.put("changed", b"1");
    docs.fill("changed: 2; deleted: 1; rewritten: - 1; shortened: 1; undeleted: 1");
    let destroyed = [("shortened", docs.put("shortened", b"2")), ("undeleted", docs.put("undeleted", b"-"))];
    site.create(&repository);
    for (key, id) in destroyed.into_iter().chain([("changed", pruned), ("old", VersionId::NULL)]) {
        docs.destroy(key, id);
    }
    docs.fill("added: 1; changed: 3; deleted: -; old: 1; rewritten: 2");

    let skipped = "added: 1; changed: 3 2 1; deleted: 1 - 1; old: 1 null; rewritten: 2 - 1; shortened: 1; \
                   undeleted: 1";
    let replaced = "added: - 1; changed: 2 3 2 1; deleted: 1 - 1; old: null 1 null; rewritten: - 2 - 1; \
                    shortened: 2 1; undeleted: - 1";
    for (options, expected) in [("skip", skipped), ("replace --delete-others", replaced)] {
        site.restore(&repository, &format!("latest --existing {options}"));
        assert_eq!(docs.summary(), expected);
        let versions = docs.versions();
        site.restore(&repository, &format!("latest --existing {options}"));
        let resumed = site.restore(&repository, &format!("latest --existing {options} --resume"));
        assert_counts(&resumed, &[("restored", 0), ("deleted", 0)]);
        assert_same(&docs.versions(), &versions);
    }
}

#[test]
#[ignore = "system"]
fn versioned_and_unversioned_buckets_are_restored_into_each_other() {
    let site = Site::small();
    let repository = Repository::local();
    let plain = Bucket::of(&site, "plain");
    let docs = Bucket::versioned(&site, "docs");
    site.put_object("other/a", b"null");
    plain.fill("a: p; b: p; c: p");
    docs.fill("a: 2 1; b: - 1");
    site.create(&repository);

    let other = Bucket::versioned(&site, "other");
    other.fill("b: o");
    for _ in 0..2 {
        site.restore(&repository, "latest --bucket plain --as other --existing replace");
        assert_eq!(other.summary(), "a: p null; b: p o; c: p");
    }
    site.restore(&repository, "latest --bucket docs --key b --as new");
    assert_eq!(Bucket::of(&site, "new").summary(), "b: - 1");

    let restore = |options: &str| {
        site.backup(&repository, &format!("restore latest --bucket docs --as plain --yes {options}"))
            .run()
            .expect_code(0)
    };
    restore("--key a --existing replace").expect_stderr(&["only the current version"]);
    restore("--key b --existing replace");
    assert_eq!((plain.summary().as_str(), plain.versioning()), ("a: 2; b: p; c: p", Versioning::Disabled));
    restore("--key b --existing replace --delete-others");
    plain.fill("a: p");
    restore("--existing skip");
    assert_eq!((plain.summary().as_str(), plain.versioning()), ("a: p; b: - 1; c: p", Versioning::Enabled));
    restore("--existing replace");
    assert_eq!(plain.summary(), "a: 2 1 p; b: - 1; c: p");
}

/// The restore reads the bucket's only data file once for each pass.
#[test]
#[ignore = "system"]
fn unfinished_restore_loses_to_clients_and_exposes_no_old_version() {
    let source = Site::small();
    let target = Site::small();
    let repository = source.host_repository("backups");
    let saved = Bucket::versioned(&source, "docs");
    saved.fill("deleted: 2 1; hidden: - 2 1; kept: 2 1; written: 2 1");
    source.create(&repository);
    let docs = Bucket::versioned(&target, "docs");
    let restore = || repository.proxied(target.backup(&repository, "restore latest --bucket docs --resume --yes"));
    let mut killed = restore();
    assert!(killed.run_until(0, |request| request.downloads(".data")));
    docs.fill("deleted: -; written: 3");
    assert!(killed.run_until(0, |request| request.downloads(".data")));
    drop(killed);
    assert_eq!(docs.summary(), "deleted: - 2; hidden: -; kept: 2; written: 3 2");

    let mut resumed = restore();
    assert!(resumed.run_until(1, |request| request.downloads(".data")));
    let expiration = Some(Expiration::Date(WallTime::default()));
    let rule = LifecycleRule { is_enabled: true, prefix: "hidden".into(), expiration, ..LifecycleRule::default() };
    let configure = |rules: &[LifecycleRule]| {
        let edit = |config: &mut BucketConfig| config.lifecycle = rules.to_vec();
        docs.runtime.block_on(docs.objects.configure_bucket(&docs.id(), edit)).unwrap();
    };
    configure(&[rule]);
    let mut cursor = LifecycleCursor::default();
    wait_for_slowly("the rule removes the marker", || {
        docs.runtime.block_on(docs.objects.lifecycle_step(&docs.id(), &mut cursor)).unwrap();
        if docs.summary().contains("hidden") { Err(docs.summary()) } else { Ok(()) }
    });
    configure(&[]);
    resumed.expect_code(0);
    assert_eq!(docs.summary(), "deleted: 2 - 2 1; hidden: - - 2 1; kept: 2 1; written: 3 2 1");
}

#[test]
#[ignore = "system"]
fn later_versions_get_greater_ids_although_the_source_clock_was_ahead() {
    let mut cluster = TestCluster::prepare(ClusterOptions { nodes: 1, ..ClusterOptions::SMALL });
    set_clock(&mut cluster, 0, 24 * 3600);
    let source = Site::launch(cluster, 2);
    let target = Site::small();
    let repository = Repository::local();
    source.cluster.put_object("docs/a", b"1").unwrap();
    let saved = Bucket::of(&source, "docs");
    saved.runtime.block_on(saved.objects.enable_versioning(&saved.id())).unwrap();
    source.cluster.put_object("docs/a", b"2").unwrap();
    source.cluster.delete_object("docs/a");
    source.create(&repository);
    assert_counts(&target.restore(&repository, "latest"), &[("restored", 3), ("adjusted_times", 3)]);
    let docs = Bucket::of(&target, "docs");
    assert!(docs.put("a", b"3") > saved.list()[0].id);
    target.restore(&repository, "latest --resume");
    assert_eq!(docs.summary(), "a: 3 - 2 1");
}

/// Regression test: the backup succeeded without these versions, so `prune` could delete their last copy.
#[test]
fn backup_names_the_versions_of_an_object_whose_head_is_lost() {
    let site = Site::small();
    let repository = Repository::local();
    let docs = Bucket::versioned(&site, "docs");
    let [oldest, ..] = [b"1", b"2", b"3"].map(|content| docs.put("b", content));
    // The rows of a shortened name follow those of a greater one.
    let long = "n".repeat(1_000);
    docs.fill(&format!("a: 3 2 1; bb: 3 2 1; {long}z: 3 2 1; {long}{}: 3 2 1", "a".repeat(24)));
    let intact = id(&site.create(&repository));
    let (bucket, name) = parse_path("docs/b");
    let store = docs.client.model_store();
    let head = manifest_address(ObjectPath::new(&bucket, &name));
    docs.runtime.block_on(registers::write(&store, head, Condition::None, Change::Delete)).unwrap();

    let missing = format!("b (version {oldest}) of bucket docs (last in backup {intact})");
    for _ in 0..2 {
        let output = site.backup(&repository, "create --json").run().expect_code(1).expect_stderr(&[&missing]);
        assert_counts(&output.json(), &[("objects", 12), ("missing", 1)]);
    }
    docs.put("b", b"-");
    assert_counts(&site.create(&repository), &[("objects", 14), ("missing", 0)]);
}

#[test]
#[ignore = "system"]
fn corrupt_versions_are_named_by_backups_and_losses_and_a_restore_repairs_them() {
    corrupt_and_repair_versions(false);
}

/// Each read of the row takes a whole request timeout.
#[test]
#[ignore = "soak"]
fn lost_row_is_named_and_keeps_no_other_version_from_a_backup() {
    corrupt_and_repair_versions(true);
}

fn corrupt_and_repair_versions(loses_row: bool) {
    let mut site = Site::small();
    let repository = Repository::local();
    let docs = Bucket::versioned(&site, "docs");
    let contents = [b"oldest".as_slice(), &random_bytes(0, 1 << 20), b"undecodable", b"lost-row", b"older", b"newest"];
    let [_, lost_chunk, undecodable, lost_row, ..] = contents.map(|content| docs.put("a", content));
    let versions = docs.versions();
    let intact = id(&site.create(&repository));
    let inverted = !u64::from_str_radix(&undecodable.to_string(), 16).unwrap();
    let sort = [b"a\0".as_slice(), &inverted.to_be_bytes()].concat();
    let row = Address::new(VERSIONS_TABLE.into(), "docs".into(), sort.into()).unwrap();
    let store = docs.client.model_store();
    docs.runtime.block_on(registers::write(&store, row, Condition::None, Change::put("junk"))).unwrap();
    let unsaved = docs.put("a", &random_bytes(1, 1 << 20));
    docs.fill("a: 2 1");
    drop(docs);
    site.cluster.nodes[0].stop_cleanly();
    for file in chunk_files(&site.cluster.path("n1/chunks")) {
        fs::write(file, vec![0; 1 << 20]).unwrap();
    }
    let (db, families) = open_database(&site.cluster.path("n1/rocksdb"));
    for family in families.iter().map(|name| db.cf_handle(name).unwrap()) {
        for (key, mut record) in db.iterator_cf(&family, IteratorMode::Start).map(Result::unwrap) {
            if loses_row && let Some(at) = record.windows(8).position(|bytes| bytes == b"lost-row") {
                record[at] ^= 1;
                db.put_cf(&family, key, record).unwrap();
                db.flush_cf(&family).unwrap();
            }
        }
    }
    drop(db);
    site.cluster.start_node(0);
    site.cluster.wait_all_ready();

    let output = site.backup(&repository, "create --json --retry-for 1s").run().expect_code(1);
    let names = [undecodable, lost_row].map(|id| format!("a (version {id}) of bucket docs (last in backup {intact})"));
    let new = format!("a (version {unsaved}) of bucket docs (no backup has it)");
    assert_eq!(output.stderr.contains(&names[1]), loses_row, "{output}");
    let backup = output.expect_stderr(&[&names[0], &new]).json();
    let missing = 2 + u64::from(loses_row);
    assert_counts(&backup, &[("objects", 9 - missing), ("missing", missing), ("deleted", 0)]);

    let docs = Bucket::of(&site, "docs");
    assert!(docs.read("a", lost_chunk).is_err());
    wait_for_slowly("the versions are named", || {
        let text = site.command("cluster losses").run().text();
        let is_named = |id| text.contains(&format!("version {id} of object \"docs/a\""));
        if [lost_chunk, unsaved, lost_row].map(is_named) == [true, true, loses_row] { Ok(()) } else { Err(text) }
    });
    wait_for_slowly("the losses are accepted", || {
        site.command("cluster accept-loss --yes").run();
        site.command("cluster losses").run().check_code(0)
    });
    // An unchanged head does not hide the losses from the next backup.
    site.backup(&repository, "create --retry-for 1s").run().expect_code(1).expect_stderr(&[&names[0], &new]);
    docs.destroy("a", unsaved);
    site.restore(&repository, &format!("{intact} --bucket docs --key a --existing replace"));
    assert_same(&docs.versions()[4..], &versions[1..]);
    assert_counts(&site.create(&repository), &[("objects", 9), ("missing", 0)]);
}

/// Runs a shell command in which the remote `q` is `site`, with the access key of `key`.
fn run_with_rclone(site: &Site, key: &S3Client, line: &str, directory: &Path) {
    let environment = format!(
        "unset AWS_CA_BUNDLE; export RCLONE_CONFIG_Q_TYPE=s3 RCLONE_CONFIG_Q_PROVIDER=Other \
         RCLONE_CONFIG_Q_ACCESS_KEY_ID={} RCLONE_CONFIG_Q_SECRET_ACCESS_KEY={} RCLONE_CONFIG_Q_ENDPOINT=http://{}",
        key.key_id, key.secret, site.s3.http.address
    );
    shell(&format!("{environment}; {line}"), directory).expect_code(0);
}

/// Returns a time that separates the earlier writes from the later ones, although S3 times are rounded to seconds.
fn pass_a_second() -> String {
    let between = SystemTime::now() + Duration::from_secs(1);
    let after = between + Duration::from_secs(1);
    wait_for("the time has passed", || after.elapsed().map(drop).map_err(|error| error.to_string()));
    humantime::format_rfc3339_seconds(between).to_string()
}

#[test]
#[ignore = "soak-s3"]
fn rclone_recovers_a_deleted_repository_from_a_versioned_bucket() {
    let site = Site::small();
    let store = Site::small();
    store.s3.create_versioned("store");
    let repository = store.host_repository("r");
    for seed in 0..2 {
        site.fill("t", 0..20, seed);
        site.create(&repository);
        repository.run("prune --keep-last 1");
    }
    let before = pass_a_second();
    for file in store.hosted_files("r/") {
        store.delete_object(&format!("store/{file}"));
    }
    let line = format!("rclone copy --s3-version-at {before} q:store/r recovered");
    run_with_rclone(&store, &store.s3, &line, repository.dir.path());
    repository.with_env("QUORATE_BACKUP_REPOSITORY", "recovered").assert_restores(&site);
}

#[test]
#[ignore = "soak-s3"]
fn rclone_reads_the_tree_from_before_a_bad_sync_from_a_restored_backup() {
    let source = Site::small();
    let target = Site::small();
    let repository = Repository::local();
    // The restore brings the access key of the source.
    let run = |site: &Site, line: &str| run_with_rclone(site, &source.s3, line, repository.dir.path());
    source.s3.create_versioned("docs");
    run(&source, "mkdir -p good/dir bad && echo draft > good/plan && echo x > good/gone && rclone sync good q:docs");
    run(&source, "echo final plan > good/plan && rm good/gone && head -c 6000000 /dev/urandom > good/dir/parts");
    run(&source, "rclone sync --s3-upload-cutoff 5M good q:docs");
    let before = pass_a_second();
    run(&source, "echo wrong > bad/plan && echo junk > bad/junk && rclone sync bad q:docs");
    source.create(&repository);
    target.restore(&repository, "latest");
    run(&target, &format!("rclone copy --s3-version-at {before} q:docs then && diff -r good then"));
    run(&target, "rclone copy q:docs now && diff -r bad now");
}
