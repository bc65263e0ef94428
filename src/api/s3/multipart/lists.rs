//! The `ListParts` and `ListMultipartUploads` operations.

use axum::response::Response;
use quorate_model::objects::{ChecksumMode, PartListing, UploadListOptions};
use quorate_protocol::types::WallTime;

use super::{format_id, parse_id, requested_id, require_upload};
use crate::checksum::{Checksum, type_name};
use crate::error::{S3Result, invalid_argument, to_s3_error};
use crate::lists::{KeyEncoding, PageSize, parse_count};
use crate::request::S3Request;
use crate::xml_writer::XmlWriter;

pub(crate) async fn list_parts(request: &S3Request) -> S3Result<Response> {
    let id = requested_id(request);
    let size = PageSize::parse(&request.query, "max-parts")?;
    let marker = parse_count("part-number-marker", request.query.get("part-number-marker"))?.unwrap_or(0);
    let upload = require_upload(request).await?;
    let after = u16::try_from(marker).unwrap_or(u16::MAX);
    let listing = request.objects().list_parts(&upload, after, size.limit).await;
    let PartListing { parts: page, is_truncated } = listing.map_err(to_s3_error)?;
    let mut xml = XmlWriter::new("ListPartsResult");
    xml.text("Bucket", request.bucket().as_str());
    write_mode(&mut xml, upload.checksum.as_ref());
    xml.account("Initiator").value("IsTruncated", &(is_truncated && !page.is_empty()));
    xml.text("Key", &upload.name).value("MaxParts", &size.requested);
    xml.value("NextPartNumberMarker", &page.last().map_or(marker, |part| part.number.into()));
    xml.account("Owner").value("PartNumberMarker", &marker);
    for part in page {
        let checksum = upload.checksum.as_ref().and_then(|mode| Checksum::find(&part.checksums, &mode.algorithm));
        xml.open("Part").checksum(checksum).etag(&part.etag).time("LastModified", WallTime::from_millis(part.modified));
        xml.value("PartNumber", &part.number).value("Size", &part.extent.size).close();
    }
    Ok(xml.text("StorageClass", upload.multipart.unwrap_or_default().storage_class()).text("UploadId", id).respond())
}

pub(crate) async fn list_uploads(request: &S3Request) -> S3Result<Response> {
    let query = &request.query;
    let encoding = KeyEncoding::parse(query)?;
    let size = PageSize::parse(query, "max-uploads")?;
    let [prefix, delimiter, after_name] =
        ["prefix", "delimiter", "key-marker"].map(|parameter| query.get(parameter).unwrap_or(""));
    // AWS defines that the upload ID has no effect without a key.
    let id_marker = query.get("upload-id-marker").filter(|_| !after_name.is_empty());
    let invalid = |id| invalid_argument("upload-id-marker", id, "invalid upload-id-marker; use NextUploadIdMarker");
    let after_upload = id_marker.map(|id| parse_id(id).ok_or_else(|| invalid(id))).transpose()?;
    let options = UploadListOptions { prefix, delimiter, after_name, after_upload, limit: size.limit };
    let page = request.objects().list_uploads(request.bucket(), options).await.map_err(to_s3_error)?;
    let (last_name, last_upload) = page.entries.last().cloned().unwrap_or_default();
    let mut uploads = Vec::new();
    let mut groups = Vec::new();
    for (name, upload) in page.entries {
        match upload {
            Some(upload) => uploads.push((name, upload)),
            None => groups.push(name),
        }
    }
    let mut xml = XmlWriter::new("ListMultipartUploadsResult");
    xml.text("Bucket", request.bucket().as_str());
    encoding.write_common_prefixes(&mut xml, &groups);
    xml.optional("Delimiter", encoding.parameter(query, "delimiter")).optional("EncodingType", encoding.name());
    xml.value("IsTruncated", &(page.is_truncated && size.limit > 0)).text("KeyMarker", &encoding.encode(after_name));
    xml.value("MaxUploads", &size.requested).text("NextKeyMarker", &encoding.encode(&last_name));
    xml.text("NextUploadIdMarker", &last_upload.map_or_default(|upload| format_id(upload.id)));
    xml.text("Prefix", &encoding.encode(prefix)).text("UploadIdMarker", id_marker.unwrap_or_default());
    for (name, upload) in uploads {
        write_mode(xml.open("Upload"), upload.checksum.as_ref());
        xml.time("Initiated", WallTime::from_millis(upload.created)).account("Initiator");
        xml.text("Key", &encoding.encode(&name)).account("Owner").text("StorageClass", &upload.storage_class);
        xml.text("UploadId", &format_id(upload.id)).close();
    }
    Ok(xml.respond())
}

fn write_mode(xml: &mut XmlWriter, mode: Option<&ChecksumMode>) {
    if let Some(ChecksumMode { algorithm, checksum_type }) = mode {
        xml.text("ChecksumAlgorithm", &algorithm.to_uppercase()).text("ChecksumType", type_name(*checksum_type));
    }
}
