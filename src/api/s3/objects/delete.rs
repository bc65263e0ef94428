//! The `DeleteObject` and `DeleteObjects` operations.
//!
//! A delete with a version ID destroys that version, so it needs `admin`. Any other delete in a versioned bucket only
//! adds a marker.

use axum::http::StatusCode;
use axum::response::Response;
use futures_util::{StreamExt as _, stream};
use quorate_frontend::NodeItemStore;
use quorate_model::objects::{Deletion, ObjectCondition, ObjectName, ObjectPath, ObjectStore, VersionId, Versioning};

use super::conditions::{etag_condition, write_condition};
use super::versions::{parse_version, requested_version, set_marker, set_version};
use crate::address::object_name;
use crate::buckets::versioning;
use crate::error::{S3ErrorCode, S3Result, to_s3_error};
use crate::error_xml::bounded;
use crate::request::S3Request;
use crate::response;
use crate::transfer::storage_quota::{add_marker, admit_delete};
use crate::xml::{XmlElement, malformed};
use crate::xml_writer::XmlWriter;

/// The number of objects that a `DeleteObjects` request deletes concurrently.
const DELETE_CONCURRENCY: usize = 8;
/// Maximum number of objects in a `DeleteObjects` request, as in AWS.
const DELETE_OBJECTS_MAX: usize = 1000;

/// The object or version that a request deletes.
struct DeleteTarget {
    name: ObjectName,
    version: Option<VersionId>,
    condition: ObjectCondition,
}

impl DeleteTarget {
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
            request.caller.require_admin(request.bucket(), "delete a version by its ID")?;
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

    async fn apply(&self, request: &S3Request, position: u16, versioning: Versioning) -> S3Result<Deletion> {
        let target = DeleteTarget {
            version: parse_version("VersionId", self.version_id.as_deref())?,
            condition: self.etag.as_deref().map_or(Ok(ObjectCondition::None), etag_condition)?,
            name: object_name(&self.key)?,
        };
        // A request may list one key several times, with different versions or conditions.
        let invocation = request.invocation.map(|invocation| invocation.scoped(&position.to_be_bytes()));
        target.delete(request, request.objects().with_invocation(invocation), Some(versioning)).await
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
    let results = stream::iter((0..).zip(entries))
        .map(|(position, entry)| async move { (entry.apply(request, position, versioning).await, entry) });
    let mut results = results.buffered(DELETE_CONCURRENCY);
    let mut xml = XmlWriter::new("DeleteResult");
    let mut errors = Vec::new();
    while let Some((result, DeleteEntry { key, version_id, .. })) = results.next().await {
        match result {
            Ok(_) if is_quiet => {}
            Ok(deletion) => {
                xml.open("Deleted");
                if let Deletion::Marker(marker) = deletion {
                    xml.text("DeleteMarker", "true").value("DeleteMarkerVersionId", &marker);
                }
                xml.text("Key", &key).optional("VersionId", version_id).close();
            }
            // The other keys have the same owners, and each would wait for them in turn.
            Err(error) if error.code == S3ErrorCode::ServiceUnavailable => return Err(error),
            Err(error) => errors.push((error, key, version_id)),
        }
    }
    for (error, key, version_id) in errors {
        xml.open("Error").text("Code", error.code.as_str()).text("Key", &bounded(&key));
        xml.text("Message", &bounded(&error.message)).optional("VersionId", version_id.as_deref().map(bounded)).close();
    }
    Ok(xml.respond())
}
