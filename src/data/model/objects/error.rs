//! Errors of object and bucket operations.

use std::io;

use quorate_protocol::types::WallTime;

use super::buckets::config::BUCKET_CONFIG_BYTES_MAX;
use super::commit::ObjectCondition;
use super::extent::OBJECT_BYTES_MAX;
use super::manifest::{LabelError, PARTS_MAX};
use super::names::{BucketName, NameError, ObjectName};
use super::record::FormatError;
use super::versions::VersionId;

/// An error from an object or bucket operation. `E` is the error type of the underlying item store.
#[derive(Debug, thiserror::Error)]
pub enum ObjectError<E: std::error::Error + 'static> {
    /// The bucket or object name is invalid. No request was sent.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The object's headers, metadata or tags are invalid or too large. No request was sent.
    #[error(transparent)]
    Labels(#[from] LabelError),
    /// The snapshot to restore does not describe a valid object. No request was sent.
    #[error("cannot restore the object because {0}; use another backup")]
    InvalidSnapshot(&'static str),
    /// The bucket does not exist. Nothing changed.
    #[error("the bucket {0} does not exist")]
    NoSuchBucket(BucketName),
    /// The bucket to create already exists. Nothing changed.
    #[error("the bucket {0} already exists")]
    BucketExists(BucketName),
    /// The bucket to delete still contains objects, versions or delete markers. Nothing changed.
    #[error("the bucket {0} is not empty; delete its objects first, with all their versions and delete markers")]
    BucketNotEmpty(BucketName),
    /// The bucket's configuration would have too many bytes or rules. Holds its size. Nothing changed.
    #[error(
        "the bucket's configuration would have {0} bytes; the limit is {BUCKET_CONFIG_BYTES_MAX}, with up to 1000 \
         lifecycle rules and 100 CORS rules; use fewer rules"
    )]
    ConfigTooLarge(usize),
    /// The bucket to delete has a manifest of an unknown format under this name. Nothing changed.
    #[error(
        "the bucket is not empty: the object {0:?} is not listed because its format is not supported; delete it by \
         name, or upgrade Quorate to read it"
    )]
    BucketHasNewerObject(String),
    /// The bucket to delete has noncurrent versions of this object, whose head was lost. Nothing changed.
    #[error(
        "the bucket is not empty: the versions of {0:?} are not listed because the current one was lost; put or delete \
         that key once to list them again"
    )]
    BucketHasUnlistedVersions(String),
    /// The object has no version with this ID. Nothing changed.
    #[error("the object {0:?} has no version {1}")]
    NoSuchVersion(ObjectName, VersionId),
    /// The requested version, or else the current one, is a delete marker. Nothing changed.
    #[error("the version {id} of the object is a delete marker")]
    DeleteMarker {
        /// The ID of the marker.
        id: VersionId,
        /// The time at which it was written.
        modified: WallTime,
    },
    /// The bucket has no object of that name. Nothing changed.
    #[error("the bucket {0} has no object {1:?}")]
    NoSuchObject(BucketName, ObjectName),
    /// The object exists and does not satisfy this condition. The object is unchanged.
    #[error("the existing object does not satisfy the condition of the write; nothing was changed")]
    ConditionFailed(ObjectCondition),
    /// Other writers came first in every attempt. Nothing changed, and a retry is safe.
    #[error("too many concurrent writes to the same object or bucket; nothing was changed, so retry the request")]
    Contended,
    /// The multipart upload does not exist, or expired after a week of inactivity. The object is unchanged.
    #[error("the upload does not exist: it was completed, aborted, or inactive for more than a week")]
    NoSuchUpload,
    /// A selected part was not uploaded or has a different `ETag`. The object is unchanged.
    #[error("part {0} was not uploaded or has a different ETag; list the parts to see which exist")]
    NoSuchPart(u16),
    /// The part numbers are missing, out of range or not ascending. The object is unchanged.
    #[error("invalid part numbers; specify at least one part, in ascending order from 1 to {PARTS_MAX}")]
    InvalidPartOrder,
    /// A part other than the last is below the minimum size. The object is unchanged.
    #[error("part {number} is too small (size {found}); every part except the last needs at least {min} bytes")]
    PartTooSmall {
        /// The part number.
        number: u16,
        /// The size of the part in bytes.
        found: u64,
        /// The minimum part size in bytes.
        min: u64,
    },
    /// The upload exceeds the maximum object size. The stored object is unchanged.
    #[error("the object exceeds the limit of {OBJECT_BYTES_MAX} bytes; split it into several objects")]
    TooLarge,
    /// The source stream failed, or its data did not match what the sender declared. The object is unchanged.
    #[error("failed to read the data to upload: {0}")]
    Source(io::Error),
    /// Object GC has abandoned the upload as idle, or a deletion of the bucket has. The object is unchanged.
    #[error("the upload was aborted by a deletion of its bucket, or after being inactive; upload the object again")]
    UploadAbandoned,
    /// The object was replaced or deleted during the read, and its old chunks were collected. A retry reads the current
    /// object.
    #[error("the object being read was replaced or deleted, and the read paused for too long; read it again")]
    Replaced,
    /// A chunk that the object still references cannot be read. Retry when more nodes are available.
    #[error(
        "an object chunk has length {found} instead of {expected}; too few of its owners are reachable, or it is lost"
    )]
    Incomplete {
        /// The number of bytes that were read.
        found: usize,
        /// The expected size of the chunk in bytes.
        expected: usize,
    },
    /// A value in one of the object tables cannot be decoded.
    #[error(transparent)]
    Record(#[from] FormatError),
    /// The head of an object cannot be decoded, and replacing it would destroy a version. Nothing changed.
    #[error("{0}; to give up the current version and keep the older ones, delete the version `null` of the object")]
    UndecodableHead(FormatError),
    /// The row of this noncurrent version cannot be decoded. Nothing changed.
    #[error("{1}; to give it up, delete the version {0} of the object")]
    UndecodableVersion(VersionId, FormatError),
    /// A write got no decision. The operation may have been applied or may still be, so a retry can fail its condition.
    #[error("the outcome of the write is unknown, and it may still be applied: {0}")]
    OutcomeUnknown(Box<E>),
    /// Another attempt of the put has stored the version, and this attempt has announced another ID. A retry reports
    /// the right one.
    #[error("another attempt of this request has stored the object, and not as the version {0}; retry the request")]
    OtherVersion(VersionId),
    /// A request to the item store failed. The object or bucket is unchanged.
    #[error(transparent)]
    Store(Box<E>),
}
