//! The calls on objects, as the S3 API makes them. An object's ETag is the value that the history records.

use bytes::Bytes;
use futures_util::stream;
use quorate_history::models::Action;
use quorate_model::objects::{
    BucketName, Invocation, ObjectCondition, ObjectError, ObjectLabels, ObjectName, ObjectPath, ObjectStore,
};
use quorate_protocol::types::Address;
use quorate_protocol::wire::FailureCode;

use super::gateway::WriteReply;
use crate::workload::item_store::{RequestFailed, SimItemStore};
use crate::workload::objects::OBJECT_BYTES;

/// One object, as one process accesses it.
pub(super) struct SimObject {
    objects: ObjectStore<SimItemStore>,
    bucket: BucketName,
    name: ObjectName,
}

impl SimObject {
    /// Returns the object that is named after the key of `address`.
    pub(super) fn new(store: &SimItemStore, address: &Address, invocation: Option<Invocation>) -> Self {
        Self {
            objects: ObjectStore::new(store.clone()).with_invocation(invocation),
            bucket: BucketName::new("models").expect("the bucket name is valid"),
            name: ObjectName::new(&String::from_utf8_lossy(address.key())).expect("the key is a valid object name"),
        }
    }

    const fn path(&self) -> ObjectPath<'_> {
        ObjectPath::new(&self.bucket, &self.name)
    }

    /// Returns the object's ETag, or `None` if it does not exist.
    pub(super) async fn read(&self) -> Result<Option<String>, RequestFailed> {
        match self.objects.open(self.path()).await {
            Ok(object) => Ok(Some(object.info().etag.clone())),
            Err(ObjectError::NoSuchObject(..) | ObjectError::NoSuchBucket(_)) => Ok(None),
            Err(error) => Err(failure(&error)),
        }
    }

    /// Runs one attempt of a put or delete, and creates the bucket if that is missing.
    pub(super) async fn write(&self, action: &Action) -> Result<WriteReply, RequestFailed> {
        let mut result = self.write_to_bucket(action).await;
        if matches!(result, Err(ObjectError::NoSuchBucket(_))) {
            // Another client may be first.
            drop(self.objects.clone().with_invocation(None).create_bucket(&self.bucket).await);
            result = self.write_to_bucket(action).await;
        }
        match result {
            Ok(()) => Ok(WriteReply::Done),
            Err(ObjectError::ConditionFailed(_)) => Ok(WriteReply::ConditionFailed),
            Err(error) => Err(failure(&error)),
        }
    }

    async fn write_to_bucket(&self, action: &Action) -> Result<(), ObjectError<RequestFailed>> {
        let (value, condition) = match action {
            Action::Write(changes) => (changes[&0].expect("a put has a value"), ObjectCondition::None),
            Action::Create(value) => (*value, ObjectCondition::Absent),
            _ => return self.objects.delete(self.path(), &ObjectCondition::None).await.map(drop),
        };
        // Every fourth object has a chunk.
        let size = if value % 4 == 0 { OBJECT_BYTES } else { 1 };
        let content = stream::iter([Ok(Bytes::from(vec![0; size]))]);
        let etag = || Ok(value.to_string());
        let objects = self.objects.clone().with_body_size(size as u64);
        objects.put(self.path(), &condition, ObjectLabels::default(), content, etag).await.map(drop)
    }
}

fn failure(error: &ObjectError<RequestFailed>) -> RequestFailed {
    assert!(!matches!(error, ObjectError::Incomplete { .. } | ObjectError::Record(_)), "an object is corrupt: {error}");
    RequestFailed(FailureCode::OutcomeUnknown)
}
