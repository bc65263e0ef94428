//! The `ListObjects` and `ListObjectsV2` operations.

use std::fmt::Display;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_model::objects::{ListOptions, ObjectInfo, ObjectLabels, ObjectListing};
use s3s::dto::{
    ChecksumAlgorithm, CommonPrefix, ETag, EncodingType, ListObjectsInput, ListObjectsOutput, ListObjectsV2Input,
    ListObjectsV2Output, Object, ObjectStorageClass,
};
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result, s3_error};

use super::buckets::owner;
use super::checksum::checksum_name;
use super::error::to_s3_error;
use super::error_xml;
use super::handler::{S3Handler, bucket_name, to_i64, to_timestamp};

/// The default and maximum number of entries in one page of a listing.
pub(super) const PAGE_SIZE_MAX: i32 = 1000;
/// The prefix of a decoded continuation token, which precedes the start key of the next page.
const TOKEN_PREFIX: &[u8] = b"from:";
/// The characters that `encoding-type=url` escapes: all except `/` and the unreserved URL characters.
const URL_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~').remove(b'/');

/// The encoding of object keys in a listing. Clients can request URL encoding, since XML cannot represent every key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KeyEncoding {
    is_encoded: bool,
}

impl KeyEncoding {
    pub(super) fn parse(requested: Option<&EncodingType>) -> S3Result<Self> {
        match requested.map(EncodingType::as_str) {
            None => Ok(Self { is_encoded: false }),
            Some(EncodingType::URL) => Ok(Self { is_encoded: true }),
            Some(other) => {
                Err(s3_error!(InvalidArgument, "invalid encoding-type {other:?}: only \"url\" is supported"))
            }
        }
    }

    pub(super) fn encode(self, text: &str) -> String {
        if self.is_encoded { utf8_percent_encode(text, URL_ENCODE_SET).to_string() } else { text.to_owned() }
    }

    pub(super) fn common_prefixes(self, prefixes: &[String]) -> Vec<CommonPrefix> {
        prefixes.iter().map(|group| CommonPrefix { prefix: Some(self.encode(group)) }).collect()
    }

    fn objects(self, objects: &[ObjectInfo], with_owner: bool) -> Vec<Object> {
        let object = |info: &ObjectInfo| Object {
            storage_class: Some(ObjectStorageClass::from_static(ObjectStorageClass::STANDARD)),
            owner: with_owner.then(owner),
            checksum_algorithm: checksum_algorithms(&info.labels),
            key: Some(self.encode(&info.name)),
            size: to_i64(info.size),
            e_tag: Some(ETag::Strong(info.etag.clone())),
            last_modified: Some(to_timestamp(info.modified)),
            ..Default::default()
        };
        objects.iter().map(object).collect()
    }
}

/// Returns the AWS names of the checksum algorithms stored with an object, or `None` if there are none.
fn checksum_algorithms(labels: &ObjectLabels) -> Option<Vec<ChecksumAlgorithm>> {
    let names = labels.headers.keys().filter_map(|name| checksum_name(name));
    let names: Vec<_> = names.map(|name| ChecksumAlgorithm::from(name.to_uppercase())).collect();
    (!names.is_empty()).then_some(names)
}

/// Returns the requested page size, capped at [`PAGE_SIZE_MAX`]. `name` is the query parameter to cite in an error.
pub(super) fn page_limit(requested: Option<i32>, name: &str) -> S3Result<usize> {
    let limit = usize::try_from(requested.unwrap_or(PAGE_SIZE_MAX).min(PAGE_SIZE_MAX));
    limit.map_err(|_| {
        let text = format!("Argument {name} must be an integer between 0 and {}", i32::MAX);
        let details: [(_, &dyn Display); 2] =
            [("ArgumentName", &name), ("ArgumentValue", &requested.unwrap_or_default())];
        error_xml::error(S3ErrorCode::InvalidArgument, &text, &details)
    })
}

