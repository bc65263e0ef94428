//! Backup commands against a repository that gives wrong answers.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use crate::backup_repository::write_and_back_up;
use crate::support::backup::{Repository, Site, assert_same, elements, random_bytes};
use crate::support::s3_proxy::{S3Fault, S3Request};

const FAULTS: [S3Fault; 4] = [
    S3Fault::NOT_FOUND,
    S3Fault::Status(400, "RequestTimeout"),
    S3Fault::Status(500, "InternalError"),
    S3Fault::CutBody,
];
const PRUNE: &str = "prune --keep-last 2";

/// Returns the fault that makes a listing empty or a download corrupt.
fn wrong_content(request: &S3Request) -> Option<S3Fault> {
    let fault = if request.is_listing() { S3Fault::Body("<ListBucketResult/>") } else { S3Fault::FlippedBit };
    request.download_path().and(Some(fault))
}

/// A repository with three backups, which each run of a command finds in the same state.
struct Scenario {
    source: Site,
    store: Site,
    target: Site,
    repository: Repository,
    /// The IDs and the contents of the backups, oldest first.
    backups: Vec<(String, Vec<String>)>,
    /// The names and ETags of the original files, with their contents.
    original: BTreeMap<(String, String), Vec<u8>>,
    /// The backups that have been restored, each with the files that it could use then.
    restored: BTreeSet<(String, Vec<(String, String)>)>,
}

impl Scenario {
    fn new() -> Self {
        let [source, store, target] = [(); 3].map(|()| Site::start(1, 1));
        let repository = store.host_repository("r");
        // All backups share the files of this table.
        source.fill("constant", 0..200, 9);
        let backups = (0..3).map(|seed| (write_and_back_up(&source, &repository, seed), source.contents())).collect();
        source.fill("t", 0..5, 3);
        let mut this =
            Self { source, store, target, repository, backups, original: BTreeMap::new(), restored: BTreeSet::new() };
        let read = |file: (String, String)| {
            let content = this.store.s3.request("GET", &format!("/store/{}", file.0), None, &[]).expect(200).body;
            (file, content)
        };
        this.original = this.files().into_iter().map(read).collect();
        this
    }

    /// Returns the name and the ETag of each file.
    fn files(&self) -> Vec<(String, String)> {
        let listing = self.store.s3.request("GET", "/store?prefix=r", None, &[]).expect(200).body;
        elements(&listing, "Key").into_iter().zip(elements(&listing, "ETag")).collect()
    }

    fn reset(&self) {
        let files = self.files();
        for (name, _) in files.iter().filter(|file| !self.original.contains_key(file)) {
            self.store.delete_object(&format!("store/{name}"));
        }
        for ((name, _), content) in self.original.iter().filter(|(file, _)| !files.contains(file)) {
            self.store.s3.request("PUT", &format!("/store/{name}"), None, content).expect(200);
        }
    }

    /// Runs a command on the original repository, and returns its exit code and its output.
    fn run(&self, line: &str, choose: impl FnMut(&S3Request) -> Option<S3Fault>) -> (Option<i32>, String) {
        self.reset();
        let site = if line.starts_with("restore") { &self.target } else { &self.source };
        self.repository.proxied(site.backup(&self.repository, line)).inject(choose)
    }

    /// Asserts that these backups restore. One is skipped if it has been restored from the very same files.
    fn assert_restorable(&mut self, backups: &[(String, Vec<String>)]) {
        let files = self.files();
        for (id, expected) in backups {
            // A backup cannot use the files of a later one.
            let is_usable = |(name, _): &&(String, String)| {
                name.ends_with("config.json") || name.rsplit('/').next().is_some_and(|name| name[..id.len()] <= **id)
            };
            if self.restored.insert((id.clone(), files.iter().filter(is_usable).cloned().collect())) {
                self.target.restore(&self.repository, &format!("{id} --existing replace --delete-others"));
                assert_same(&self.target.contents(), expected);
            }
        }
    }

    /// Runs `line` once for each of its calls and each fault, which hits only that call. Every run must succeed, and
    /// pass `check`.
    fn fail_each_call(&mut self, line: &str, mut check: impl FnMut(&mut Self, &str)) {
        for position in 0.. {
            // The last run gets a wrong answer that looks like a success.
            for fault in FAULTS.map(Some).into_iter().chain([None]) {
                let mut calls = 0..;
                let (code, log) = self.run(line, |request| {
                    if calls.next() != Some(position) {
                        return None;
                    }
                    let fault = fault.or_else(|| wrong_content(request));
                    println!("{fault:?} for call {position}: {}", request.head().lines().next().unwrap_or_default());
                    fault
                });
                // All test clusters have a token with the same ID, which a restore leaves as it is.
                let has_warning = log.lines().any(|line| line.starts_with("warning") && !line.contains("credential"));
                assert!(code == Some(0) && !has_warning, "{log}");
                check(self, &log);
                if calls.start <= position {
                    return assert!(position >= 10, "`{line}` made only {position} calls");
                }
            }
        }
    }

