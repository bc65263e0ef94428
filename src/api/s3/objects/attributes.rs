//! The `GetObjectAttributes` operation.

use axum::http::StatusCode;
use axum::http::header::LAST_MODIFIED;
use axum::response::Response;
use quorate_frontend::NodeItemStore;
use quorate_model::objects::Object;

use super::conditions::{ReadCondition, evaluate_read};
use super::read::open;
use super::versions::{requested_version, set_version};
use crate::checksum::Checksum;
use crate::error::{S3Result, invalid_argument, precondition_failed, s3_error};
use crate::lists::{PageSize, parse_count};
use crate::request::S3Request;
use crate::response::{self, set_header, to_system_time};
use crate::xml_writer::XmlWriter;

pub(crate) const ATTRIBUTES: &str = "x-amz-object-attributes";
const NAMES: [&str; 5] = ["ETag", "Checksum", "ObjectParts", "ObjectSize", "StorageClass"];

pub(crate) async fn attributes(request: &S3Request) -> S3Result<Response> {
    let names = request.header(ATTRIBUTES).ok_or_else(|| s3_error!(InvalidRequest, "{ATTRIBUTES} is missing"))?;
    let count = |name| parse_count(name, request.header(name));
    let size = PageSize::new(count("x-amz-max-parts")?);
    let marker = count("x-amz-part-number-marker")?.unwrap_or(0);
    let object = open(request).await?;
    let info = object.info();
    let names: Vec<_> = names.split(',').map(str::trim).collect();
    if let Some(name) = names.iter().find(|name| !NAMES.contains(name)) {
        let message = "invalid attribute; use ETag, Checksum, ObjectParts, ObjectSize or StorageClass";
        return Err(invalid_argument(ATTRIBUTES, name, message));
    }
    // Only in this operation, AWS omits the quotes of the ETag, and the part count of a composite checksum.
    let mut xml = XmlWriter::new("GetObjectAttributesResponse");
    xml.optional("ETag", names.contains(&"ETag").then_some(&info.etag));
    if names.contains(&"Checksum")
        && let Some(checksum) = Checksum::of(&info.labels)
    {
        xml.open("Checksum").checksum(checksum.value.split('-').next().map(|value| Checksum { value, ..checksum }));
        xml.text("ChecksumType", checksum.type_name()).close();
    }
    if names.contains(&"ObjectParts") {
        write_parts(&mut xml, &object, size, marker);
    }
    xml.optional("ObjectSize", names.contains(&"ObjectSize").then_some(info.size));
    xml.optional("StorageClass", names.contains(&"StorageClass").then_some(info.labels.storage_class()));
    let mut response = match evaluate_read(&request.headers, info) {
        ReadCondition::Failed(header) => return Err(precondition_failed(header)),
        ReadCondition::NotModified(_) => response::empty(StatusCode::NOT_MODIFIED),
        ReadCondition::Satisfied => xml.respond(),
    };
    set_header(response.headers_mut(), LAST_MODIFIED, httpdate::fmt_http_date(to_system_time(info.modified)));
    set_version(response.headers_mut(), info.version.or(requested_version(request)?));
    Ok(response)
}

/// Writes the part count of a multipart object. As at AWS, the parts are listed only if they have checksums.
fn write_parts(xml: &mut XmlWriter, object: &Object<NodeItemStore>, size: PageSize, marker: i32) {
    let Some(parts) = object.parts() else { return };
    let checksums = object.part_checksums();
    xml.open("ObjectParts");
    if !checksums.is_empty()
        && let Some(checksum) = Checksum::of(&object.info().labels)
    {
        let mut rest = (1..).zip(parts.iter().zip(checksums)).filter(|(number, _)| *number > marker);
        let page: Vec<_> = rest.by_ref().take(size.limit).collect();
        xml.value("IsTruncated", &(rest.next().is_some() && !page.is_empty())).value("MaxParts", &size.requested);
        xml.value("NextPartNumberMarker", &page.last().map_or(marker, |(number, _)| *number));
        xml.value("PartNumberMarker", &marker);
        for (number, (part, value)) in page {
            xml.open("Part").checksum(Some(Checksum { value, ..checksum }));
            xml.value("PartNumber", &number).value("Size", &part.size).close();
        }
    }
    xml.value("PartsCount", &parts.len()).close();
}
