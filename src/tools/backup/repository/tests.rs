//! Reads of manifests of formats 1 and 2, which this version does not write.

use quorate_protocol::types::ConflictPolicy;
use tempfile::TempDir;

use super::*;

const FORMAT_1: &str = r#"{
    "id": {"seconds": 1798465269, "suffix": 1380510591}, "cluster": "cccccccccccccccccccccccccccccccc",
    "started": 1798465269471, "finished": 1798465269775,
    "pending_hints": 0, "changed": 38, "deleted": 0, "uploaded_bytes": 4401,
    "tables": {"unused": {
        "settings": {"conflicts": "LastWriterWins", "ttl_ms": null, "versions": 3},
        "counts": {"items": 0, "values": 0, "bytes": 0}}},
    "buckets": {"photos": {
        "created": 1798465255372,
        "config": {"acl": "Private", "policy": null, "cors": [], "lifecycle": [{
            "id": "old", "is_enabled": true, "prefix": "old/", "has_filter": true, "larger_than": null,
            "smaller_than": null, "expiration": {"Days": 30}, "abort_upload_days": null}]},
        "counts": {"items": 6, "values": 6, "bytes": 7360898}}},
    "access": {"grants": [["shop", "bucket:photos", "Read"]], "credentials": {}, "omitted_credentials": 0},
    "source": 17016254855908754726,
    "partitions": [
        {"backup": {"seconds": 1798465269, "suffix": 1380510591}, "number": 2, "kind": "Partition", "size": 81}]
}"#;
const FORMAT_2: &str = r#"{
    "format": 2,
    "id": {"seconds": 1798665797, "suffix": 1418183550}, "cluster": "dddddddddddddddddddddddddddddddd",
    "started": 1798665797962, "finished": 1798665798284,
    "pending_hints": 0, "changed": 50, "deleted": 0, "uploaded_bytes": 21516,
    "tables": {"unused": {
        "settings": {"conflicts": "LastWriterWins", "ttl_ms": null, "versions": 3},
        "counts": {"items": 0, "values": 0, "bytes": 0}}},
    "buckets": {"photos": {
        "created": 1798665786361,
        "config": {"acl": "Private", "policy": null, "cors": [], "lifecycle": []},
        "counts": {"items": 8, "values": 8, "bytes": 7623067}}},
    "dynamodb_tables": {"quorate.ddb.1a0749857b3652c2a59a27891a93ca5f.cas": {
        "definition": {"name": "Orders", "file": {
            "backup": {"seconds": 1798665797, "suffix": 1418183550}, "number": 0, "kind": "Blob", "size": 186}},
        "counts": {"items": 2, "values": 2, "bytes": 78}}},
    "access": {
        "grants": [["app", "dynamodb:*", "Admin"]], "credentials": {}, "omitted_credentials": 0,
        "quotas": [["table:full", 0]], "settings": [2, {"value_bytes_max": 2097152}]},
    "source": 1688402908011609598,
    "partitions": [null]
}"#;

/// Creates an encrypted repository in a temporary directory.
async fn create() -> (TempDir, Repository) {
    let directory = tempfile::tempdir().unwrap();
    let key = || BackupKey::create(&directory.path().join("key")).map(Some);
    let repository =
        Repository::init(Location::Directory(directory.path().join("repository")), key, |_| {}).await.unwrap();
    (directory, repository)
}

async fn add_manifest(repository: &Repository, binding: Option<RepositoryId>, json: &str) {
    let id = serde_json::from_str::<BackupManifest>(json).unwrap().id;
    repository.write(manifest_path(id), binding, json.into()).await.unwrap();
}

/// Opens the repository again, and returns the backups that it accepts.
async fn accepted_backups(repository: &Repository) -> Vec<BackupManifest> {
    let reopened = Repository::open(repository.location().clone(), repository.key.clone(), |_| {}).await.unwrap();
    reopened.backups(&mut Defects::default()).await.unwrap()
}

#[tokio::test]
async fn manifests_of_formats_1_and_2_are_read() {
    let (_directory, repository) = create().await;
    for json in [FORMAT_1, FORMAT_2] {
        add_manifest(&repository, repository.binding.map(|binding| binding.id), json).await;
    }
    let backups = accepted_backups(&repository).await;
    assert_eq!(backups.iter().map(|backup| backup.format).collect::<Vec<_>>(), [None, Some(2)]);
    assert_eq!(backups.iter().map(|backup| backup.dynamodb_tables().count()).collect::<Vec<_>>(), [0, 1]);
    for backup in backups {
        backup.require_supported().unwrap();
        let settings = backup.tables["unused"].settings().unwrap();
        assert_eq!((settings.conflicts, settings.quorum), (ConflictPolicy::LastWriterWins, None));
        assert!(backup.buckets["photos"].config.is_some() && backup.access.is_some());
        assert_eq!(backup.recovery_point(), backup.finished);
    }
}

#[tokio::test]
async fn unbound_manifest_counts_only_if_the_key_check_allows_it() {
    let (_directory, repository) = create().await;
    add_manifest(&repository, None, FORMAT_1).await;
    assert!(accepted_backups(&repository).await.is_empty());

    let key_check = Some(STANDARD.encode(codec::encode(repository.key.as_ref(), None, CONFIG, &[])));
    repository.upload(CONFIG, to_json(&RepositoryConfig { format: FORMAT, key_check })).await.unwrap();
    assert_eq!(accepted_backups(&repository).await.len(), 1);
}

#[tokio::test]
async fn unbound_manifest_of_another_cluster_is_recovered_only_by_itself() {
    let (_directory, repository) = create().await;
    add_manifest(&repository, None, FORMAT_1).await;
    add_manifest(&repository, repository.binding.map(|binding| binding.id), FORMAT_2).await;
    let bound = accepted_backups(&repository).await[0].id;
    repository.delete(CONFIG).await.unwrap();
    let recover = || Repository::recover(repository.location().clone(), repository.key.clone(), |_| {});
    assert!(recover().await.unwrap_err().to_string().contains("several repositories"));

    repository.delete(&manifest_path(bound)).await.unwrap();
    recover().await.unwrap();
    assert_eq!(accepted_backups(&repository).await.len(), 1);
}