    fn manifests(&self) -> Vec<String> {
        self.files().iter().filter_map(|(name, _)| name.strip_prefix("r/backups/").map(str::to_owned)).collect()
    }
}

#[test]
#[ignore = "long"]
fn create_survives_a_fault_of_each_call() {
    let mut scenario = Scenario::new();
    let contents = scenario.source.contents();
    scenario.fail_each_call("create", |scenario, log| {
        assert!(log.contains("5 changed"), "{log}");
        let manifests = scenario.manifests();
        assert_eq!(manifests.len(), 4);
        let new = (manifests[3].clone(), contents.clone());
        scenario.assert_restorable(&[&scenario.backups[..], &[new]].concat());
    });
}

#[test]
#[ignore = "long"]
fn verify_survives_a_fault_of_each_call() {
    Scenario::new().fail_each_call("verify --read-data", |scenario, log| {
        assert_eq!(log.matches("all data is intact").count(), 3, "{log}");
        assert!(scenario.files().iter().eq(scenario.original.keys()));
        scenario.assert_restorable(&scenario.backups.clone());
    });
}

#[test]
#[ignore = "long"]
fn prune_survives_a_fault_of_each_call() {
    let mut scenario = Scenario::new();
    assert_eq!(scenario.run(PRUNE, |_| None).0, Some(0));
    let remaining = scenario.files();
    assert!(remaining.len() + 1 < scenario.original.len());
    scenario.fail_each_call(PRUNE, |scenario, _| {
        // A file that a listing has omitted stays until the next run.
        let files = scenario.files();
        assert!(remaining.iter().all(|file| files.contains(file)), "{files:?}");
        assert_eq!(scenario.manifests().len(), 2);
        scenario.assert_restorable(&scenario.backups.clone()[1..]);
    });
}

#[test]
#[ignore = "long"]
fn restore_survives_a_fault_of_each_call() {
    let mut scenario = Scenario::new();
    scenario.assert_restorable(&scenario.backups.clone());
    let change = |target: &Site| {
        target.fill("t", 0..20, 7);
        target.delete_object("photos/large");
    };
    change(&scenario.target);
    scenario.fail_each_call("restore latest --existing replace --yes", |scenario, _| {
        assert_same(&scenario.target.contents(), &scenario.backups[2].1);
        assert!(scenario.files().iter().eq(scenario.original.keys()));
        change(&scenario.target);
    });
}

#[test]
#[ignore = "long"]
fn listed_file_that_is_never_found_fails_verify_and_costs_no_kept_backup() {
    let mut scenario = Scenario::new();
    for (name, _) in scenario.files() {
        let lose = |request: &S3Request| request.downloads(&format!("/{name}")).then_some(S3Fault::NOT_FOUND);
        let (code, log) = scenario.run("verify --read-data", lose);
        assert!(code == Some(1) && log.contains(&name["r/".len()..]), "{name}: {log}");
        // The file is lost from each of the reads that `prune` makes of it in turn.
        for found in 0.. {
            let mut reads = 0..;
            scenario.run(PRUNE, |request| lose(request).filter(|_| reads.next() >= Some(found)));
            scenario.assert_restorable(&scenario.backups.clone()[1..]);
            if reads.start <= found {
                break;
            }
        }
    }
    let newest = format!("/backups/{}", scenario.backups[2].0);
    for line in ["verify latest", "restore latest --existing replace --yes", "list"] {
        let (code, log) = scenario.run(line, |request| request.downloads(&newest).then_some(S3Fault::NOT_FOUND));
        assert!(code == Some(1) && log.contains("is listed, but cannot be read"), "{line}: {log}");
    }
}

#[test]
#[ignore = "system"]
fn next_backup_does_without_a_file_that_verify_could_not_read() {
    let scenario = Scenario::new();
    let Scenario { source, repository, .. } = &scenario;
    let (blob, _) = scenario.files().into_iter().rfind(|(name, _)| name.contains(".blob")).unwrap();
    for fault in [S3Fault::NOT_FOUND, S3Fault::Status(403, "InvalidObjectState")] {
        scenario.reset();
        for (line, expected) in
            [("verify --read-data", 1), ("verify", 1), ("create", 0), ("verify latest --read-data", 0)]
        {
            let command = repository.proxied(source.backup(repository, line));
            let (code, log) = command.inject(|request| request.downloads(&blob).then_some(fault));
            assert_eq!(code, Some(expected), "{line} with {fault:?}: {log}");
        }
    }
}

#[test]
#[ignore = "system"]
fn latest_does_not_resume_the_restore_of_another_backup() {
    let Scenario { target, repository, backups, .. } = &Scenario::new();
    let mut restore = repository.proxied(target.backup(repository, "restore latest --yes"));
    assert!(restore.run_until(1, |request| request.downloads(".data")));
    drop(restore);
    target.run("put k v");
    target.create(repository);
    target.backup(repository, "restore latest --resume --yes").run().expect_code(1).expect_stderr(&[&backups[2].0]);
}

