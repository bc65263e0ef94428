//! Object storage operations on one bucket.

use std::io::{self, SeekFrom};
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _};
use quorate_model::objects::{
    BucketName, ByteSource, ListOptions, ListedPart, OBJECT_BYTES_MAX, Object, ObjectCondition, ObjectError,
    ObjectInfo, ObjectLabels, ObjectListing, ObjectName, ObjectStore, PARTS_MAX, PartSelection,
};
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};

use crate::error::ClientError;
use crate::item_store::ClientItemStore;
use crate::object_body::{EtagHasher, read_all};

/// A handle to a bucket, which stores opaque objects of up to 5 TiB each.
///
/// ```no_run
/// # async fn example(client: &quorate_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use futures_util::TryStreamExt as _;
///
/// let photos = client.bucket("photos");
/// photos.create().await?;
/// let file = quorate_client::read_all(tokio::fs::File::open("cat.jpg").await?);
/// photos.put("2026/cat.jpg", file).await?;
///
/// let cat = photos.open("2026/cat.jpg").await?;
/// println!("{} bytes", cat.info().size);
/// let mut bytes = Box::pin(cat.read(0..u64::MAX));
/// while let Some(chunk) = bytes.try_next().await? {
///     println!("read {} bytes", chunk.len());
/// }
/// # Ok(())
/// # }
/// ```
///
/// Puts are atomic: readers see either the old object or the new one. A read in progress continues to return the old
/// object after it is replaced.
#[derive(Clone)]
pub struct Bucket {
    objects: ObjectStore<ClientItemStore>,
    name: String,
}

/// Minimum part size of a multipart file upload. Files up to this size are uploaded in a single put.
///
/// After an interruption, at most one part has to be sent again.
const PART_BYTES: u64 = 64 << 20;
/// One mebibyte. Part sizes are rounded up to a multiple of it.
const MIB: u64 = 1 << 20;

/// The result of an object storage operation through the client.
type ObjectResult<T> = Result<T, ObjectError<ClientError>>;

impl Bucket {
    pub(crate) fn new(objects: ObjectStore<ClientItemStore>, name: String) -> Self {
        Self { objects, name }
    }

    /// Creates the bucket.
    pub async fn create(&self) -> ObjectResult<()> {
        self.objects.create_bucket(&self.name()?).await
    }

    /// Deletes the bucket, which must be empty.
    pub async fn delete(&self) -> ObjectResult<()> {
        self.objects.delete_bucket(&self.name()?).await
    }

    /// Stores an object, replacing any object with the same name. The content is streamed.
    ///
    /// All uploads of a client share a window of 2 to 64 MiB, which follows the rate and the latency of the cluster.
    /// Twice that much can be in memory, plus 1 MiB per upload.
    pub async fn put(&self, name: &str, content: impl ByteSource) -> ObjectResult<ObjectInfo> {
        self.put_with_labels(name, ObjectLabels::default(), content).await
    }

    /// Stores an object like [`Bucket::put`], with a content type and other metadata.
    pub async fn put_with_labels(
        &self,
        name: &str,
        labels: ObjectLabels,
        content: impl ByteSource,
    ) -> ObjectResult<ObjectInfo> {
        let (bucket, name, hasher) = (self.name()?, ObjectName::new(name)?, EtagHasher::default());
        self.objects
            .put((&bucket, &name), &ObjectCondition::None, labels, hasher.wrap(content), || Ok(hasher.etag(1)))
            .await
    }

    /// Stores a file as an object, and calls `progress` with the number of bytes uploaded so far.
    ///
    /// A file above 64 MiB is uploaded in parts, and calling this method again resumes an interrupted upload.
    pub async fn put_file(
        &self,
        name: &str,
        labels: ObjectLabels,
        file: &Path,
        progress: impl Fn(u64) + Send + Sync + Clone + 'static,
    ) -> ObjectResult<ObjectInfo> {
        let size = tokio::fs::metadata(file).await.map_err(ObjectError::Source)?.len();
        if size > OBJECT_BYTES_MAX {
            return Err(ObjectError::TooLarge);
        }
        if size <= PART_BYTES {
            let (content, counter) = (read_file_range(file, 0..size).await?, ProgressCounter::new(0, progress));
            return self.put_with_labels(name, labels, content.inspect_ok(move |bytes| counter.add(bytes))).await;
        }
        let (bucket, name) = (self.name()?, ObjectName::new(name)?);
        let part_bytes = size.div_ceil(u64::from(PARTS_MAX)).next_multiple_of(MIB).max(PART_BYTES);
        let resume_tag = format!("{size} bytes in parts of {part_bytes}");
        let (upload, uploaded) = self.resume_or_start_upload(&bucket, &name, labels, &resume_tag).await?;
        let (mut completed, mut offset) = (Vec::new(), 0);
        while offset < size {
            let number = u16::try_from(offset / part_bytes + 1).unwrap_or(u16::MAX);
            let range = offset..(offset + part_bytes).min(size);
            let etag = match uploaded.iter().find(|part| part.number == number) {
                // Compare ETags because the file may have changed since the part was uploaded.
                Some(part) if file_range_etag(file, range.clone()).await? == part.etag => part.etag.clone(),
                _ => {
                    let (hasher, counter) = (EtagHasher::default(), ProgressCounter::new(offset, progress.clone()));
                    let content =
                        read_file_range(file, range.clone()).await?.inspect_ok(move |bytes| counter.add(bytes));
                    let etag = || Ok(hasher.etag(1));
                    self.objects.put_part((&bucket, &name, upload), number, hasher.wrap(content), etag).await?.etag
                }
            };
            completed.push(PartSelection { number, etag: Some(etag) });
            offset = range.end;
            progress(offset);
        }
        let target = (&bucket, &name, upload);
        Box::pin(self.objects.complete(target, &ObjectCondition::None, &completed, |parts| Ok(multipart_etag(parts))))
            .await
    }

