//! Objects that come in parts.

use std::fmt::Display;
use std::io;

use futures_util::TryStreamExt as _;
use quorate_model::objects::{Chosen, PARTS_MAX, Upload};
use quorate_protocol::types::WallTime;
use s3s::dto::{
    AbortMultipartUploadInput, AbortMultipartUploadOutput, CompleteMultipartUploadInput, CompleteMultipartUploadOutput,
    CompletedPart, CopyPartResult, CreateMultipartUploadInput, CreateMultipartUploadOutput, ListMultipartUploadsInput,
    ListMultipartUploadsOutput, ListPartsInput, ListPartsOutput, MultipartUpload, Part, Range, UploadPartCopyInput,
    UploadPartCopyOutput, UploadPartInput, UploadPartOutput,
};
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result, s3_error};

use super::checksum::{Announced, Digest, checksum_header, etag_of_parts};
use super::error::{no_such_upload, told, told_of_upload};
use super::handler::{Shop, bucket_name, etag, names, signed, time};
use super::lists::{PAGE, Spelling, limit};
use super::objects::{Conditions, contents, labels_of};
use super::{complete_multipart, error_xml};

/// The number by which an upload is known.
fn upload_id(text: &str) -> S3Result<u128> {
    let id = u128::from_str_radix(text, 16);
    id.map_err(|_| no_such_upload(text))
}

fn part_number(number: i32) -> S3Result<u16> {
    let valid = u16::try_from(number).ok().filter(|number| (1..=PARTS_MAX).contains(number));
    valid.ok_or_else(|| {
        let text = format!("Part number must be an integer between 1 and {PARTS_MAX}, inclusive");
        let about: [(_, &dyn Display); 2] = [("ArgumentName", &"partNumber"), ("ArgumentValue", &number)];
        error_xml::error(S3ErrorCode::InvalidArgument, &text, &about)
    })
}

impl Shop {
    pub(super) async fn begin(
        &self,
        request: S3Request<CreateMultipartUploadInput>,
    ) -> S3Result<S3Response<CreateMultipartUploadOutput>> {
        let input = &request.input;
        let (bucket, name) = names(&input.bucket, &input.key)?;
        let labels = labels_of(&request.headers)?;
        let id = self.objects(&request)?.begin((&bucket, &name), labels, "").await.map_err(told)?;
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
        let (bucket, name) = names(&request.input.bucket, &request.input.key)?;
        let (upload, number) = (upload_id(&request.input.upload_id)?, part_number(request.input.part_number)?);
        let announced = Announced::of(&request.headers, request.trailing_headers.clone());
        let digest = Digest::of(&announced);
        let (body, objects) = (digest.note(request.input.body.take()), self.objects(&request)?);
        let part = objects.put_part((&bucket, &name, upload), number, body, || digest.seal(&announced)).await;
        let output = UploadPartOutput {
            e_tag: Some(etag(part.map_err(told_of_upload(&request.input.upload_id))?.etag)),
            ..Default::default()
        };
        Ok(S3Response::with_headers(output, announced.told()))
    }

    pub(super) async fn copy_part(
        &self,
        request: S3Request<UploadPartCopyInput>,
    ) -> S3Result<S3Response<UploadPartCopyOutput>> {
        let input = &request.input;
        let (bucket, name) = names(&input.bucket, &input.key)?;
        let (upload, number) = (upload_id(&input.upload_id)?, part_number(input.part_number)?);
        let asked = Conditions {
            matches: input.copy_source_if_match.as_ref(),
            matches_not: input.copy_source_if_none_match.as_ref(),
            modified: input.copy_source_if_modified_since.as_ref(),
            unmodified: input.copy_source_if_unmodified_since.as_ref(),
        };
        let source = self.source(&request, &input.copy_source, &asked).await?;
        let size = source.info().size;
        let range = match &input.copy_source_range {
            None => 0..size,
            Some(range) => {
                let parsed = Range::parse(range);
                parsed.map_err(|_| s3_error!(InvalidArgument, "{range:?} is no range of bytes"))?.check(size)?
            }
        };
        // Whoever finishes the upload may name one of these of the whole.
        let announced = Announced::of_copy(["crc32", "crc32c", "crc64nvme"].map(checksum_header));
        let digest = Digest::of(&announced);
        let (noted, objects) = (digest.clone(), self.objects(&request)?);
        let body = contents(source, range).inspect_ok(move |bytes| noted.add(bytes));
        let part = objects.put_part((&bucket, &name, upload), number, body, || digest.seal(&announced)).await;
        let result = CopyPartResult {
            e_tag: Some(etag(part.map_err(told_of_upload(&input.upload_id))?.etag)),
            last_modified: Some(time(self.shared.clock.now().wall)),
            ..Default::default()
        };
        Ok(S3Response::new(UploadPartCopyOutput { copy_part_result: Some(result), ..Default::default() }))
    }

