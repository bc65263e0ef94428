//! Objects over QUIC, as a restore writes them, for tests whose cluster has no S3 listener or has a wrong clock.

use std::io;

use anyhow::Result;
use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use quorate_client::{Client, wall_clock_now};
use quorate_model::objects::{
    BucketName, ByteSource, Deletion, ObjectCondition, ObjectError, ObjectInfo, ObjectLabels, ObjectName, ObjectPath,
};

use super::cluster::{TestCluster, runtime};

/// The size of the pieces of an upload, which do not line up with its chunks.
const PIECE_BYTES: usize = 300_000;

/// Parses `BUCKET/NAME`.
pub(crate) fn parse_path(path: &str) -> (BucketName, ObjectName) {
    let (bucket, name) = path.split_once('/').expect("expected BUCKET/NAME");
    (BucketName::new(bucket).expect("the bucket is valid"), ObjectName::new(name).expect("the name is valid"))
}

pub(crate) fn split_content(content: &[u8]) -> Vec<io::Result<Bytes>> {
    content.chunks(PIECE_BYTES).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect()
}

/// Stores the object `BUCKET/NAME`, and creates the bucket if needed. The ETag is the time of the upload.
pub(crate) async fn upload(client: &Client, path: &str, content: impl ByteSource) -> Result<ObjectInfo> {
    let (bucket, name) = parse_path(path);
    let objects = client.objects();
    match objects.create_bucket(&bucket).await {
        Ok(()) | Err(ObjectError::BucketExists(_)) => {}
        Err(error) => return Err(error.into()),
    }
    let etag = || Ok(wall_clock_now().as_millis().to_string());
    Ok(objects
        .put(ObjectPath::new(&bucket, &name), &ObjectCondition::None, ObjectLabels::default(), content, etag)
        .await?)
}

impl TestCluster {
    /// Stores the object `BUCKET/NAME` as `app`, and creates the bucket if needed.
    pub(crate) fn put_object(&self, path: &str, content: &[u8]) -> Result<()> {
        self.with_client(async |client| upload(client, path, stream::iter(split_content(content))).await.map(drop))
    }

    /// Returns the content of the object `BUCKET/NAME`.
    pub(crate) fn get_object(&self, path: &str) -> Result<Vec<u8>> {
        let (bucket, name) = parse_path(path);
        self.with_client(async |client| {
            let object = client.objects().open(ObjectPath::new(&bucket, &name)).await?;
            Ok(object.read(0..u64::MAX).try_collect::<Vec<_>>().await?.concat())
        })
    }

    /// Deletes the object `BUCKET/NAME`, which must exist.
    pub(crate) fn delete_object(&self, path: &str) {
        let (bucket, name) = parse_path(path);
        let deleted = self.with_client(async |client| {
            client.objects().delete(ObjectPath::new(&bucket, &name), &ObjectCondition::None).await
        });
        assert_ne!(deleted.expect("failed to delete the object"), Deletion::Absent, "{path} does not exist");
    }

    /// Runs `action` with a new client of `app`.
    pub(crate) fn with_client<T>(&self, action: impl AsyncFnOnce(&Client) -> T) -> T {
        let runtime = runtime();
        let client = self.client(&runtime);
        let result = runtime.block_on(action(&client));
        runtime.block_on(client.close());
        result
    }
}
