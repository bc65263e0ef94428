//! What can go wrong with objects.

use std::io;

use super::extent::OBJECT_BYTES_MAX;
use super::manifest::{LabelError, PARTS_MAX};
use super::names::{BucketName, NameError, ObjectName};
use super::record::FormatError;

/// Why something was not done with an object. `E` is what the requests behind it fail with.
#[derive(Debug, thiserror::Error)]
pub enum ObjectError<E: std::error::Error + 'static> {
    /// A name that cannot be one. Nothing was sent. Whose fault: the caller's.
    #[error(transparent)]
    Name(NameError),
    /// Too much is said of the object. Nothing was sent. Whose fault: the caller's.
    #[error(transparent)]
    Labels(LabelError),
    /// Nothing changed. Whose fault: the caller's.
    #[error("there is no bucket {0}")]
    NoSuchBucket(BucketName),
    /// Nothing changed. Whose fault: the caller's.
    #[error("the bucket {0} is there already")]
    BucketExists(BucketName),
    /// Nothing changed: only an empty bucket is deleted. Whose fault: the caller's.
    #[error("the bucket {0} has objects; delete them first")]
    BucketNotEmpty(BucketName),
    /// The bucket has no object of that name. Nothing changed.
    #[error("the bucket {0} has no object {1:?}")]
    NoSuchObject(BucketName, ObjectName),
    /// The object stays as it was. Whose fault: the caller's, unless the upload rested for a week.
    #[error("there is no such upload under way: it was finished, given up, or rested for longer than a week")]
    NoSuchUpload,
    /// The object stays as it was. Whose fault: the caller's.
    #[error("part {0} did not arrive, or has another ETag; list the parts to see those that did")]
    NoSuchPart(u16),
    /// The object stays as it was. Whose fault: the caller's.
    #[error("the parts are out of order, or none; name them by rising numbers from 1 to {PARTS_MAX}")]
    InvalidPartOrder,
    /// The object stays as it was. Whose fault: the caller's.
    #[error("part {number} has {found} bytes; every part but the last has at least {min}")]
    PartTooSmall {
        /// Which part.
        number: u16,
        /// The size of the part, bytes.
        found: u64,
        /// Bytes that it needs.
        min: u64,
    },
    /// The object stays as it was. Whose fault: the caller's.
    #[error("the object has more than {OBJECT_BYTES_MAX} bytes, which is the limit; store it as several")]
    TooLarge,
    /// Whoever sends the bytes could not go on, or they are not those that were announced. The object stays as it was.
    #[error("the object's bytes could not be read: {0}")]
    Source(io::Error),
    /// A slow writer was taken for one that is gone. The object may have changed: look at it before writing it again.
    #[error(
        "nothing was heard of this upload for so long that it was given up; look at the object, and upload it anew"
    )]
    UploadAbandoned,
    /// Retry: what is there now is whole.
    #[error("the object was replaced or deleted more than an hour ago, while it was read; read it again")]
    Replaced,
    /// A chunk cannot be read at present, and the object still names it. Retry when more nodes run.
    #[error(
        "{found} bytes of a chunk were found where {expected} should be; too few of its owners answer, or it is lost"
    )]
    Incomplete {
        /// Bytes that are there.
        found: usize,
        /// Bytes that should be.
        expected: usize,
    },
    /// What lies there is no record of an object.
    #[error(transparent)]
    Record(FormatError),
    /// A request did not succeed. Whether anything changed is said there.
    #[error(transparent)]
    Store(Box<E>),
}

impl<E: std::error::Error + 'static> From<NameError> for ObjectError<E> {
    fn from(error: NameError) -> Self {
        Self::Name(error)
    }
}

impl<E: std::error::Error + 'static> From<LabelError> for ObjectError<E> {
    fn from(error: LabelError) -> Self {
        Self::Labels(error)
    }
}

impl<E: std::error::Error + 'static> From<FormatError> for ObjectError<E> {
    fn from(error: FormatError) -> Self {
        Self::Record(error)
    }
}
