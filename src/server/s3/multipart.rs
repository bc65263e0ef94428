//! S3 multipart upload operations.

use std::fmt::Display;
use std::io;

use futures_util::TryStreamExt as _;
use quorate_model::objects::{PARTS_MAX, PartSelection, Upload};
use quorate_protocol::types::WallTime;
use s3s::dto::{
    AbortMultipartUploadInput, AbortMultipartUploadOutput, CompleteMultipartUploadInput, CompleteMultipartUploadOutput,
    CompletedPart, CopyPartResult, CreateMultipartUploadInput, CreateMultipartUploadOutput, ListMultipartUploadsInput,
    ListMultipartUploadsOutput, ListPartsInput, ListPartsOutput, MultipartUpload, Part, Range, UploadPartCopyInput,
    UploadPartCopyOutput, UploadPartInput, UploadPartOutput,
};
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result, s3_error};

use super::checksum::{BodyHasher, ExpectedChecksums, checksum_header, multipart_etag};
use super::conditions::write_condition;
use super::error::{no_such_upload, to_s3_error, to_upload_error};
use super::handler::{S3Handler, bucket_name, caller, etag, parse_names, to_i64, to_timestamp};
use super::lists::{KeyEncoding, PAGE_SIZE_MAX, page_limit};
use super::objects::{Preconditions, body_stream, parse_labels};
use super::{complete_multipart, error_xml};

/// Parses a hexadecimal upload ID. A malformed ID is reported as `NoSuchUpload`.
fn upload_id(text: &str) -> S3Result<u128> {
    let id = u128::from_str_radix(text, 16);
    id.map_err(|_| no_such_upload(text))
}

fn part_number(number: i32) -> S3Result<u16> {
    let valid = u16::try_from(number).ok().filter(|number| (1..=PARTS_MAX).contains(number));
    valid.ok_or_else(|| {
        let text = format!("Part number must be an integer between 1 and {PARTS_MAX}, inclusive");
        let details: [(_, &dyn Display); 2] = [("ArgumentName", &"partNumber"), ("ArgumentValue", &number)];
        error_xml::error(S3ErrorCode::InvalidArgument, &text, &details)
    })
}

impl S3Handler {
    pub(super) async fn create_upload(
        &self,
        request: S3Request<CreateMultipartUploadInput>,
    ) -> S3Result<S3Response<CreateMultipartUploadOutput>> {
        let input = &request.input;
        let (bucket, name) = parse_names(&input.bucket, &input.key)?;
        let labels = parse_labels(&request.headers)?;
        let id = self.objects(&request)?.create_upload((&bucket, &name), labels, "").await.map_err(to_s3_error)?;
        Ok(S3Response::new(CreateMultipartUploadOutput {
            bucket: Some(input.bucket.clone()),
            key: Some(input.key.clone()),
            upload_id: Some(format!("{id:032x}")),
            ..Default::default()
        }))
    }

    pub(super) async fn put_part(
        &self,
        mut request: S3Request<UploadPartInput>,
    ) -> S3Result<S3Response<UploadPartOutput>> {
        let (bucket, name) = parse_names(&request.input.bucket, &request.input.key)?;
        let (upload, number) = (upload_id(&request.input.upload_id)?, part_number(request.input.part_number)?);
        let expected = ExpectedChecksums::from_request(&request.headers, request.trailing_headers.clone());
        let hasher = BodyHasher::new(&expected);
        let (body, objects) = (hasher.wrap(request.input.body.take()), self.objects(&request)?);
        let part = objects.put_part((&bucket, &name, upload), number, body, || hasher.finish(&expected)).await;
        let output = UploadPartOutput {
            e_tag: Some(etag(part.map_err(to_upload_error(&request.input.upload_id))?.etag)),
            ..Default::default()
        };
        Ok(S3Response::with_headers(output, expected.response_headers()))
    }

