//! The `DeleteObject` and `DeleteObjects` operations.

use axum::http::StatusCode;
use axum::response::Response;
use futures_util::{StreamExt as _, stream};
use quorate_model::objects::ObjectCondition;

use super::check_version_id;
use super::conditions::{etag_condition, write_condition};
use crate::address::object_name;
use crate::error::{S3ErrorCode, S3Result, to_s3_error};
use crate::request::S3Request;
use crate::response;
use crate::transfer::storage_quota::admit_delete;
use crate::xml::{XmlElement, malformed};
use crate::xml_writer::XmlWriter;

/// The number of objects that a `DeleteObjects` request deletes concurrently.
const DELETE_CONCURRENCY: usize = 8;
/// Maximum number of objects in a `DeleteObjects` request, as in AWS.
const DELETE_OBJECTS_MAX: usize = 1000;

/// An entry of a `DeleteObjects` request.
struct Deletion {
    key: String,
    version_id: Option<String>,
    etag: Option<String>,
}

impl Deletion {
    fn parse(element: XmlElement) -> S3Result<Self> {
        element.fields(|object| {
            object.refuse(&["LastModifiedTime", "Size"])?;
            let version_id = object.text("VersionId")?.filter(|id| !id.is_empty());
            Ok(Self { key: object.required("Key")?.text()?, version_id, etag: object.text("ETag")? })
        })
    }

    async fn apply(&self, request: &S3Request, position: u16) -> S3Result<()> {
        check_version_id(self.version_id.as_deref())?;
        let condition = self.etag.as_deref().map_or(Ok(ObjectCondition::None), etag_condition)?;
        let name = object_name(&self.key)?;
        admit_delete(request, &name, &condition).await?;
        // A request may list one key several times, with different conditions.
        let invocation = request.invocation.map(|invocation| invocation.scoped(&position.to_be_bytes()));
        let objects = request.objects().with_invocation(invocation);
        objects.delete(request.bucket(), &name, &condition).await.map(drop).map_err(to_s3_error)
    }
}

/// Deletes an object. Without `If-Match`, succeeds even if the object does not exist.
pub(crate) async fn delete(request: &S3Request) -> S3Result<Response> {
    let condition = write_condition(&request.headers)?;
    admit_delete(request, request.key(), &condition).await?;
    request.objects().delete(request.bucket(), request.key(), &condition).await.map_err(to_s3_error)?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}

/// Deletes the objects that the body lists, and reports a result for each. A malformed body deletes nothing.
pub(crate) async fn delete_many(request: &S3Request) -> S3Result<Response> {
    let document = request.xml("Delete").await?;
    let (objects, is_quiet) =
        document.fields(|delete| Ok((delete.all("Object"), delete.value("Quiet")? == Some(true))))?;
    if !(1..=DELETE_OBJECTS_MAX).contains(&objects.len()) {
        return Err(malformed(format!("the request lists {} objects; list 1 to {DELETE_OBJECTS_MAX}", objects.len())));
    }
    let deletions = objects.into_iter().map(Deletion::parse).collect::<S3Result<Vec<_>>>()?;
    request.objects().find_bucket(request.bucket()).await.map_err(to_s3_error)?;
    let results = stream::iter((0..).zip(deletions))
        .map(|(position, deletion)| async move { (deletion.apply(request, position).await, deletion) });
    let mut results = results.buffered(DELETE_CONCURRENCY);
    let mut xml = XmlWriter::new("DeleteResult");
    let mut errors = Vec::new();
    while let Some((result, Deletion { key, version_id, .. })) = results.next().await {
        match result {
            Ok(()) if is_quiet => {}
            Ok(()) => {
                xml.open("Deleted").text("Key", &key).optional("VersionId", version_id).close();
            }
            // The other keys have the same owners, and each would wait for them in turn.
            Err(error) if error.code == S3ErrorCode::ServiceUnavailable => return Err(error),
            Err(error) => errors.push((error, key, version_id)),
        }
    }
    for (error, key, version_id) in errors {
        xml.open("Error").text("Code", error.code.as_str()).text("Key", &key).text("Message", &error.message);
        xml.optional("VersionId", version_id).close();
    }
    Ok(xml.respond())
}