    /// Returns the ID and stored parts of a matching interrupted upload, or starts a new upload.
    async fn resume_or_start_upload(
        &self,
        bucket: &BucketName,
        name: &ObjectName,
        labels: ObjectLabels,
        resume_tag: &str,
    ) -> ObjectResult<(u128, Vec<ListedPart>)> {
        let uploads = self.objects.uploads(bucket).await?;
        let ours = uploads.iter().filter(|upload| upload.name == name.as_str() && upload.resume_key == resume_tag);
        let same = ours.filter(|upload| upload.multipart.as_ref() == Some(&labels));
        match same.max_by_key(|upload| upload.touched) {
            Some(upload) => Ok((upload.id, self.objects.parts(bucket, name, upload.id).await?)),
            None => Ok((self.objects.create_upload((bucket, name), labels, resume_tag).await?, Vec::new())),
        }
    }

    /// Opens an object for reading. The handle keeps reading the same version even if the object is replaced.
    pub async fn open(&self, name: &str) -> ObjectResult<Object<ClientItemStore>> {
        self.objects.open(&self.name()?, &ObjectName::new(name)?).await
    }

    /// Deletes an object. Returns `false` if it did not exist.
    pub async fn remove(&self, name: &str) -> ObjectResult<bool> {
        self.objects.delete(&self.name()?, &ObjectName::new(name)?, &ObjectCondition::None).await
    }

    /// Returns one page of the bucket's objects, sorted by name.
    pub async fn list(&self, selection: &ListOptions) -> ObjectResult<ObjectListing> {
        self.objects.list(&self.name()?, selection).await
    }

    fn name(&self) -> ObjectResult<BucketName> {
        Ok(BucketName::new(&self.name)?)
    }
}

/// A counter of uploaded bytes that reports each new total to a callback.
struct ProgressCounter<F> {
    count: std::sync::atomic::AtomicU64,
    callback: F,
}

impl<F: Fn(u64)> ProgressCounter<F> {
    const fn new(offset: u64, callback: F) -> Self {
        Self { count: std::sync::atomic::AtomicU64::new(offset), callback }
    }

    fn add(&self, bytes: &Bytes) {
        let len = bytes.len() as u64;
        (self.callback)(self.count.fetch_add(len, std::sync::atomic::Ordering::Relaxed) + len);
    }
}

async fn read_file_range(
    file: &Path,
    range: Range<u64>,
) -> ObjectResult<impl Stream<Item = io::Result<Bytes>> + Send + Unpin + use<>> {
    let mut file = File::open(file).await.map_err(ObjectError::Source)?;
    file.seek(SeekFrom::Start(range.start)).await.map_err(ObjectError::Source)?;
    Ok(read_all(file.take(range.end - range.start)))
}

/// Computes the ETag that a byte range of a file would have as an uploaded part.
async fn file_range_etag(file: &Path, range: Range<u64>) -> ObjectResult<String> {
    let (hasher, mut content) = (EtagHasher::default(), read_file_range(file, range).await?);
    while let Some(bytes) = content.try_next().await.map_err(ObjectError::Source)? {
        hasher.update(&bytes);
    }
    Ok(hasher.etag(1))
}

/// Computes the ETag of a multipart object from the ETags of its parts.
fn multipart_etag(parts: &[ListedPart]) -> String {
    let hasher = EtagHasher::default();
    for part in parts {
        hasher.update(part.etag.as_bytes());
    }
    hasher.etag(parts.len())
}
