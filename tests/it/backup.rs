//! `quorate backup create`: incremental backups, interruptions, cluster faults and credentials.

use std::collections::BTreeSet;
use std::fs;

use quorate_client::{Client, ClientOptions};
use quorate_model::item_store::QuorumOptions;
use quorate_protocol::types::{Address, Expiry, Strictness, TableName, WriteId};
use quorate_protocol::wire::{Body as _, Kind, WriteMode};

use crate::support::backup::{LARGE_OBJECT_BYTES, Repository, Site, assert_counts, assert_same, id, random_bytes};
use crate::support::s3::S3Client;
use crate::support::s3_proxy::{S3Fault, S3Request};
use crate::support::{RawConnection, frame, runtime};
use crate::wait_for;

#[test]
fn second_backup_transfers_only_changes() {
    let (source, repository) = (Site::small(), Repository::local());
    source.fill("t", 0..1000, 0);
    source.fill("t.cas", 0..100, 0);
    source.put_object("photos/large", &random_bytes(0, LARGE_OBJECT_BYTES));
    source.put_object("photos/small", &random_bytes(1, 50_000));
    source.put_object("photos/deleted", b"x");
    let (first, before) = (source.create(&repository), source.contents());
    assert_counts(&first, &[("tables", 2), ("items", 1100), ("buckets", 1), ("objects", 3)]);
    assert_counts(&source.create(&repository), &[("items", 1100), ("changed", 0), ("deleted", 0)]);

    source.fill("t", 995..1004, 1);
    source.fill("t.cas", 0..1, 1);
    for line in ["delete k1 --table t", "delete k1 --table t.cas"] {
        source.run(line);
    }
    source.delete_object("photos/deleted");
    let next = source.create(&repository);
    assert_counts(&next, &[("items", 1102), ("objects", 2), ("changed", 10), ("deleted", 3)]);
    let [full, incremental] = [&first, &next].map(|backup| {
        repository.files(&id(backup)).iter().map(|file| repository.path(file).metadata().unwrap().len()).sum::<u64>()
    });
    assert!(incremental * 100 < full * 3, "{incremental} of {full} bytes");
    repository.assert_restores(&source);

    source.restore(&repository, &format!("{} --existing replace --delete-others", id(&first)));
    assert_same(&source.contents(), &before);
}

pub(crate) fn list_chunks(site: &Site) -> Vec<Address> {
    let (runtime, options) = (runtime(), ClientOptions::new(site.cluster.addresses(), site.cluster.credentials("ops")));
    let admin = runtime.block_on(Client::connect(options)).expect("failed to connect");
    let mut scan = admin.scan(Some(&TableName::new("quorate.object-chunks".into()).expect("the name is valid")));
    std::iter::from_fn(|| runtime.block_on(scan.next()).expect("failed to list the chunks")).collect()
}

/// Deletes chunks with handcrafted frames, because the client refuses to write to their table.
pub(crate) async fn delete_chunks(site: &Site, chunks: Vec<Address>) {
    let (credentials, control) = (site.cluster.credentials("ops"), site.cluster.address(0));
    let shard = (control.ip(), control.port() + 1).into();
    let mut connection = RawConnection::connect(&credentials, shard).await.expect("failed to connect");
    let quorum = QuorumOptions { r: 0, w: 0, strictness: Strictness::Strict };
    for write in chunks.into_iter().zip((1..).map(WriteId::new)) {
        let request = quorum.put(write, WriteMode::DeleteCurrent, ("".into(), Expiry::NEVER), "".into());
        assert_eq!(
            connection.call(&frame(Kind::Put, 1, request.to_body())).await.map(|reply| reply.kind()),
            Ok(Some(Kind::PutReply))
        );
    }
}

/// The old chunks are deleted at once, as the garbage collector would delete them during a long backup.
#[test]
#[ignore = "system"]
fn objects_overwritten_during_a_backup_are_saved_as_they_were() {
    const OBJECTS: u64 = 12;
    let (source, store) = (Site::small(), Site::small());
    let repository = store.host_repository("r");
    let content = |object, generation| random_bytes(2 * object + generation, (1 << 20) + 16);
    let write_all = |generation| {
        for object in 0..OBJECTS {
            source.s3.request("PUT", &format!("/photos/{object}"), None, &content(object, generation)).expect(200);
        }
    };
    source.s3.request("PUT", "/photos", None, &[]).expect(200);
    write_all(0);
    let old_chunks = list_chunks(&source);
    assert_eq!(old_chunks.len() as u64, 2 * OBJECTS);

    let mut backup = repository.proxied(source.backup(&repository, "create"));
    assert!(backup.run_until(0, |request| request.uploads(".blob")));
    write_all(1);
    runtime().block_on(delete_chunks(&source, old_chunks));
    backup.expect_code(0);

    repository.run("verify --read-data");
    source.restore(&repository, "latest --bucket photos --as restored");
    let generations = (0..OBJECTS).map(|object| {
        let found = source.s3.request("GET", &format!("/restored/{object}"), None, &[]).expect(200).body;
        (0..2).find(|generation| found == content(object, *generation))
    });
    assert_eq!(generations.collect::<BTreeSet<_>>(), [Some(0)].into());
}

