//! Tests of the grants, credentials, quotas and settings that the previous release cannot decode.

use bytes::Bytes;
use quorate_protocol::wire::{FailureCode, Hello, Kind};

use super::{NEW, OLD, enable_formats, start};
use crate::access::{KEY_SET, ONE_NODE};
use crate::formats::{call, spec};
use crate::support::backup::{Repository, Site};
use crate::support::{RawConnection, TestCluster, failure_of, frame, hello_for, runtime, shell};

/// A command for each kind of entry. The first needs the file `keys.json`.
const CHANGES: [&str; 4] = [
    "access issuer add https://k8s.example --jwks-file keys.json",
    "access grant etl write bucket:lake/raw/*",
    "quota set bucket:la* 100KiB",
    "cluster set public_access=off",
];
const TRUST: &str = "access trust add etl --issuer https://k8s.example --audience quorate --subject job";
const TLS_POLICY: &[u8] = br#"{"Version": "2012-10-17", "Statement": [{
    "Effect": "Deny", "Principal": "*", "Action": "s3:*", "Resource": ["arn:aws:s3:::lake", "arn:aws:s3:::lake/*"],
    "Condition": {"Bool": {"aws:SecureTransport": "false"}}}]}"#;
const NEEDS_LEVEL: &str = "format level 5";

/// Starts one node with an S3 listener and the bucket `lake`. It is upgraded, but has not enabled the new level.
fn start_upgraded_site() -> Site {
    let mut cluster = TestCluster::prepare(ONE_NODE);
    cluster.enable_s3(0);
    start(&mut cluster, 0, NEW);
    let spec = spec(&cluster, 1);
    call(&cluster, 0, async |admin| admin.create(&spec, OLD).await).expect("failed to create the cluster");
    cluster.grant_app(1);
    cluster.wait_ready(&[0]);
    cluster.write("keys.json", KEY_SET);
    let key = cluster.access("key add app --json").expect_code(0).json();
    let site = Site::new(cluster, &key);
    site.s3.request("PUT", "/lake", None, &[]).expect(200);
    site
}

/// Returns the body of the response to an STS request.
fn sts(site: &Site, action: &str) -> String {
    let line = format!(
        "curl -sS --noproxy '*' --aws-sigv4 aws:amz:us-east-1:sts --user {}:{} --data Action={action} http://{}/",
        site.s3.key_id, site.s3.secret, site.s3.http.address
    );
    shell(&line, &site.cluster.path("")).expect_code(0).text()
}

/// Returns whether the node refuses an administrator of the previous release the replies that have the policy.
fn refuses_older_command(cluster: &TestCluster) -> bool {
    let credentials = cluster.credentials("ops");
    let version = OLD.protocol_version();
    let hello = Hello { version_min: version, version_max: version, ..hello_for(&credentials) };
    let [metadata, usage] = [Kind::Metadata, Kind::QuotaUsage].map(|kind| {
        runtime().block_on(async {
            let connection = RawConnection::connect_with_hello(&credentials, cluster.address(0), &hello).await;
            let reply = connection.expect("the node is up").call(&frame(kind, 1, Bytes::new())).await;
            failure_of(&reply.expect("the node replies"))
        })
    });
    assert_eq!(metadata.is_some(), usage.is_some());
    let Some(failure) = metadata else { return false };
    assert!(failure.code == FailureCode::Unsupported && failure.message.contains("upgrade this command"), "{failure}");
    true
}

#[test]
#[ignore = "system"]
fn entries_for_shared_clusters_are_refused_until_their_level_is_enabled() {
    let site = start_upgraded_site();
    for line in CHANGES {
        site.command(line).run().expect_code(1).expect_stderr(&[NEEDS_LEVEL, "enable-formats"]);
    }
    let refusal = site.s3.request("PUT", "/lake?policy=", None, TLS_POLICY).expect(400);
    assert!(refusal.text().contains(NEEDS_LEVEL), "{refusal}");
    assert!(sts(&site, "AssumeRole").contains(NEEDS_LEVEL));
    assert!(sts(&site, "GetCallerIdentity").contains("<GetCallerIdentityResult>"));
    assert!(!refuses_older_command(&site.cluster));

    enable_formats(&site.cluster).run().expect_code(0);
    assert!(sts(&site, "AssumeRole").contains("<SessionToken>"));
    assert!(!refuses_older_command(&site.cluster));
    site.run(CHANGES[0]);
    site.run(TRUST);
    assert!(refuses_older_command(&site.cluster));
    // The revocation of a credential has only its ID, which every release can decode.
    site.run("access issuer revoke https://k8s.example");
    assert!(!refuses_older_command(&site.cluster));
    site.run("cluster set public_access=off");
    assert!(refuses_older_command(&site.cluster));
}

#[test]
fn entries_for_shared_clusters_are_restored_only_at_their_level() {
    let source = Site::small();
    let repository = Repository::local();
    source.cluster.write("keys.json", KEY_SET);
    source.put_object("lake/raw/a", b"data");
    for line in CHANGES.into_iter().chain([TRUST]) {
        source.run(line);
    }
    source.s3.request("PUT", "/lake?policy=", None, TLS_POLICY).expect(204);
    source.create(&repository);

    let target = start_upgraded_site();
    for (selection, content) in [("", "grants, credentials or quotas"), (" --bucket lake", "bucket policies")] {
        let refusal = target.backup(&repository, &format!("restore latest --yes{selection}")).run().expect_code(1);
        refusal.expect_stderr(&[content, NEEDS_LEVEL, "nothing was changed"]);
    }
    target.s3.request("GET", "/lake/raw/a", None, &[]).expect(404);

    enable_formats(&target.cluster).run().expect_code(0);
    let restore = target.backup(&repository, "restore latest --yes").run().expect_code(0);
    restore.expect_stderr(&["add issuer https://k8s.example", "add trust rule", "warning: bucket:la* will have"]);
    for line in ["access list etl --json", "access issuer list --json", "access trust list --json"] {
        assert_eq!(target.run(line).json(), source.run(line).json());
    }
    target.run("quota list").expect_stdout(&["bucket:la*"]);
    let public_access = |site: &Site| site.run("cluster settings --json").json()["public_access"]["value"].take();
    assert_eq!(public_access(&target), public_access(&source));
    let policy = target.s3.request("GET", "/lake?policy=", None, &[]).expect(200);
    assert!(policy.text().contains("aws:SecureTransport"), "{policy}");
}
