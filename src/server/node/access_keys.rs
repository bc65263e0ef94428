//! Persistence of the S3 access keys.

use quorate_protocol::wire::{ACCESS_KEYS_MAX, AccessKeys, Failure, FailureCode, decode_control, encode_control};
use quorate_storage::Store;
use tokio::sync::oneshot;

use crate::error::NodeError;
use crate::state::NodeShared;

/// The name of the metadata record that stores the S3 access keys.
const ACCESS_KEYS_RECORD: &str = "access-keys";

/// Reads the S3 access keys from the store.
pub(super) fn load(store: &Store) -> Result<AccessKeys, NodeError> {
    match store.meta().record(ACCESS_KEYS_RECORD)? {
        None => Ok(AccessKeys::default()),
        Some(record) => {
            decode_control(&record, "access keys").map_err(|error| NodeError::InvalidMetadata(error.to_string()))
        }
    }
}

/// Merges S3 access keys from an administrator or a member, and sends the result to `reply_tx` if there is one.
pub(super) fn handle_keys(
    shared: &NodeShared,
    store: Option<&Store>,
    new_keys: AccessKeys,
    reply_tx: Option<oneshot::Sender<Result<AccessKeys, Failure>>>,
) {
    let result = merge_and_persist(shared, store, new_keys);
    if let Some(reply_tx) = reply_tx {
        // The requester may have disconnected.
        drop(reply_tx.send(result));
    } else if let Err(error) = result {
        tracing::warn!(%error, "failed to store access keys from another member");
    }
}

/// Merges new access keys and persists the result before using it, so that a restart cannot undo a revocation.
fn merge_and_persist(shared: &NodeShared, store: Option<&Store>, new_keys: AccessKeys) -> Result<AccessKeys, Failure> {
    let keys = shared.access_keys();
    let joined = keys.as_ref().clone().join(new_keys);
    if joined == *keys {
        return Ok(joined);
    }
    if joined.len() > ACCESS_KEYS_MAX {
        let text = format!("too many access keys: {} would exceed the limit of {ACCESS_KEYS_MAX}", joined.len());
        return Err(Failure::new(FailureCode::TooLarge, text));
    }
    let store = store.ok_or_else(|| Failure::new(FailureCode::Stopping, "this node is shutting down"))?;
    let result = store.meta().put_record(ACCESS_KEYS_RECORD, &encode_control(&joined));
    result.map_err(|error| Failure::new(FailureCode::Unreadable, error.to_string()))?;
    shared.set_access_keys(joined.clone());
    Ok(joined)
}