    pub(super) async fn copy_part(
        &self,
        request: S3Request<UploadPartCopyInput>,
    ) -> S3Result<S3Response<UploadPartCopyOutput>> {
        let input = &request.input;
        let (bucket, name) = parse_names(&input.bucket, &input.key)?;
        let (upload, number) = (upload_id(&input.upload_id)?, part_number(input.part_number)?);
        let conditions = Preconditions {
            if_match: input.copy_source_if_match.as_ref(),
            if_none_match: input.copy_source_if_none_match.as_ref(),
            if_modified_since: input.copy_source_if_modified_since.as_ref(),
            if_unmodified_since: input.copy_source_if_unmodified_since.as_ref(),
        };
        let source = self.open_copy_source(&request, &input.copy_source, &conditions).await?;
        let size = source.info().size;
        let range = match &input.copy_source_range {
            None => 0..size,
            Some(range) => {
                let parsed = Range::parse(range);
                parsed
                    .map_err(|_| s3_error!(InvalidArgument, "invalid byte range {range:?} in x-amz-copy-source-range"))?
                    .check(size)?
            }
        };
        // Compute all CRCs, because the completion request may declare a full-object checksum of any of these types.
        let expected = ExpectedChecksums::for_copy(["crc32", "crc32c", "crc64nvme"].map(checksum_header));
        let hasher = BodyHasher::new(&expected);
        let (hasher_clone, objects) = (hasher.clone(), self.objects(&request)?);
        let body =
            body_stream(caller(&request)?.clone(), source, range).inspect_ok(move |bytes| hasher_clone.update(bytes));
        let part = objects.put_part((&bucket, &name, upload), number, body, || hasher.finish(&expected)).await;
        let result = CopyPartResult {
            e_tag: Some(etag(part.map_err(to_upload_error(&input.upload_id))?.etag)),
            last_modified: Some(to_timestamp(self.shared.clock.now().wall_time)),
            ..Default::default()
        };
        Ok(S3Response::new(UploadPartCopyOutput { copy_part_result: Some(result), ..Default::default() }))
    }