    pub(super) async fn complete(
        &self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> S3Result<S3Response<CompleteMultipartUploadOutput>> {
        let input = &request.input;
        let (bucket, name) = names(&input.bucket, &input.key)?;
        let parts = input.multipart_upload.as_ref().and_then(|upload| upload.parts.as_ref());
        let chosen = |part: &CompletedPart| {
            let number = part.part_number.ok_or_else(|| s3_error!(MalformedXML, "a part has no number"))?;
            let etag = part.e_tag.as_ref().map(|etag| etag.value().to_owned());
            Ok(Chosen { number: part_number(number)?, etag })
        };
        let chosen = parts.into_iter().flatten().map(chosen).collect::<S3Result<Vec<_>>>()?;
        if chosen.is_empty() {
            return Err(error_xml::error(S3ErrorCode::MalformedXML, error_xml::MALFORMED_XML, &[]));
        }
        let upload = (&bucket, &name, upload_id(&input.upload_id)?);
        let objects = self.objects(&request)?;
        let whole = objects.complete(upload, &chosen, |parts| {
            complete_multipart::check(&request.headers, input, parts).map_err(io::Error::other)?;
            Ok(etag_of_parts(parts.iter().map(|part| part.etag.as_str())))
        });
        Ok(S3Response::new(CompleteMultipartUploadOutput {
            bucket: Some(input.bucket.clone()),
            key: Some(input.key.clone()),
            location: Some(format!("/{}/{}", input.bucket, input.key)),
            e_tag: Some(etag(whole.await.map_err(told_of_upload(&input.upload_id))?.etag)),
            ..Default::default()
        }))
    }

    pub(super) async fn abort(
        &self,
        request: S3Request<AbortMultipartUploadInput>,
    ) -> S3Result<S3Response<AbortMultipartUploadOutput>> {
        let (bucket, name) = names(&request.input.bucket, &request.input.key)?;
        let upload = upload_id(&request.input.upload_id)?;
        let aborted = self.objects(&request)?.abort(&bucket, &name, upload).await;
        aborted.map_err(told_of_upload(&request.input.upload_id))?;
        Ok(S3Response::new(AbortMultipartUploadOutput::default()))
    }

    pub(super) async fn list_parts(&self, request: S3Request<ListPartsInput>) -> S3Result<S3Response<ListPartsOutput>> {
        let input = &request.input;
        let (bucket, name) = names(&input.bucket, &input.key)?;
        let parts = self.objects(&request)?.parts(&bucket, &name, upload_id(&input.upload_id)?).await;
        let parts = parts.map_err(told_of_upload(&input.upload_id))?;
        let marker = input.part_number_marker.unwrap_or(0);
        let mut rest = parts.into_iter().filter(|part| i32::from(part.number) > marker);
        let page: Vec<_> = rest.by_ref().take(limit(input.max_parts, "max-parts")?).collect();
        let is_truncated = rest.next().is_some() && !page.is_empty();
        let last = page.last().map_or(marker, |part| i32::from(part.number));
        let shown = page.into_iter().map(|part| Part {
            part_number: Some(i32::from(part.number)),
            size: signed(part.piece.size),
            e_tag: Some(etag(part.etag)),
            last_modified: Some(time(WallTime::from_millis(part.at))),
            ..Default::default()
        });
        Ok(S3Response::new(ListPartsOutput {
            bucket: Some(input.bucket.clone()),
            key: Some(input.key.clone()),
            upload_id: Some(input.upload_id.clone()),
            max_parts: Some(input.max_parts.unwrap_or(PAGE)),
            part_number_marker: Some(marker),
            next_part_number_marker: Some(last),
            is_truncated: Some(is_truncated),
            parts: Some(shown.collect()),
            ..Default::default()
        }))
    }

    pub(super) async fn uploads(
        &self,
        request: S3Request<ListMultipartUploadsInput>,
    ) -> S3Result<S3Response<ListMultipartUploadsOutput>> {
        let input = &request.input;
        if input.delimiter.as_ref().is_some_and(|delimiter| !delimiter.is_empty()) {
            return Err(s3_error!(NotImplemented, "delimiter: uploads are listed one by one"));
        }
        let spelling = Spelling::of(input.encoding_type.as_ref())?;
        let mut all = self.objects(&request)?.uploads(&bucket_name(&input.bucket)?).await.map_err(told)?;
        all.sort_unstable_by(|one, other| (&one.name, one.id).cmp(&(&other.name, other.id)));
        let id = input.upload_id_marker.as_ref().map(|id| upload_id(id)).transpose()?.unwrap_or(u128::MAX);
        let is_behind = |upload: &Upload| {
            input.key_marker.as_ref().is_none_or(|marker| (upload.name.as_str(), upload.id) > (marker.as_str(), id))
        };
        let prefix = input.prefix.clone().unwrap_or_default();
        let mut rest = all.into_iter().filter(|upload| upload.name.starts_with(&prefix) && is_behind(upload));
        let page: Vec<_> = rest.by_ref().take(limit(input.max_uploads, "max-uploads")?).collect();
        let next = page.last().filter(|_| rest.next().is_some());
        let shown = page.iter().map(|upload| MultipartUpload {
            key: Some(spelling.spell(&upload.name)),
            upload_id: Some(format!("{:032x}", upload.id)),
            initiated: Some(time(WallTime::from_millis(upload.began))),
            ..Default::default()
        });
        Ok(S3Response::new(ListMultipartUploadsOutput {
            bucket: Some(input.bucket.clone()),
            prefix: Some(spelling.spell(&prefix)),
            key_marker: Some(input.key_marker.clone().unwrap_or_default()),
            upload_id_marker: Some(input.upload_id_marker.clone().unwrap_or_default()),
            encoding_type: input.encoding_type.clone(),
            max_uploads: Some(input.max_uploads.unwrap_or(PAGE)),
            is_truncated: Some(next.is_some()),
            next_key_marker: next.map(|upload| spelling.spell(&upload.name)),
            next_upload_id_marker: next.map(|upload| format!("{:032x}", upload.id)),
            uploads: Some(shown.collect()),
            ..Default::default()
        }))
    }
}
