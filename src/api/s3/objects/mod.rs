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
mod versions;

pub(super) use attributes::{ATTRIBUTES, attributes};
pub(super) use conditions::write_condition;
pub(super) use copy::{COPY_SOURCE, CopySource, copy, open_copy_source, version_headers};
pub(super) use delete::{delete, delete_many};
pub(super) use labels::{STORAGE_CLASSES, STORED_HEADERS, parse_labels};
pub(super) use put::{post, put, require_length};
pub(super) use read::{body_stream, get, head, open};
pub(super) use tags::{delete_tags, describe_tags, get_tags, parse_tag_list, parse_tags, put_tags};
pub(super) use versions::{parse_version, set_version};
