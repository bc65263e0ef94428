//! S3 operations on objects.

mod attributes;
mod conditions;
mod copy;
mod delete;
mod download;
mod labels;
mod put;
mod ranges;
mod read;
mod tags;

pub(super) use attributes::attributes;
pub(super) use conditions::write_condition;
pub(super) use copy::{COPY_SOURCE, CopySource, copy, open_copy_source};
pub(super) use delete::{delete, delete_many};
pub(super) use labels::{STORAGE_CLASSES, STORED_HEADERS, parse_labels};
pub(super) use put::{post, put, require_length};
pub(super) use read::{body_stream, get, head, open};
pub(super) use tags::{delete_tags, describe_tags, get_tags, parse_tag_list, parse_tags, put_tags};

use crate::error::{S3Result, invalid_argument};

/// The ID of the only version of an object in a bucket without versioning.
pub(super) const NULL_VERSION: &str = "null";

/// Rejects any version ID other than [`NULL_VERSION`].
pub(super) fn check_version_id(version: Option<&str>) -> S3Result<()> {
    match version {
        None | Some(NULL_VERSION) => Ok(()),
        Some(other) => Err(invalid_argument("versionId", other, "Invalid version id specified")),
    }
}