#[test]
#[ignore = "system"]
fn missing_parent_file_is_uploaded_again() {
    let source = Site::small();
    source.fill("t", 0..20, 0);
    source.put_object("photos/large", &random_bytes(0, LARGE_OBJECT_BYTES));
    for kind in [".data", ".index", ".blob", ".partition"] {
        let repository = Repository::local();
        let (parent, file) = (id(&source.create(&repository)), repository.files(kind).remove(0));
        fs::remove_file(repository.path(&file)).unwrap();
        source.backup(&repository, "create").run().expect_code(0).expect_stderr(&["warning", &file, &parent]);
        repository.assert_restores(&source);
    }
}

/// Covers backups within one second, resumed backups, pruned backups, and two clusters that share a repository.
#[test]
#[ignore = "system"]
fn file_names_are_never_reused() {
    let (sources, store) = ([Site::small(), Site::small()], Site::small());
    let (repository, mut names) = (store.host_repository("r"), BTreeSet::new());
    for (seed, source) in (0..).zip([0, 0, 1, 0].map(|source| &sources[source])) {
        source.fill("t", 0..20, seed);
        source.put_object("photos/large", &random_bytes(seed, LARGE_OBJECT_BYTES));
        for uploads in [3, usize::MAX] {
            repository.proxied(source.backup(&repository, "create")).run_until(uploads, |request| {
                let is_new = |path: &&str| assert!(names.insert((*path).to_owned()), "{path} was uploaded twice");
                request.upload_path().inspect(is_new).is_some()
            });
        }
        repository.run("prune --keep-last 1");
    }
    repository.assert_restores(&sources[0]);
}

#[test]
#[ignore = "long"]
fn kill_at_every_upload_leaves_the_last_backup_good() {
    let (source, store, target) = (Site::start(1, 1), Site::small(), Site::small());
    let write = |seed| {
        source.fill("t", 0..20, seed);
        source.put_object("photos/large", &random_bytes(seed, LARGE_OBJECT_BYTES));
        source.contents()
    };
    let mut old = write(0);
    for writes in 0.. {
        let repository = store.host_repository(&format!("r{writes}"));
        let assert_latest = |expected| {
            repository.run("verify --read-data");
            target.restore(&repository, "latest --existing replace --delete-others");
            assert_same(&target.contents(), expected);
        };
        source.create(&repository);
        let new = write(writes as u64 + 1);
        if !repository.proxied(source.backup(&repository, "create")).run_until(writes, S3Request::is_write) {
            assert!(writes >= 6, "the backup sent only {writes} writes");
            return;
        }
        let is_committed = store.hosted_files(&format!("r{writes}/backups/")).len() == 2;
        assert_latest(if is_committed { &new } else { &old });
        source.create(&repository);
        assert_latest(&new);
        old = new;
    }
}

#[test]
#[ignore = "system"]
fn resumed_backup_reuses_uploads_and_includes_later_writes() {
    let (source, store) = (Site::small(), Site::small());
    let repository = store.host_repository("r");
    source.fill("t", 0..1000, 0);
    source.put_object("photos/large", &random_bytes(0, LARGE_OBJECT_BYTES));
    let mut backup = repository.proxied(source.backup(&repository, "create"));
    assert!(backup.run_until(0, |request| request.uploads("/backups/")));
    drop(backup);
    source.fill("t", 995..1005, 1);
    source.run("delete k0 --table t");
    let resumed = source.create(&repository);
    assert!(resumed["uploaded_bytes"].as_u64().unwrap() < 20_000, "{resumed}");
    repository.run("prune --keep-last 1");
    repository.assert_restores(&source);
}

#[test]
#[ignore = "system"]
fn lost_quorum_exits_with_5_and_the_next_run_resumes() {
    let (mut source, store) = (Site::start(3, 16), Site::small());
    let repository = store.host_repository("r");
    source.fill("t", 0..500, 0);
    let mut backup = repository.proxied(source.backup(&repository, "create --retry-for 0s"));
    assert!(backup.run_until(2, |request| request.uploads(".partition")));
    (1..3).for_each(|node| source.cluster.nodes[node].kill());
    backup.expect_code(5);
    assert!(repository.ids().is_empty());

    // This run starts without a quorum, and retries until the nodes have returned.
    let mut backup = repository.proxied(source.backup(&repository, "create"));
    assert!(backup.run_until(0, |_| true));
    let mut data_files = 0;
    std::thread::scope(|scope| {
        scope.spawn(|| (1..3).for_each(|node| source.cluster.start_node(node)));
        while backup.run_until(0, |request| request.uploads(".data")) {
            data_files += 1;
        }
    });
    assert!((1..=13).contains(&data_files), "{data_files} of 16 partitions were uploaded");
    repository.assert_restores(&source);
}

