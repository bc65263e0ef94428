//! The `GetObjectAttributes` operation.

use axum::http::StatusCode;
use axum::http::header::LAST_MODIFIED;
use axum::response::Response;
use quorate_frontend::NodeItemStore;
use quorate_model::objects::Object;
use s3s::dto::{self, GetObjectAttributesOutput, GetObjectAttributesParts, ObjectPart, StorageClass};
use s3s::xml::{SerResult, Serialize, SerializeContent as _, Serializer};
use s3s::{S3Result, s3_error};

use super::conditions::{ReadCondition, evaluate_read};
use super::read::open;
use crate::checksum::{Checksum, with_checksum};
use crate::error::{invalid_argument, precondition_failed};
use crate::lists::{PageSize, parse_count};
use crate::request::S3Request;
use crate::response::{self, set_header, to_i64, to_system_time};

const ATTRIBUTES: &str = "x-amz-object-attributes";

/// The response document. Its ETag has no quotes, which `s3s` would add.
#[derive(Default)]
struct AttributesResponse<'a> {
    etag: Option<&'a str>,
    others: GetObjectAttributesOutput,
}

impl Serialize for AttributesResponse<'_> {
    fn serialize<W: std::io::Write>(&self, serializer: &mut Serializer<W>) -> SerResult {
        serializer.element_with_ns("GetObjectAttributesResponse", "http://s3.amazonaws.com/doc/2006-03-01/", |inner| {
            self.etag.map_or(Ok(()), |etag| inner.content("ETag", etag))?;
            self.others.serialize_content(inner)
        })
    }
}

pub(crate) async fn attributes(request: &S3Request) -> S3Result<Response> {
    let names = request.header(ATTRIBUTES).ok_or_else(|| s3_error!(InvalidRequest, "{ATTRIBUTES} is missing"))?;
    let count = |name| parse_count(name, request.header(name));
    let (size, marker) = (PageSize::new(count("x-amz-max-parts")?), count("x-amz-part-number-marker")?.unwrap_or(0));
    let object = open(request).await?;
    let (info, mut document) = (object.info(), AttributesResponse::default());
    for name in names.split(',').map(str::trim) {
        match name {
            "ETag" => document.etag = Some(&info.etag),
            "Checksum" => document.others.checksum = Checksum::of(&info.labels).map(checksum_element),
            "ObjectParts" => document.others.object_parts = parts_element(&object, size, marker),
            "ObjectSize" => document.others.object_size = to_i64(info.size),
            "StorageClass" => document.others.storage_class = Some(StorageClass::from_static(StorageClass::STANDARD)),
            _ => {
                let message = "invalid attribute; use ETag, Checksum, ObjectParts, ObjectSize or StorageClass";
                return Err(invalid_argument(ATTRIBUTES, name, message));
            }
        }
    }
    let mut response = match evaluate_read(&request.headers, info) {
        ReadCondition::Failed(header) => return Err(precondition_failed(header)),
        ReadCondition::NotModified(_) => response::empty(StatusCode::NOT_MODIFIED),
        ReadCondition::Satisfied => response::xml(&document),
    };
    set_header(response.headers_mut(), LAST_MODIFIED, httpdate::fmt_http_date(to_system_time(info.modified)));
    Ok(response)
}

/// Converts an object's checksum. Only in this operation, AWS omits the part count of a composite checksum.
fn checksum_element(checksum: Checksum<'_>) -> dto::Checksum {
    let element = dto::Checksum { checksum_type: Some(checksum.type_element()), ..Default::default() };
    with_checksum!(element, checksum.value.split('-').next().map(|value| Checksum { value, ..checksum }))
}

/// Returns the part count of a multipart object. As at AWS, the parts are listed only if they have checksums.
fn parts_element(object: &Object<NodeItemStore>, size: PageSize, marker: i32) -> Option<GetObjectAttributesParts> {
    let (parts, checksums) = (object.parts()?, object.part_checksums());
    let total_parts_count = i32::try_from(parts.len()).ok();
    let Some(checksum) = Checksum::of(&object.info().labels).filter(|_| !checksums.is_empty()) else {
        return Some(GetObjectAttributesParts { total_parts_count, ..Default::default() });
    };
    let mut rest = (1..).zip(parts.iter().zip(checksums)).filter(|(number, _)| *number > marker);
    let entries = rest.by_ref().take(size.limit).map(|(number, (part, value))| {
        let entry = ObjectPart { part_number: Some(number), size: to_i64(part.size), ..Default::default() };
        with_checksum!(entry, Some(Checksum { value, ..checksum }))
    });
    let page: Vec<_> = entries.collect();
    Some(GetObjectAttributesParts {
        total_parts_count,
        max_parts: Some(size.requested),
        part_number_marker: Some(marker),
        next_part_number_marker: page.last().map_or(Some(marker), |part| part.part_number),
        is_truncated: Some(rest.next().is_some() && !page.is_empty()),
        parts: Some(page),
    })
}