#[test]
#[ignore = "system"]
fn marker_that_cannot_be_read_stops_prune() {
    let Scenario { target, store, repository, backups, .. } = Scenario::new();
    let mut restore = repository.proxied(target.backup(&repository, &format!("restore {} --yes", backups[0].0)));
    assert!(restore.run_until(0, |request| request.downloads(".partition")));
    let files = store.hosted_files("r/");
    let lose = |request: &S3Request| request.downloads(".restore").then_some(S3Fault::NOT_FOUND);
    let (code, log) = repository.proxied(repository.command(PRUNE)).inject(lose);
    assert!(code == Some(1) && log.contains(".restore is listed, but cannot be read"), "{log}");
    assert_eq!(store.hosted_files("r/"), files);
    restore.expect_code(0);
}

#[test]
#[ignore = "system"]
fn uploaded_files_are_discarded_only_for_lack_of_space() {
    let scenario = Scenario::new();
    for (fault, is_kept) in [
        (S3Fault::Status(403, "AccessDenied"), true),
        (S3Fault::Status(404, "NoSuchBucket"), true),
        (S3Fault::Body(""), true),
        (S3Fault::Status(403, "QuotaExceeded"), false),
        (S3Fault::Status(507, "XMinioStorageFull"), false),
    ] {
        let (code, log) = scenario.run("create", |request| request.uploads("/backups/").then_some(fault));
        assert_eq!(code, Some(1), "{fault:?}: {log}");
        assert_eq!(scenario.files().len() > scenario.original.len() + 1, is_kept, "{fault:?}: {log}");
    }
}

#[test]
#[ignore = "system"]
fn one_empty_listing_does_not_let_init_replace_a_repository() {
    let store = Site::small();
    let repository = store.host_repository("r");
    for body in ["<ListBucketResult/>", "<html>Maintenance</html>"] {
        let mut fault = Some(S3Fault::Body(body));
        let (code, log) = repository.proxied(repository.command("init")).inject(|_| fault.take());
        assert!(code == Some(1) && log.contains("config.json already exists"), "{log}");
    }
}

#[test]
#[ignore = "system"]
fn dynamodb_import_writes_only_what_it_has_verified() {
    let site = Site::small_with_dynamodb();
    site.run("access grant app admin dynamodb:*");
    let tables = site.dynamodb();
    let item = json!({ "id": { "S": "a" }, "data": { "S": hex::encode(random_bytes(0, 500)) } });
    tables.create_table("Orders");
    tables.create_table("Copy");
    tables.call("PutItem", json!({ "TableName": "Orders", "Item": item })).unwrap();
    let repository = site.host_repository("r");
    let transfer = |line: &str| {
        let command = repository.environment().args(line.split(' ')).arg("s3://store/export");
        repository.proxied(command.env("AWS_ENDPOINT_URL_DYNAMODB", format!("http://{}", tables.http.address)))
    };
    transfer("dynamodb export Orders").expect_code(0);
    // A slow export has several files. The first download of each verifies it, and the second is imported.
    let mut downloads = BTreeMap::<String, u32>::new();
    let (code, log) = transfer("dynamodb import Copy").inject(|request| {
        let path = request.download_path().filter(|path| path.contains(".json.gz"))?;
        let count = downloads.entry(path.to_owned()).or_default();
        *count += 1;
        (*count == 2).then_some(S3Fault::FlippedBit)
    });
    assert!(code == Some(0) && downloads.values().any(|count| *count > 3), "{log}");
    assert_eq!(tables.call("Scan", json!({ "TableName": "Copy" })).unwrap()["Items"], json!([item]));
}

/// A bucket with a default retention refuses an upload without a checksum.
#[test]
#[ignore = "system"]
fn every_upload_has_a_checksum_unless_that_is_turned_off() {
    let site = Site::small();
    site.put_object("photos/cat", b"cat");
    let repository = site.host_repository("r");
    for (calculation, has_checksum) in [("when_supported", true), ("when_required", false)] {
        let mut found = BTreeSet::new();
        let create = site.backup(&repository, "create").env("AWS_REQUEST_CHECKSUM_CALCULATION", calculation);
        repository.proxied(create).run_until(0, |request| {
            found.extend(request.uploads("/").then(|| request.head().contains("x-amz-checksum-sha256: ")));
            false
        });
        assert_eq!(found, [has_checksum].into());
    }
}

#[test]
fn latest_is_refused_while_it_is_empty_and_another_backup_has_data() {
    let lost = Site::small();
    let new = Site::small();
    let repository = Repository::local();
    new.create(&repository);
    new.restore(&repository, "latest");
    let with_data = write_and_back_up(&lost, &repository, 0);
    new.create(&repository);
    for line in ["restore latest --yes", "verify latest"] {
        new.backup(&repository, line).run().expect_code(1).expect_stderr(&["has no items or objects", &with_data]);
    }
    new.restore(&repository, &with_data);
    new.create(&repository);
    repository.run("verify latest");
}