#[test]
#[ignore = "system"]
fn backup_with_a_node_down_reports_pending_hints() {
    let (mut source, repository) = (Site::start(4, 4), Repository::local());
    source.cluster.nodes[3].kill();
    wait_for("a fallback holds a hint", || {
        source.fill("t", 0..20, 0);
        let has_hints = (0..3).any(|node| source.cluster.http(node).metric("quorate_hints_pending") > 0.0);
        has_hints.then_some(()).ok_or_else(|| "no hints".to_owned())
    });
    let output = source.backup(&repository, "create --json").run().expect_code(0);
    assert!(output.json()["pending_hints"].as_u64() > Some(0), "{output}");
    let listed = repository.run("list --json").json();
    assert_eq!(listed[0]["pending_hints"], output.json()["pending_hints"]);
    output.expect_stderr(&["warning", "hint"]);
    assert_counts(&listed[0], &[("items", 20)]);
}

#[test]
#[ignore = "system"]
fn credentials_are_restored_only_from_an_encrypted_backup() {
    let source = Site::small();
    source.run("put k v");
    source.put_object("photos/cat", b"cat");
    source.run("access grant shop read table:default bucket:photos");
    let [key, revoked] = [(); 2].map(|()| source.run("access key add shop --json").json());
    source.run(&format!("access key revoke {}", revoked["access_key"].as_str().unwrap()));
    let token = source.run("access token add shop --expires 90d").text();
    let (plain, encrypted, target) = (Repository::at("repository"), Repository::local(), Site::small());
    plain.run("init --no-encryption");
    let http = target.cluster.http(0).with_token(Some(token.trim()));
    let get = |key| S3Client::new(target.s3.http.address, key).request("GET", "/photos/cat", None, &[]).status;
    let statuses = || [http.get("/v1/kv/default/k").status, get(&key), get(&revoked)];

    source.create(&plain);
    target.restore(&plain, "latest");
    assert_same(&target.contents(), &source.contents());
    assert_eq!(statuses(), [401, 403, 403]);

    source.create(&encrypted);
    target.restore(&encrypted, "latest --existing skip");
    assert_eq!(statuses(), [200, 200, 403]);
    for line in ["access list shop", "access key list shop", "access token list shop"] {
        assert_eq!(target.run(line).text(), source.run(line).text());
    }

    // A restore does not undo a later revocation.
    target.run(&format!("access key revoke {}", key["access_key"].as_str().unwrap()));
    target.restore(&encrypted, "latest --existing replace");
    assert_eq!(statuses(), [200, 403, 403]);
}

#[test]
#[ignore = "system"]
fn read_only_principal_backs_up_all_data_but_no_credentials() {
    let (source, repository) = (Site::small(), Repository::local());
    source.fill_with_every_kind();
    source.run("cert --dir certs client reader");
    source.cluster.write_profile("reader.toml", "reader");
    let as_reader = |line| repository.command(line).env("QUORATE_PROFILE", source.cluster.path("reader.toml")).run();
    // A backup of only the readable data would look complete.
    for resources in ["table:default bucket:*", "table:* bucket:photos"] {
        source.run(&format!("access grant reader read {resources}"));
        as_reader("create").expect_code(8);
        source.run(&format!("access revoke reader {resources}"));
    }
    source.run("access grant reader read table:* bucket:*");
    as_reader("create").expect_code(0).expect_stderr(&["warning", "grants"]);
    as_reader("restore latest --table default --as copy --yes").expect_code(8);

    let target = Site::small();
    let access = || ["access list", "access key list"].map(|line| target.run(line).text());
    let before = access();
    target.restore(&repository, "latest");
    assert_same(&target.contents(), &source.contents());
    assert_eq!(access(), before);
}

/// The outage begins with the first request, and is longer than the retries of a server that has never responded.
#[test]
#[ignore = "system"]
fn backup_outlasts_an_outage_of_the_s3_server() {
    let site = Site::small();
    let repository = site.host_repository("r");
    let mut backup = repository.proxied(site.backup(&repository, "create"));
    for _ in 0..10 {
        assert!(backup.run_until(0, |_| true));
        backup.fail(S3Fault::Status(503, "SlowDown"));
    }
    let (code, log) = backup.inject(|_| None);
    assert!(code == Some(0) && log.contains("retrying for up to 10m"), "{log}");
}
