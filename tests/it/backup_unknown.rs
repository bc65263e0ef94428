//! Backups, exports and restores fail on internal data that this version does not know, instead of omitting it.

use std::fs;

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use quorate_client::{AdminClient, wall_clock_now};
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{Address, Hlc, WriteId};
use quorate_protocol::wire::{Body as _, FailureCode, Frame, Kind, UpdateRequest};

use crate::DEADLINE;
use crate::support::backup::{Repository, Site, assert_counts};
use crate::support::{RawConnection, frame, hello_to_peers, runtime};

/// Returns items that a newer version might write: one in a new table, and a version of an object.
fn unknown_items() -> [Address; 2] {
    [("quorate.future.cas", ""), ("quorate.objects.cas", "cat\0v2")]
        .map(|(table, sort)| Address::new(table.into(), "photos".into(), sort.into()).expect("the address is valid"))
}

fn update(address: &Address, caller: u64, change: Change) -> Frame {
    let id = WriteId::of_caller(caller, Hlc::at(wall_clock_now()));
    let mut update = frame(Kind::Update, 1, UpdateRequest::new(address.clone(), id, Condition::None, change).to_body());
    update.header.budget_ms = 10_000;
    update
}

/// Sends an update to n1 in the name of the running process of n2.
async fn write_as_node(site: &Site, update: Frame) {
    let cluster = &site.cluster;
    let n2 = AdminClient::connect(&cluster.credentials("ops"), cluster.address(1), DEADLINE).await.expect("n2 is up");
    let hello = hello_to_peers(n2.hello());
    let connected =
        RawConnection::connect_with_hello(&cluster.credentials("n2"), cluster.shard_address(0), &hello).await;
    let mut connection = connected.expect("n1 accepts n2");
    let reply = connection.call(&update).await.expect("n1 replies");
    assert_eq!(reply.kind(), Some(Kind::UpdateReply), "{reply:?}");
}

#[test]
fn unknown_item_fails_backups_and_exports_until_it_is_deleted() {
    let site = Site::start(3, 2);
    let repository = Repository::local();
    site.run("put k v");
    for address in unknown_items() {
        runtime().block_on(write_as_node(&site, update(&address, 1, Change::put("v"))));
        let needles = ["would be incomplete", address.table().as_str()];
        site.backup(&repository, "create").run().expect_code(1).expect_stderr(&needles);
        site.command("export").run().expect_code(1).expect_stderr(&needles);
        if address.table().as_str() == "quorate.objects.cas" {
            let delete = "delete --table quorate.objects.cas --base64 --sort=Y2F0AHYy cGhvdG9z";
            site.command("export").run().expect_stderr(&[delete]);
            site.run(delete);
        } else {
            runtime().block_on(write_as_node(&site, update(&address, 2, Change::Delete)));
        }
    }
    assert!(repository.ids().is_empty());
    assert_counts(&site.create(&repository), &[("tables", 1), ("items", 1)]);
    assert!(!site.run("export").text().contains("photos"));
}

#[test]
fn clients_cannot_write_an_item_that_would_fail_backups() {
    let site = Site::small();
    runtime().block_on(async {
        for identity in ["app", "ops"] {
            let credentials = site.cluster.credentials(identity);
            let mut connection = RawConnection::connect(&credentials, site.cluster.shard_address(0)).await.unwrap();
            for (address, code) in unknown_items().iter().zip([FailureCode::NotAllowed, FailureCode::BadInput]) {
                for change in [Change::put("v"), Change::add(1)] {
                    let failure = connection.expect_failure(&update(address, 1, change)).await;
                    assert_eq!(failure.code, code, "{failure}");
                }
            }
        }
    });
    site.cluster.http(0).put("/v1/kv/quorate.future/k", None, b"v").expect(403);
    site.create(&Repository::local());
}

/// Returns an unencrypted repository file in which the table `quorate-future` has become `quorate.future`.
fn with_internal_table(path: &str, file: &[u8]) -> Vec<u8> {
    let mut content = zstd::decode_all(&file[..file.len() - SHA256_OUTPUT_LEN]).expect("the file is intact");
    let at = content.windows(7).position(|bytes| bytes == b"-future").expect("the file names the table");
    content[at] = b'.';
    let frame = zstd::bulk::compress(&content, 1).expect("zstd can compress any buffer");
    let checksum = digest(&SHA256, &[path.as_bytes(), &[0], &frame].concat());
    [frame.as_slice(), checksum.as_ref()].concat()
}

#[test]
fn backup_with_an_unknown_internal_table_fails_verify_and_restore() {
    let site = Site::small();
    let repository = Repository::at("repository");
    repository.run("init --no-encryption");
    site.run("put k v --table quorate-future");
    site.create(&repository);
    for (part, verify) in [("backups/", "verify"), (".index", "verify --read-data")] {
        let file = repository.files(part).remove(0);
        let original = fs::read(repository.path(&file)).unwrap();
        fs::write(repository.path(&file), with_internal_table(&file, &original)).unwrap();
        for line in [verify, "restore latest --existing replace --partial --yes"] {
            site.backup(&repository, line).run().expect_code(1).expect_stderr(&["quorate.future", "upgrade Quorate"]);
        }
        fs::write(repository.path(&file), original).unwrap();
    }
}
