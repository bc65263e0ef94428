//! The tags of a bucket. They are stored for provisioning tools, and have no effect.

use std::collections::BTreeMap;

use axum::response::Response;

use super::{configure, not_configured, read_config};
use crate::error::{S3Result, s3_error};
use crate::objects::{describe_tags, parse_tag_list};
use crate::request::S3Request;
use crate::xml::XmlElement;

/// The maximum number of tags of a bucket, as in Amazon S3.
const TAGS_MAX: usize = 50;

pub(crate) async fn get(request: &S3Request) -> S3Result<Response> {
    let tags = read_config(request).await?.tags;
    if tags.is_empty() {
        return Err(not_configured(request, "NoSuchTagSet", "The TagSet does not exist"));
    }
    Ok(describe_tags(&tags))
}

pub(crate) async fn put(request: &S3Request) -> S3Result<Response> {
    set(request, parse(request.xml("Tagging").await?.fields(|tagging| tagging.required("TagSet"))?)?).await
}

pub(crate) async fn delete(request: &S3Request) -> S3Result<Response> {
    set(request, BTreeMap::new()).await
}

async fn set(request: &S3Request, tags: BTreeMap<String, String>) -> S3Result<Response> {
    configure(request, format!("tags={}", tags.len()), |config| config.tags.clone_from(&tags)).await
}

/// Parses an element that contains the tags of a bucket.
pub(super) fn parse(list: XmlElement) -> S3Result<BTreeMap<String, String>> {
    match list.fields(parse_tag_list)? {
        tags if tags.len() > TAGS_MAX => {
            Err(s3_error!(BadRequest, "Bucket tag count cannot be greater than {TAGS_MAX}"))
        }
        tags => Ok(tags.into_iter().collect()),
    }
}
