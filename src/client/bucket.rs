//! A bucket of objects.

use std::io::{self, SeekFrom};
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _};
use quorate_model::objects::{
    BucketName, Chosen, Info, Labels, ListedPart, Listing, OBJECT_BYTES_MAX, Object, ObjectError, ObjectName,
    ObjectSelection, Objects, PARTS_MAX, Source,
};
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};

use crate::error::ClientError;
use crate::item_store::ClientItems;
use crate::object_body::{Fingerprint, read_all};

/// A bucket of objects: opaque, of any size up to 5 TiB.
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
/// while let Some(piece) = bytes.try_next().await? {
///     println!("{} of them", piece.len());
/// }
/// # Ok(())
/// # }
/// ```
///
/// A put is done or not: readers see the old object or the new one, and who reads one that is replaced meanwhile reads
/// it to its end.
#[derive(Clone)]
pub struct Bucket {
    objects: Objects<ClientItems>,
    name: String,
}

/// Files up to this size are sent as a whole, larger ones in parts of at least as much: what is sent again at most
/// after an interruption.
const PART_BYTES: u64 = 64 << 20;
/// Sizes of parts are multiples of this.
const MIB: u64 = 1 << 20;

type Outcome<T> = Result<T, ObjectError<ClientError>>;

impl Bucket {
    pub(crate) fn new(objects: Objects<ClientItems>, name: String) -> Self {
        Self { objects, name }
    }

    /// Makes the bucket.
    pub async fn create(&self) -> Outcome<()> {
        self.objects.create_bucket(&self.name()?).await
    }

    /// Deletes the bucket, which must be empty.
    pub async fn delete(&self) -> Outcome<()> {
        self.objects.delete_bucket(&self.name()?).await
    }

    /// Stores an object, in the place of one that has the name. The content may have any length; 8 MiB of it are in
    /// memory at once.
    pub async fn put(&self, name: &str, content: impl Source) -> Outcome<Info> {
        self.put_as(name, Labels::default(), content).await
    }

    /// The same, with a content type and whatever else is to be known of it.
    pub async fn put_as(&self, name: &str, labels: Labels, content: impl Source) -> Outcome<Info> {
        let (bucket, name, seen) = (self.name()?, ObjectName::new(name)?, Fingerprint::default());
        self.objects.put((&bucket, &name), labels, seen.note(content), || Ok(seen.etag(1))).await
    }

    /// Stores a file. A large one is sent in parts, and goes on where it was interrupted; `progress` is told how many
    /// bytes are there.
    pub async fn put_file(
        &self,
        name: &str,
        labels: Labels,
        file: &Path,
        progress: impl Fn(u64) + Send + Sync + Clone + 'static,
    ) -> Outcome<Info> {
        let size = tokio::fs::metadata(file).await.map_err(ObjectError::Source)?.len();
        if size > OBJECT_BYTES_MAX {
            return Err(ObjectError::TooLarge);
        }
        if size <= PART_BYTES {
            let (content, done) = (part_of(file, 0..size).await?, Counter::from(0, progress));
            return self.put_as(name, labels, content.inspect_ok(move |bytes| done.add(bytes))).await;
        }
        let (bucket, name) = (self.name()?, ObjectName::new(name)?);
        let part_bytes = size.div_ceil(u64::from(PARTS_MAX)).next_multiple_of(MIB).max(PART_BYTES);
        let mark = format!("{size} bytes in parts of {part_bytes}");
        let (upload, there) = self.resume(&bucket, &name, labels, &mark).await?;
        let (mut chosen, mut begin) = (Vec::new(), 0);
        while begin < size {
            let number = u16::try_from(begin / part_bytes + 1).unwrap_or(u16::MAX);
            let range = begin..(begin + part_bytes).min(size);
            let etag = match there.iter().find(|part| part.number == number) {
                // The file may have changed since.
                Some(part) if fingerprint(file, range.clone()).await? == part.etag => part.etag.clone(),
                _ => {
                    let (seen, done) = (Fingerprint::default(), Counter::from(begin, progress.clone()));
                    let content = part_of(file, range.clone()).await?.inspect_ok(move |bytes| done.add(bytes));
                    let etag = || Ok(seen.etag(1));
                    self.objects.put_part((&bucket, &name, upload), number, seen.note(content), etag).await?.etag
                }
            };
            chosen.push(Chosen { number, etag: Some(etag) });
            begin = range.end;
            progress(begin);
        }
        self.objects.complete((&bucket, &name, upload), &chosen, |parts| Ok(etag_of(parts))).await
    }

    /// An upload of this file that was interrupted, with the parts that have arrived, or a new one.
    async fn resume(
        &self,
        bucket: &BucketName,
        name: &ObjectName,
        labels: Labels,
        mark: &str,
    ) -> Outcome<(u128, Vec<ListedPart>)> {
        let uploads = self.objects.uploads(bucket).await?;
        let ours = uploads.iter().filter(|upload| upload.name == name.as_str() && upload.mark == mark);
        let same = ours.filter(|upload| upload.in_parts.as_ref() == Some(&labels));
        match same.max_by_key(|upload| upload.touched) {
            Some(upload) => Ok((upload.id, self.objects.parts(bucket, name, upload.id).await?)),
            None => Ok((self.objects.begin((bucket, name), labels, mark).await?, Vec::new())),
        }
    }

    /// Finds an object. What is read of it belongs to this one, whatever takes its place.
    pub async fn open(&self, name: &str) -> Outcome<Object<ClientItems>> {
        self.objects.open(&self.name()?, &ObjectName::new(name)?).await
    }

    /// Deletes an object. False when there was none.
    pub async fn remove(&self, name: &str) -> Outcome<bool> {
        self.objects.delete(&self.name()?, &ObjectName::new(name)?).await
    }

    /// A page of the objects, by name.
    pub async fn list(&self, selection: &ObjectSelection) -> Outcome<Listing> {
        self.objects.list(&self.name()?, selection).await
    }

    fn name(&self) -> Outcome<BucketName> {
        Ok(BucketName::new(&self.name)?)
    }
}

/// Bytes that have passed.
struct Counter<F> {
    count: std::sync::atomic::AtomicU64,
    tell: F,
}

impl<F: Fn(u64)> Counter<F> {
    const fn from(begin: u64, tell: F) -> Self {
        Self { count: std::sync::atomic::AtomicU64::new(begin), tell }
    }

    fn add(&self, bytes: &Bytes) {
        let more = bytes.len() as u64;
        (self.tell)(self.count.fetch_add(more, std::sync::atomic::Ordering::Relaxed) + more);
    }
}

async fn part_of(
    file: &Path,
    range: Range<u64>,
) -> Outcome<impl Stream<Item = io::Result<Bytes>> + Send + Unpin + use<>> {
    let mut file = File::open(file).await.map_err(ObjectError::Source)?;
    file.seek(SeekFrom::Start(range.start)).await.map_err(ObjectError::Source)?;
    Ok(read_all(file.take(range.end - range.start)))
}

/// What a part's ETag would be.
async fn fingerprint(file: &Path, range: Range<u64>) -> Outcome<String> {
    let (seen, mut content) = (Fingerprint::default(), part_of(file, range).await?);
    while let Some(bytes) = content.try_next().await.map_err(ObjectError::Source)? {
        seen.add(&bytes);
    }
    Ok(seen.etag(1))
}

/// The ETag of an object by those of its parts.
fn etag_of(parts: &[ListedPart]) -> String {
    let whole = Fingerprint::default();
    for part in parts {
        whole.add(part.etag.as_bytes());
    }
    whole.etag(parts.len())
}