impl S3Handler {
    pub(super) async fn list(&self, request: S3Request<ListObjectsInput>) -> S3Result<S3Response<ListObjectsOutput>> {
        let input = &request.input;
        let encoding = KeyEncoding::parse(input.encoding_type.as_ref())?;
        let mut options = list_options(input.prefix.as_ref(), input.delimiter.as_ref(), input.max_keys)?;
        if let Some(marker) = &input.marker {
            options.after.clone_from(marker);
        }
        let page = self.list_page(&request, &input.bucket, &options).await?;
        let encode = |text: &Option<String>| text.as_ref().map(|text| encoding.encode(text));
        Ok(S3Response::new(ListObjectsOutput {
            name: Some(input.bucket.clone()),
            prefix: Some(encoding.encode(&options.prefix)),
            marker: Some(encode(&input.marker).unwrap_or_default()),
            delimiter: encode(&input.delimiter),
            encoding_type: input.encoding_type.clone(),
            max_keys: Some(input.max_keys.unwrap_or(PAGE_SIZE_MAX)),
            is_truncated: Some(page.next.is_some()),
            next_marker: encode(&page.next),
            contents: Some(encoding.objects(&page.objects, true)),
            common_prefixes: Some(encoding.common_prefixes(&page.common_prefixes)),
            ..Default::default()
        }))
    }

    pub(super) async fn list_v2(
        &self,
        request: S3Request<ListObjectsV2Input>,
    ) -> S3Result<S3Response<ListObjectsV2Output>> {
        let input = &request.input;
        let encoding = KeyEncoding::parse(input.encoding_type.as_ref())?;
        let mut options = list_options(input.prefix.as_ref(), input.delimiter.as_ref(), input.max_keys)?;
        match (&input.continuation_token, &input.start_after) {
            (Some(token), _) => {
                let from = URL_SAFE_NO_PAD.decode(token).ok();
                let from = from
                    .as_deref()
                    .and_then(|from| from.strip_prefix(TOKEN_PREFIX))
                    .and_then(|name| String::from_utf8(name.to_vec()).ok());
                options.after = from.ok_or_else(|| {
                    let text = "The continuation token provided is incorrect";
                    error_xml::error(S3ErrorCode::InvalidArgument, text, &[("ArgumentName", &"continuation-token")])
                })?;
            }
            (None, Some(name)) => options.after.clone_from(name),
            (None, None) => {}
        }
        let page = self.list_page(&request, &input.bucket, &options).await?;
        let encode = |text: &Option<String>| text.as_ref().map(|text| encoding.encode(text));
        Ok(S3Response::new(ListObjectsV2Output {
            name: Some(input.bucket.clone()),
            prefix: Some(encoding.encode(&options.prefix)),
            delimiter: encode(&input.delimiter),
            start_after: encode(&input.start_after).filter(|_| input.continuation_token.is_none()),
            encoding_type: input.encoding_type.clone(),
            max_keys: Some(input.max_keys.unwrap_or(PAGE_SIZE_MAX)),
            key_count: i32::try_from(page.objects.len() + page.common_prefixes.len()).ok(),
            continuation_token: input.continuation_token.clone(),
            is_truncated: Some(page.next.is_some()),
            next_continuation_token: page
                .next
                .as_ref()
                .map(|next| URL_SAFE_NO_PAD.encode([TOKEN_PREFIX, next.as_bytes()].concat())),
            contents: Some(encoding.objects(&page.objects, input.fetch_owner == Some(true))),
            common_prefixes: Some(encoding.common_prefixes(&page.common_prefixes)),
            ..Default::default()
        }))
    }

    /// Returns one page of an object listing. A limit of zero yields an empty page that is not marked as truncated.
    async fn list_page<T>(
        &self,
        request: &S3Request<T>,
        bucket: &str,
        options: &ListOptions,
    ) -> S3Result<ObjectListing> {
        let page = self.objects(request)?.list(&bucket_name(bucket)?, options).await.map_err(to_s3_error)?;
        Ok(if options.limit == 0 { ObjectListing::default() } else { page })
    }
}

fn list_options(prefix: Option<&String>, delimiter: Option<&String>, max: Option<i32>) -> S3Result<ListOptions> {
    Ok(ListOptions {
        prefix: prefix.cloned().unwrap_or_default(),
        delimiter: delimiter.cloned().unwrap_or_default(),
        limit: page_limit(max, "max-keys")?,
        ..ListOptions::default()
    })
}
