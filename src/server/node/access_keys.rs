//! The access keys of the S3 door, as this node keeps them.

use quorate_protocol::wire::{ACCESS_KEYS_MAX, AccessKeys, Failure, FailureCode, decode_control, encode_control};
use quorate_storage::Store;
use tokio::sync::oneshot;

use crate::error::NodeError;
use crate::state::NodeShared;

/// Their record.
const ACCESS_KEYS: &str = "access-keys";

/// The keys that the disk has.
pub(super) fn kept(store: &Store) -> Result<AccessKeys, NodeError> {
    match store.meta().record(ACCESS_KEYS)? {
        None => Ok(AccessKeys::default()),
        Some(record) => decode_control(&record, "access keys").map_err(|error| NodeError::Creation(error.to_string())),
    }
}

/// Somebody knows keys that this node may not know.
pub(super) fn hear(
    shared: &NodeShared,
    store: Option<&Store>,
    news: AccessKeys,
    tell: Option<oneshot::Sender<Result<AccessKeys, Failure>>>,
) {
    let kept = keep(shared, store, news);
    if let Some(tell) = tell {
        // Whoever asked may be gone by now.
        drop(tell.send(kept));
    } else if let Err(error) = kept {
        tracing::warn!(%error, "access keys of another member are not kept");
    }
}

/// Takes more access keys: on the disk first, for one that was revoked must stay so.
fn keep(shared: &NodeShared, store: Option<&Store>, news: AccessKeys) -> Result<AccessKeys, Failure> {
    let keys = shared.access_keys();
    let joined = keys.as_ref().clone().join(news);
    if joined == *keys {
        return Ok(joined);
    }
    if joined.len() > ACCESS_KEYS_MAX {
        let text = format!("there would be {} access keys; the limit is {ACCESS_KEYS_MAX}", joined.len());
        return Err(Failure::new(FailureCode::TooLarge, text));
    }
    let store = store.ok_or_else(|| Failure::new(FailureCode::Stopping, "the node is stopping"))?;
    let kept = store.meta().put_record(ACCESS_KEYS, &encode_control(&joined));
    kept.map_err(|error| Failure::new(FailureCode::Unreadable, error.to_string()))?;
    shared.set_access_keys(joined.clone());
    Ok(joined)
}
