//! Lists of objects, in both forms.

use std::fmt::Display;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_model::objects::{Info, Labels, Listing, ObjectSelection};
use s3s::dto::{
    ChecksumAlgorithm, CommonPrefix, ETag, EncodingType, ListObjectsInput, ListObjectsOutput, ListObjectsV2Input,
    ListObjectsV2Output, Object, ObjectStorageClass,
};
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result, s3_error};

use super::buckets::owner;
use super::checksum::checksum_name;
use super::error::told;
use super::error_xml;
use super::handler::{Shop, bucket_name, signed, time};

/// Names of a page at most, and when nothing is said.
pub(super) const PAGE: i32 = 1000;
/// How a continuation token begins, before it says where the page does.
const TOKEN: &[u8] = b"from:";
/// What may stand in a list as it is.
const PLAIN: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~').remove(b'/');

/// How names are written: some have letters that XML cannot say, so clients may ask for them as in addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Spelling {
    is_encoded: bool,
}

impl Spelling {
    pub(super) fn of(asked: Option<&EncodingType>) -> S3Result<Self> {
        match asked.map(EncodingType::as_str) {
            None => Ok(Self { is_encoded: false }),
            Some(EncodingType::URL) => Ok(Self { is_encoded: true }),
            Some(other) => Err(s3_error!(InvalidArgument, "encoding-type = {other:?}: the only one is url")),
        }
    }

    pub(super) fn spell(self, text: &str) -> String {
        if self.is_encoded { utf8_percent_encode(text, PLAIN).to_string() } else { text.to_owned() }
    }

    pub(super) fn groups(self, groups: &[String]) -> Vec<CommonPrefix> {
        groups.iter().map(|group| CommonPrefix { prefix: Some(self.spell(group)) }).collect()
    }

    fn objects(self, objects: &[Info], with_owner: bool) -> Vec<Object> {
        let object = |info: &Info| Object {
            storage_class: Some(ObjectStorageClass::from_static(ObjectStorageClass::STANDARD)),
            owner: with_owner.then(owner),
            checksum_algorithm: checksums_of(&info.labels),
            key: Some(self.spell(&info.name)),
            size: signed(info.size),
            e_tag: Some(ETag::Strong(info.etag.clone())),
            last_modified: Some(time(info.modified)),
            ..Default::default()
        };
        objects.iter().map(object).collect()
    }
}

/// The checksums that are kept with an object, by Amazon's names.
fn checksums_of(labels: &Labels) -> Option<Vec<ChecksumAlgorithm>> {
    let names = labels.headers.keys().filter_map(|name| checksum_name(name));
    let names: Vec<_> = names.map(|name| ChecksumAlgorithm::from(name.to_uppercase())).collect();
    (!names.is_empty()).then_some(names)
}

/// How many names a page may have, as the argument with this name says.
pub(super) fn limit(asked: Option<i32>, name: &str) -> S3Result<usize> {
    let limit = usize::try_from(asked.unwrap_or(PAGE).min(PAGE));
    limit.map_err(|_| {
        let text = format!("Argument {name} must be an integer between 0 and {}", i32::MAX);
        let about: [(_, &dyn Display); 2] = [("ArgumentName", &name), ("ArgumentValue", &asked.unwrap_or_default())];
        error_xml::error(S3ErrorCode::InvalidArgument, &text, &about)
    })
}

impl Shop {
    pub(super) async fn list(&self, request: S3Request<ListObjectsInput>) -> S3Result<S3Response<ListObjectsOutput>> {
        let input = &request.input;
        let spelling = Spelling::of(input.encoding_type.as_ref())?;
        let mut selection = selection(input.prefix.as_ref(), input.delimiter.as_ref(), input.max_keys)?;
        if let Some(marker) = &input.marker {
            selection.from = selection.behind(marker);
        }
        let page = self.page(&request, &input.bucket, &selection).await?;
        let last = page.objects.last().map(|info| &info.name).max(page.groups.last());
        let spelled = |text: &Option<String>| text.as_ref().map(|text| spelling.spell(text));
        Ok(S3Response::new(ListObjectsOutput {
            name: Some(input.bucket.clone()),
            prefix: Some(spelling.spell(&selection.prefix)),
            marker: Some(spelled(&input.marker).unwrap_or_default()),
            delimiter: spelled(&input.delimiter),
            encoding_type: input.encoding_type.clone(),
            max_keys: Some(input.max_keys.unwrap_or(PAGE)),
            is_truncated: Some(page.next.is_some()),
            next_marker: last.filter(|_| page.next.is_some()).map(|last| spelling.spell(last)),
            contents: Some(spelling.objects(&page.objects, true)),
            common_prefixes: Some(spelling.groups(&page.groups)),
            ..Default::default()
        }))
    }

    pub(super) async fn list_v2(
        &self,
        request: S3Request<ListObjectsV2Input>,
    ) -> S3Result<S3Response<ListObjectsV2Output>> {
        let input = &request.input;
        let spelling = Spelling::of(input.encoding_type.as_ref())?;
        let mut selection = selection(input.prefix.as_ref(), input.delimiter.as_ref(), input.max_keys)?;
        match (&input.continuation_token, &input.start_after) {
            (Some(token), _) => {
                let from = URL_SAFE_NO_PAD.decode(token).ok();
                let from = from.as_deref().and_then(|from| from.strip_prefix(TOKEN)).map(Bytes::copy_from_slice);
                selection.from = from.ok_or_else(|| {
                    let text = "The continuation token provided is incorrect";
                    error_xml::error(S3ErrorCode::InvalidArgument, text, &[("ArgumentName", &"continuation-token")])
                })?;
            }
            (None, Some(name)) => selection.from = selection.behind(name),
            (None, None) => {}
        }
        let page = self.page(&request, &input.bucket, &selection).await?;
        let spelled = |text: &Option<String>| text.as_ref().map(|text| spelling.spell(text));
        Ok(S3Response::new(ListObjectsV2Output {
            name: Some(input.bucket.clone()),
            prefix: Some(spelling.spell(&selection.prefix)),
            delimiter: spelled(&input.delimiter),
            start_after: spelled(&input.start_after).filter(|_| input.continuation_token.is_none()),
            encoding_type: input.encoding_type.clone(),
            max_keys: Some(input.max_keys.unwrap_or(PAGE)),
            key_count: i32::try_from(page.objects.len() + page.groups.len()).ok(),
            continuation_token: input.continuation_token.clone(),
            is_truncated: Some(page.next.is_some()),
            next_continuation_token: page.next.as_ref().map(|next| URL_SAFE_NO_PAD.encode([TOKEN, next].concat())),
            contents: Some(spelling.objects(&page.objects, input.fetch_owner == Some(true))),
            common_prefixes: Some(spelling.groups(&page.groups)),
            ..Default::default()
        }))
    }

    /// A page; an empty one that was asked for is the end.
    async fn page<T>(&self, request: &S3Request<T>, bucket: &str, selection: &ObjectSelection) -> S3Result<Listing> {
        let page = self.objects(request)?.list(&bucket_name(bucket)?, selection).await.map_err(told)?;
        Ok(if selection.limit == 0 { Listing::default() } else { page })
    }
}

fn selection(prefix: Option<&String>, delimiter: Option<&String>, max: Option<i32>) -> S3Result<ObjectSelection> {
    Ok(ObjectSelection {
        prefix: prefix.cloned().unwrap_or_default(),
        delimiter: delimiter.cloned().unwrap_or_default(),
        limit: limit(max, "max-keys")?,
        ..ObjectSelection::default()
    })
}
