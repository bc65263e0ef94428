//! The `DeleteObject` and `DeleteObjects` operations.
//!
//! A delete with a version ID destroys that version, so it needs `admin`. Any other delete in a versioned bucket only
//! adds a marker.
//!
//! `DeleteObjects` handles its keys concurrently, and the entries of one key in their order. Consecutive entries that
//! name versions of a key are deleted in batches.

use std::collections::BTreeMap;

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use quorate_frontend::NodeItemStore;
use quorate_frontend::access::{Access, S3Action};
use quorate_model::objects::{
    ConditionalDelete, Deletion, Invocation, ObjectCondition, ObjectName, ObjectPath, ObjectStore, REMOVALS_MAX,
    VersionDelete, VersionId, Versioning,
};
use quorate_protocol::access::AccessLevel;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::conditions::{etag_condition, write_condition};
use super::versions::{parse_version, requested_version, set_marker, set_version};
use crate::address::object_name;
use crate::auth::object_access;
use crate::buckets::versioning;
use crate::error::{S3ErrorCode, S3Result, to_s3_error};
use crate::error_xml::bounded;
use crate::request::S3Request;
use crate::response;
use crate::transfer::budget::BufferUse;
use crate::transfer::storage_quota::{add_marker, admit_batch, admit_delete};
use crate::xml::{XmlElement, malformed};
use crate::xml_writer::XmlWriter;

/// The number of entries that a `DeleteObjects` request deletes concurrently.
const DELETE_CONCURRENCY: usize = 64;
/// The number while memory is scarce. A batch then runs alone.
const DELETE_CONCURRENCY_MIN: usize = 8;
/// The memory that is charged for each concurrent entry: the state of its delete, and the largest manifest.
const ENTRY_BYTES: usize = 48 << 10;
const DELETE_VERSION: &str = "delete a version by its ID";
/// Maximum number of objects in a `DeleteObjects` request, as in AWS.
const DELETE_OBJECTS_MAX: usize = 1000;

/// The object or version that a request deletes.
struct DeleteTarget {
    name: ObjectName,
    version: Option<VersionId>,
    condition: ObjectCondition,
}

impl DeleteTarget {
    fn access<'a>(&'a self, request: &'a S3Request, level: AccessLevel) -> Access<'a> {
        let access =
            object_access(ObjectPath::new(request.bucket(), &self.name), self.version, level, S3Action::DeleteObject);
        match self.condition {
            ObjectCondition::ETag(_) => Access { actions: access.actions | S3Action::GetObject, ..access },
            _ => access,
        }
    }

    /// Authorizes and applies the delete. `known` is the state of the bucket, if the request has already read it.
    async fn delete(
        &self,
        request: &S3Request,
        objects: ObjectStore<NodeItemStore>,
        known: Option<Versioning>,
    ) -> S3Result<Deletion> {
        let Self { name, version, condition } = self;
        let is_versioned = async || match known {
            Some(versioning) => S3Result::Ok(versioning == Versioning::Enabled),
            None => Ok(versioning::read(request).await? == Versioning::Enabled),
        };
        // Without versioning, `null` names the object itself. If versioning is enabled meanwhile, that adds a marker.
        if let Some(id) = *version
            && (id != VersionId::NULL || is_versioned().await?)
        {
            request.caller.require_for(self.access(request, AccessLevel::Admin), DELETE_VERSION)?;
            admit_delete(request, name, Some(id), condition).await?;
            let deleted = Box::pin(objects.delete_version(ObjectPath::new(request.bucket(), name), id, condition));
            return deleted.await.map_err(to_s3_error);
        }
        if let Some(meter) = request.bucket_meter()
            && is_versioned().await?
        {
            return Box::pin(add_marker(request, meter, &objects, name, condition)).await;
        }
        admit_delete(request, name, None, condition).await?;
        objects.delete(ObjectPath::new(request.bucket(), name), condition).await.map_err(to_s3_error)
    }
}

/// An entry of a `DeleteObjects` request.
struct DeleteEntry {
    key: String,
    version_id: Option<String>,
    etag: Option<String>,
}

impl DeleteEntry {
    fn parse(element: XmlElement) -> S3Result<Self> {
        element.fields(|object| {
            object.refuse(&["LastModifiedTime", "Size"])?;
            let version_id = object.text("VersionId")?;
            Ok(Self { key: object.required("Key")?.text()?, version_id, etag: object.text("ETag")? })
        })
    }

