//! The access keys of the S3 door, as this node keeps them.

use quorate_protocol::wire::{ACCESS_KEYS_MAX, AccessKeys, Failure, FailureCode, decode_control, encode_control};
use quorate_storage::Store;
use tokio::sync::oneshot;

use crate::error::NodeError;
use crate::state::NodeShared;

/// Their record.
const ACCESS_KEYS_RECORD: &str = "access-keys";

/// The keys that the disk has.
pub(super) fn load(store: &Store) -> Result<AccessKeys, NodeError> {
    match store.meta().record(ACCESS_KEYS_RECORD)? {
        None => Ok(AccessKeys::default()),
        Some(record) => {
            decode_control(&record, "access keys").map_err(|error| NodeError::InvalidMetadata(error.to_string()))
        }
    }
}

/// Somebody knows keys that this node may not know.
pub(super) fn handle_keys(
    shared: &NodeShared,
    store: Option<&Store>,
    new_keys: AccessKeys,
    reply_tx: Option<oneshot::Sender<Result<AccessKeys, Failure>>>,
) {
    let result = merge_and_persist(shared, store, new_keys);
    if let Some(reply_tx) = reply_tx {
        // Whoever asked may be gone by now.
        drop(reply_tx.send(result));
    } else if let Err(error) = result {
        tracing::warn!(%error, "access keys of another member are not kept");
    }
}

/// Takes more access keys: on the disk first, for one that was revoked must stay so.
fn merge_and_persist(shared: &NodeShared, store: Option<&Store>, new_keys: AccessKeys) -> Result<AccessKeys, Failure> {
    let keys = shared.access_keys();
    let joined = keys.as_ref().clone().join(new_keys);
    if joined == *keys {
        return Ok(joined);
    }
    if joined.len() > ACCESS_KEYS_MAX {
        let text = format!("there would be {} access keys; the limit is {ACCESS_KEYS_MAX}", joined.len());
        return Err(Failure::new(FailureCode::TooLarge, text));
    }
    let store = store.ok_or_else(|| Failure::new(FailureCode::Stopping, "the node is stopping"))?;
    let result = store.meta().put_record(ACCESS_KEYS_RECORD, &encode_control(&joined));
    result.map_err(|error| Failure::new(FailureCode::Unreadable, error.to_string()))?;
    shared.set_access_keys(joined.clone());
    Ok(joined)
}