    pub(super) async fn complete(
        &self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> S3Result<S3Response<CompleteMultipartUploadOutput>> {
        let input = &request.input;
        let (bucket, name) = parse_names(&input.bucket, &input.key)?;
        let parts = input.multipart_upload.as_ref().and_then(|upload| upload.parts.as_ref());
        let selected = |part: &CompletedPart| {
            let number =
                part.part_number.ok_or_else(|| s3_error!(MalformedXML, "a part in the request has no PartNumber"))?;
            let etag = part.e_tag.as_ref().map(|etag| etag.value().to_owned());
            Ok(PartSelection { number: part_number(number)?, etag })
        };
        let selected = parts.into_iter().flatten().map(selected).collect::<S3Result<Vec<_>>>()?;
        if selected.is_empty() {
            return Err(error_xml::error(S3ErrorCode::MalformedXML, error_xml::MALFORMED_XML, &[]));
        }
        let upload = (&bucket, &name, upload_id(&input.upload_id)?);
        let (objects, condition) = (self.objects(&request)?, write_condition(&request.headers)?);
        let completion = objects.complete(upload, &condition, &selected, |parts| {
            complete_multipart::check(&request.headers, input, parts).map_err(io::Error::other)?;
            Ok(multipart_etag(parts.iter().map(|part| part.etag.as_str())))
        });
        Ok(S3Response::new(CompleteMultipartUploadOutput {
            bucket: Some(input.bucket.clone()),
            key: Some(input.key.clone()),
            location: Some(format!("/{}/{}", input.bucket, input.key)),
            e_tag: Some(etag(completion.await.map_err(to_upload_error(&input.upload_id))?.etag)),
            ..Default::default()
        }))
    }

    pub(super) async fn abort(
        &self,
        request: S3Request<AbortMultipartUploadInput>,
    ) -> S3Result<S3Response<AbortMultipartUploadOutput>> {
        let (bucket, name) = parse_names(&request.input.bucket, &request.input.key)?;
        let upload = upload_id(&request.input.upload_id)?;
        let aborted = self.objects(&request)?.abort(&bucket, &name, upload).await;
        aborted.map_err(to_upload_error(&request.input.upload_id))?;
        Ok(S3Response::new(AbortMultipartUploadOutput::default()))
    }

    pub(super) async fn list_parts(&self, request: S3Request<ListPartsInput>) -> S3Result<S3Response<ListPartsOutput>> {
        let input = &request.input;
        let (bucket, name) = parse_names(&input.bucket, &input.key)?;
        let parts = self.objects(&request)?.parts(&bucket, &name, upload_id(&input.upload_id)?).await;
        let parts = parts.map_err(to_upload_error(&input.upload_id))?;
        let marker = input.part_number_marker.unwrap_or(0);
        let mut rest = parts.into_iter().filter(|part| i32::from(part.number) > marker);
        let page: Vec<_> = rest.by_ref().take(page_limit(input.max_parts, "max-parts")?).collect();
        let is_truncated = rest.next().is_some() && !page.is_empty();
        let last = page.last().map_or(marker, |part| i32::from(part.number));
        let entries = page.into_iter().map(|part| Part {
            part_number: Some(i32::from(part.number)),
            size: to_i64(part.extent.size),
            e_tag: Some(etag(part.etag)),
            last_modified: Some(to_timestamp(WallTime::from_millis(part.modified))),
            ..Default::default()
        });
        Ok(S3Response::new(ListPartsOutput {
            bucket: Some(input.bucket.clone()),
            key: Some(input.key.clone()),
            upload_id: Some(input.upload_id.clone()),
            max_parts: Some(input.max_parts.unwrap_or(PAGE_SIZE_MAX)),
            part_number_marker: Some(marker),
            next_part_number_marker: Some(last),
            is_truncated: Some(is_truncated),
            parts: Some(entries.collect()),
            ..Default::default()
        }))
    }

    pub(super) async fn uploads(
        &self,
        request: S3Request<ListMultipartUploadsInput>,
    ) -> S3Result<S3Response<ListMultipartUploadsOutput>> {
        let input = &request.input;
        if input.delimiter.as_ref().is_some_and(|delimiter| !delimiter.is_empty()) {
            return Err(s3_error!(NotImplemented, "delimiter is not supported when listing multipart uploads"));
        }
        let encoding = KeyEncoding::parse(input.encoding_type.as_ref())?;
        let mut all = self.objects(&request)?.uploads(&bucket_name(&input.bucket)?).await.map_err(to_s3_error)?;
        all.sort_unstable_by(|one, other| (&one.name, one.id).cmp(&(&other.name, other.id)));
        let id = input.upload_id_marker.as_ref().map(|id| upload_id(id)).transpose()?.unwrap_or(u128::MAX);
        let is_after_marker = |upload: &Upload| {
            input.key_marker.as_ref().is_none_or(|marker| (upload.name.as_str(), upload.id) > (marker.as_str(), id))
        };
        let prefix = input.prefix.clone().unwrap_or_default();
        let mut rest = all.into_iter().filter(|upload| upload.name.starts_with(&prefix) && is_after_marker(upload));
        let page: Vec<_> = rest.by_ref().take(page_limit(input.max_uploads, "max-uploads")?).collect();
        let next = page.last().filter(|_| rest.next().is_some());
        let entries = page.iter().map(|upload| MultipartUpload {
            key: Some(encoding.encode(&upload.name)),
            upload_id: Some(format!("{:032x}", upload.id)),
            initiated: Some(to_timestamp(WallTime::from_millis(upload.created))),
            ..Default::default()
        });
        Ok(S3Response::new(ListMultipartUploadsOutput {
            bucket: Some(input.bucket.clone()),
            prefix: Some(encoding.encode(&prefix)),
            key_marker: Some(input.key_marker.clone().unwrap_or_default()),
            upload_id_marker: Some(input.upload_id_marker.clone().unwrap_or_default()),
            encoding_type: input.encoding_type.clone(),
            max_uploads: Some(input.max_uploads.unwrap_or(PAGE_SIZE_MAX)),
            is_truncated: Some(next.is_some()),
            next_key_marker: next.map(|upload| encoding.encode(&upload.name)),
            next_upload_id_marker: next.map(|upload| format!("{:032x}", upload.id)),
            uploads: Some(entries.collect()),
            ..Default::default()
        }))
    }
}