    /// Returns the target, if the sender of `request` may write its key.
    fn authorized_target(&self, request: &S3Request) -> S3Result<DeleteTarget> {
        let target = DeleteTarget {
            version: parse_version("VersionId", self.version_id.as_deref())?,
            condition: self.etag.as_deref().map_or(Ok(ObjectCondition::None), etag_condition)?,
            name: object_name(&self.key)?,
        };
        request.caller.require(target.access(request, AccessLevel::Write))?;
        Ok(target)
    }
}

/// A valid and authorized entry of a `DeleteObjects` request.
struct NumberedTarget {
    position: u16,
    target: DeleteTarget,
}

/// The execution of a `DeleteObjects` request.
struct BulkDelete<'a> {
    request: &'a S3Request,
    versioning: Versioning,
    concurrency: usize,
    /// One permit for each entry that may be in progress.
    permits: Semaphore,
    /// The results of the finished entries, by position.
    results: Mutex<BTreeMap<u16, S3Result<Deletion>>>,
}

impl BulkDelete<'_> {
    /// Applies the entries, and stops at the first that finds the owners unavailable. The other keys have the same
    /// owners, and each would wait for them in turn.
    async fn run(&self, entries: &[DeleteEntry]) -> S3Result<()> {
        let mut by_key: BTreeMap<&str, Vec<NumberedTarget>> = BTreeMap::new();
        for (position, entry) in (0..).zip(entries) {
            match entry.authorized_target(self.request) {
                Ok(target) => by_key.entry(&entry.key).or_default().push(NumberedTarget { position, target }),
                Err(error) => self.record(position, Err(error))?,
            }
        }
        let keys: Vec<_> = by_key.into_values().collect();
        let deletes = stream::iter(0..keys.len()).map(|index| self.delete_key(&keys[index]));
        deletes.buffer_unordered(self.concurrency).try_collect().await
    }

    async fn delete_key(&self, entries: &[NumberedTarget]) -> S3Result<()> {
        let runs = entries.chunk_by(|one, next| self.batched_id(one).and(self.batched_id(next)).is_some());
        let batches: Vec<_> = runs.flat_map(|run| run.chunks(REMOVALS_MAX)).collect();
        for batch in batches {
            let results = Box::pin(self.delete_batch(batch)).await;
            let results = results.unwrap_or_else(|error| vec![Some(Err(error)); batch.len()]);
            for (entry, result) in batch.iter().zip(results) {
                let result = match result {
                    Some(result) => result,
                    None => self.delete_alone(entry).await,
                };
                self.record(entry.position, result)?;
            }
        }
        Ok(())
    }

    /// Returns the version that an entry names, if a batch may delete it.
    fn batched_id(&self, entry: &NumberedTarget) -> Option<VersionId> {
        match self.versioning {
            Versioning::Enabled => entry.target.version,
            Versioning::Disabled => None,
        }
    }

    fn batched(&self, entry: &NumberedTarget) -> Option<ConditionalDelete> {
        let version = VersionDelete { id: self.batched_id(entry)?, invocation: self.invocation(entry) };
        Some(ConditionalDelete { version, condition: entry.target.condition.clone() })
    }

    /// Deletes versions of one key together. Returns `None` for each entry that must be applied alone.
    async fn delete_batch(&self, batch: &[NumberedTarget]) -> S3Result<Vec<Option<S3Result<Deletion>>>> {
        let request = self.request;
        let [NumberedTarget { target: first, .. }, _, ..] = batch else { return Ok(vec![None]) };
        request.caller.require_for(first.access(request, AccessLevel::Admin), DELETE_VERSION)?;
        let _permits = self.acquire(batch.len()).await;
        let deletes: Vec<_> = batch.iter().filter_map(|entry| self.batched(entry)).collect();
        admit_batch(request, &first.name, &deletes).await?;
        let path = ObjectPath::new(request.bucket(), &first.name);
        let results = request.objects().delete_versions_if(path, &deletes).await.map_err(to_s3_error)?;
        Ok(results.into_iter().map(|result| result.map(|decided| decided.map_err(to_s3_error))).collect())
    }

    async fn delete_alone(&self, entry: &NumberedTarget) -> S3Result<Deletion> {
        let _permit = self.acquire(1).await;
        let objects = self.request.objects().with_invocation(self.invocation(entry));
        entry.target.delete(self.request, objects, Some(self.versioning)).await
    }

    /// A request may list one key several times, with different versions or conditions.
    fn invocation(&self, entry: &NumberedTarget) -> Option<Invocation> {
        self.request.invocation.map(|invocation| invocation.scoped(&entry.position.to_be_bytes()))
    }

    async fn acquire(&self, entries: usize) -> SemaphorePermit<'_> {
        let permits = u32::try_from(entries.min(self.concurrency)).expect("the concurrency is small");
        self.permits.acquire_many(permits).await.expect("the semaphore is never closed")
    }

    /// Stores the result of an entry, or returns it if it ends the request.
    fn record(&self, position: u16, result: S3Result<Deletion>) -> S3Result<()> {
        match result {
            Err(error) if error.code == S3ErrorCode::ServiceUnavailable => return Err(error),
            result => self.results.lock().insert(position, result),
        };
        Ok(())
    }
}

