//! SDKs, storage drivers, tools and a browser that are given only an endpoint and an access key.
//!
//! `make soak SUITE=s3` installs them into the directory `S3_CLIENTS`.

use super::S3Cluster;
use crate::dev_command::run_in_dev_cluster;
use crate::support::{ClusterOptions, TestCluster};

const APPLICATIONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/s3/applications");
/// Makes `q` the name of the endpoint for `mc`.
const MC_ALIAS: &str = "mc alias set -- q $AWS_ENDPOINT_URL $AWS_ACCESS_KEY_ID $AWS_SECRET_ACCESS_KEY";

/// Runs a shell command against a new cluster whose endpoint is a host name.
/// `$ADDRESS` is for clients that cannot resolve the subdomains of `localhost`.
fn run(line: &str) {
    let mut cluster = TestCluster::prepare(ClusterOptions::SMALL);
    cluster.enable_dynamodb();
    let s3 = S3Cluster::start_with(cluster, |_| "tls = \"off\"\ndomain = \"localhost\"");
    s3.cluster.access("grant app admin dynamodb:*").expect_code(0);
    let root = env!("CARGO_MANIFEST_DIR");
    let address = s3.cluster.s3_address(0);
    // Node.js looks for packages next to the script, so the scripts run from the cluster's directory.
    let setup = format!(
        "export AWS_ENDPOINT_URL=http://localhost:{} AWS_ENDPOINT_URL_DYNAMODB=http://{} AWS_REGION=us-east-1; \
         export MC_CONFIG_DIR=mc; \
         ADDRESS={address} APPLICATIONS={APPLICATIONS} MANUAL={root}/src/docs/guide/s3-clients.md; \
         cp {root}/tests/it/s3/*.mjs {root}/tests/it/s3/*.py . && ln -s \"${{S3_CLIENTS:?}}/node_modules\"",
        address.port(),
        s3.cluster.dynamodb_address(0)
    );
    s3.run(&format!("{setup} && {line}")).expect_code(0);
}

/// Like [`run`], after `mc` has created the bucket `media` and made `path` public.
fn run_with_public(path: &str, line: &str) {
    let publish = format!("{MC_ALIAS} && mc mb q/media && mc anonymous set download q/{path}");
    run(&format!("AWS_ENDPOINT_URL=http://$ADDRESS && {publish} && {line}"));
}

#[test]
#[ignore = "soak-s3"]
fn javascript_sdk_works_with_virtual_hosts_and_presigned_requests() {
    run("node javascript_sdk.mjs");
}

#[test]
#[ignore = "soak-s3"]
fn browser_uploads_from_an_allowed_origin_and_shows_a_public_image() {
    run("node browser.mjs $MANUAL");
}

#[test]
#[ignore = "soak-s3"]
fn duckdb_pyarrow_and_s3fs_read_and_write_files() {
    run("python-data data_tools.py");
}

#[test]
#[ignore = "soak-s3"]
fn examples_of_the_manual_work_and_opentofu_locks_its_state() {
    run("python-aws manual.py $MANUAL $ADDRESS");
}

#[test]
#[ignore = "soak-s3"]
fn java_sdk_uploads_copies_lists_and_downloads() {
    run("AWS_ENDPOINT_URL=http://$ADDRESS java-aws $APPLICATIONS/JavaSdk.java");
}

#[test]
#[ignore = "soak-s3"]
fn java_sdk_1_copies_with_fetched_metadata() {
    run("AWS_ENDPOINT_URL=http://$ADDRESS java-aws $APPLICATIONS/JavaSdkV1.java");
}

#[test]
#[ignore = "soak-s3"]
fn iceberg_commits_reads_and_drops_a_table_of_its_dynamodb_catalog() {
    run("AWS_ENDPOINT_URL=http://$ADDRESS java-aws $APPLICATIONS/Iceberg.java");
}

#[test]
#[ignore = "soak-s3"]
fn hadoop_s3a_writes_renames_and_reads_a_directory() {
    run("AWS_ENDPOINT_URL=http://$ADDRESS java-aws $APPLICATIONS/HadoopS3a.java");
}

#[test]
#[ignore = "soak-s3"]
fn go_sdk_uploads_copies_lists_and_downloads() {
    run("AWS_ENDPOINT_URL=http://$ADDRESS go-aws $APPLICATIONS/go_sdk.go");
}

#[test]
#[ignore = "soak-s3"]
fn s3fs_fuse_moves_copies_and_extracts_files_with_their_attributes() {
    run("sh -ex $APPLICATIONS/s3fs_fuse.sh");
}

#[test]
#[ignore = "soak-s3"]
fn strapi_and_medusa_publish_files_under_a_public_prefix() {
    run_with_public("media/uploads/", "node --input-type=module <$APPLICATIONS/strapi_and_medusa.mjs");
}

#[test]
#[ignore = "soak-s3"]
fn django_publishes_files_under_a_public_prefix() {
    run_with_public("media/uploads/", "python-data $APPLICATIONS/django_storages.py");
}

#[test]
#[ignore = "soak-s3"]
fn rails_publishes_files_in_a_public_bucket() {
    run_with_public("media", "ruby $APPLICATIONS/active_storage.rb");
}

#[test]
#[ignore = "soak-s3"]
fn mc_manages_public_access_lifecycle_rules_and_versions_of_a_dev_cluster() {
    run_in_dev_cluster(&["--access-key=minioadmin:minioadmin"], &format!("{MC_ALIAS} && sh -ex {APPLICATIONS}/mc.sh"));
}

#[test]
#[ignore = "soak-s3"]
fn s5cmd_and_opentofu_copy_keys_with_spaces_and_pluses() {
    run("AWS_ENDPOINT_URL=http://$ADDRESS sh -ex $APPLICATIONS/copy_keys.sh");
}

#[test]
#[ignore = "soak-s3"]
fn dvc_pulls_an_earlier_revision_from_a_version_aware_remote() {
    run(&format!("AWS_ENDPOINT_URL=http://$ADDRESS && {MC_ALIAS} && sh -ex $APPLICATIONS/dvc.sh"));
}

#[test]
#[ignore = "soak-s3"]
fn ansible_uploads_private_and_public_files_to_a_dev_cluster() {
    let arguments = ["--bucket=private", "--bucket=media:public", "--accept-aes256"];
    run_in_dev_cluster(
        &arguments,
        &format!("LC_ALL=C.UTF-8 python-data -m ansible playbook {APPLICATIONS}/ansible.yml"),
    );
}
