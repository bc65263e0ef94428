//! The `ListParts` and `ListMultipartUploads` operations.

use axum::response::Response;
use quorate_model::objects::{ChecksumMode, ListedUpload, UploadListOptions};
use quorate_protocol::types::WallTime;
use s3s::S3Result;
use s3s::dto::{
    ChecksumAlgorithm, ChecksumType, Initiator, ListMultipartUploadsOutput, ListPartsOutput, MultipartUpload, Owner,
    Part, StorageClass,
};

use super::{format_id, parse_id, requested_id, require_upload};
use crate::buckets::owner;
use crate::checksum::{Checksum, type_name, with_checksum};
use crate::error::{invalid_argument, to_s3_error, to_upload_error};
use crate::lists::{KeyEncoding, PageSize, parse_count};
use crate::request::S3Request;
use crate::response::{self, to_i64, to_timestamp};

pub(crate) async fn list_parts(request: &S3Request) -> S3Result<Response> {
    let (id, size) = (requested_id(request), PageSize::parse(&request.query, "max-parts")?);
    let marker = parse_count("part-number-marker", request.query.get("part-number-marker"))?.unwrap_or(0);
    let upload = require_upload(request).await?;
    let parts = request.objects().parts(request.bucket(), request.key(), upload.id).await;
    let mut rest = parts.map_err(to_upload_error(id))?.into_iter().filter(|part| i32::from(part.number) > marker);
    let entries = rest.by_ref().take(size.limit).map(|part| {
        let entry = Part {
            part_number: Some(part.number.into()),
            size: to_i64(part.extent.size),
            e_tag: Some(response::to_etag(&part.etag)),
            last_modified: Some(to_timestamp(WallTime::from_millis(part.modified))),
            ..Default::default()
        };
        let checksum = upload.checksum.as_ref().and_then(|mode| Checksum::find(&part.checksums, &mode.algorithm));
        with_checksum!(entry, checksum)
    });
    let page: Vec<_> = entries.collect();
    let (checksum_algorithm, checksum_type) = upload.checksum.as_ref().map(mode_elements).unzip();
    Ok(response::xml(&ListPartsOutput {
        bucket: Some(request.bucket().to_string()),
        key: Some(upload.name),
        upload_id: Some(id.to_owned()),
        max_parts: Some(size.requested),
        part_number_marker: Some(marker),
        next_part_number_marker: page.last().map_or(Some(marker), |part| part.part_number),
        is_truncated: Some(rest.next().is_some() && !page.is_empty()),
        parts: Some(page),
        initiator: Some(initiator()),
        owner: Some(owner()),
        storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
        checksum_algorithm,
        checksum_type,
        ..Default::default()
    }))
}

pub(crate) async fn list_uploads(request: &S3Request) -> S3Result<Response> {
    let query = &request.query;
    let (encoding, size) = (KeyEncoding::parse(query)?, PageSize::parse(query, "max-uploads")?);
    let [prefix, delimiter, after_name] = ["prefix", "delimiter", "key-marker"].map(|it| query.get(it).unwrap_or(""));
    // AWS defines that the upload ID has no effect without a key.
    let id_marker = query.get("upload-id-marker").filter(|_| !after_name.is_empty());
    let invalid = |id| invalid_argument("upload-id-marker", id, "invalid upload-id-marker; use NextUploadIdMarker");
    let after_upload = id_marker.map(|id| parse_id(id).ok_or_else(|| invalid(id))).transpose()?;
    let options = UploadListOptions { prefix, delimiter, after_name, after_upload, limit: size.limit };
    let page = request.objects().list_uploads(request.bucket(), options).await.map_err(to_s3_error)?;
    let (last_name, last_upload) = page.entries.last().cloned().unwrap_or_default();
    let (mut uploads, mut groups) = (Vec::new(), Vec::new());
    for (name, upload) in page.entries {
        match upload {
            Some(upload) => uploads.push(upload_element(encoding.encode(&name), &upload)),
            None => groups.push(name),
        }
    }
    Ok(response::xml(&ListMultipartUploadsOutput {
        bucket: Some(request.bucket().to_string()),
        prefix: Some(encoding.encode(prefix)),
        delimiter: encoding.parameter(query, "delimiter"),
        key_marker: Some(encoding.encode(after_name)),
        upload_id_marker: Some(id_marker.unwrap_or_default().to_owned()),
        encoding_type: encoding.element(),
        max_uploads: Some(size.requested),
        is_truncated: Some(page.is_truncated && size.limit > 0),
        next_key_marker: Some(encoding.encode(&last_name)),
        next_upload_id_marker: Some(last_upload.map(|upload| format_id(upload.id)).unwrap_or_default()),
        uploads: Some(uploads),
        common_prefixes: Some(encoding.common_prefixes(&groups)),
        ..Default::default()
    }))
}

fn upload_element(key: String, upload: &ListedUpload) -> MultipartUpload {
    let (checksum_algorithm, checksum_type) = upload.checksum.as_ref().map(mode_elements).unzip();
    MultipartUpload {
        key: Some(key),
        upload_id: Some(format_id(upload.id)),
        initiated: Some(to_timestamp(WallTime::from_millis(upload.created))),
        initiator: Some(initiator()),
        owner: Some(owner()),
        storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
        checksum_algorithm,
        checksum_type,
    }
}

fn mode_elements(mode: &ChecksumMode) -> (ChecksumAlgorithm, ChecksumType) {
    (mode.algorithm.to_uppercase().into(), ChecksumType::from_static(type_name(mode.checksum_type)))
}

fn initiator() -> Initiator {
    let Owner { display_name, id } = owner();
    Initiator { display_name, id }
}