/// Deletes an object or a version. Without `If-Match`, succeeds even if that does not exist.
pub(crate) async fn delete(request: &S3Request) -> S3Result<Response> {
    let version = requested_version(request)?;
    let target = DeleteTarget { name: request.key().clone(), version, condition: write_condition(&request.headers)? };
    let mut response = response::empty(StatusCode::NO_CONTENT);
    match target.delete(request, request.objects(), None).await? {
        Deletion::Marker(marker) => set_marker(response.headers_mut(), marker),
        Deletion::Absent | Deletion::Removed => set_version(response.headers_mut(), version),
    }
    Ok(response)
}

/// Deletes the objects that the body lists, and reports a result for each. A malformed body deletes nothing.
pub(crate) async fn delete_many(request: &S3Request) -> S3Result<Response> {
    let document = request.xml("Delete").await?;
    let (objects, is_quiet) =
        document.fields(|delete| Ok((delete.all("Object"), delete.value("Quiet")? == Some(true))))?;
    if !(1..=DELETE_OBJECTS_MAX).contains(&objects.len()) {
        return Err(malformed(format!("the request lists {} objects; list 1 to {DELETE_OBJECTS_MAX}", objects.len())));
    }
    let entries = objects.into_iter().map(DeleteEntry::parse).collect::<S3Result<Vec<_>>>()?;
    let versioning = versioning::read(request).await?;
    request.early_headers.set(HeaderMap::new());
    let bytes = entries.len().min(DELETE_CONCURRENCY).saturating_sub(DELETE_CONCURRENCY_MIN) * ENTRY_BYTES;
    let charge = request.shared.transfers.try_reserve(&request.caller.identity(), bytes, BufferUse::Concurrency);
    let concurrency = if charge.is_some() { DELETE_CONCURRENCY } else { DELETE_CONCURRENCY_MIN };
    let permits = Semaphore::new(concurrency);
    let bulk = BulkDelete { request, versioning, concurrency, permits, results: Mutex::default() };
    if let Err(error) = bulk.run(&entries).await {
        if !request.early_headers.are_sent() {
            return Err(error);
        }
        // A client that expects no `Error` document after status 200 would take it for a result without errors.
        error.record();
        let mut results = bulk.results.lock();
        for (position, _) in (0..).zip(&entries) {
            results.entry(position).or_insert_with(|| Err(error.clone()));
        }
    }
    Ok(delete_result(entries.into_iter().zip(bulk.results.into_inner().into_values()), is_quiet))
}

fn delete_result(results: impl Iterator<Item = (DeleteEntry, S3Result<Deletion>)>, is_quiet: bool) -> Response {
    let mut xml = XmlWriter::new("DeleteResult");
    let mut errors = Vec::new();
    for (DeleteEntry { key, version_id, .. }, result) in results {
        match result {
            Ok(_) if is_quiet => {}
            Ok(deletion) => {
                xml.open("Deleted");
                if let Deletion::Marker(marker) = deletion {
                    xml.text("DeleteMarker", "true").value("DeleteMarkerVersionId", &marker);
                }
                xml.text("Key", &key).optional("VersionId", version_id).close();
            }
            Err(error) => errors.push((error, key, version_id)),
        }
    }
    for (error, key, version_id) in errors {
        xml.open("Error").text("Code", error.code.as_str()).text("Key", &bounded(&key));
        xml.text("Message", &bounded(&error.message)).optional("VersionId", version_id.as_deref().map(bounded)).close();
    }
    xml.respond()
}
