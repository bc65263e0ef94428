//! The access to a cluster, and the reads and writes of single registers with the errors of the API.

use quorate_model::item_store::ScanStore;
use quorate_model::registers::{self, Snapshot, SpawningStore};
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{Address, Consistency};
use quorate_protocol::wire::{GetReply, GetRequest};

use crate::Error;

/// The access to a cluster that the operations need.
pub trait Store: SpawningStore + ScanStore {}

impl<S: SpawningStore + ScanStore> Store for S {}

/// Reads the value and the revision of a register.
pub(crate) async fn read<S: Store>(store: &S, address: &Address) -> Result<Snapshot, Error> {
    Snapshot::read(store, address).await.map_err(|error| Error::from_store::<S>(&error))
}

/// Like [`read`], but returns the whole reply, which also has the time and the expiry of the value.
pub(crate) async fn get<S: Store>(store: &S, address: Address) -> Result<GetReply, Error> {
    let reply = store.get(GetRequest { address, consistency: Consistency::strict(0) }).await;
    reply.map_err(|error| Error::from_store::<S>(&error))
}

/// Changes a register. Returns whether the condition held.
pub(crate) async fn write<S: Store>(
    store: &S,
    address: &Address,
    condition: Condition,
    change: Change,
) -> Result<bool, Error> {
    let decision = registers::write(store, address.clone(), condition, change).await;
    Ok(decision.map_err(|error| Error::from_write::<S>(&error))?.outcome.is_applied())
}
