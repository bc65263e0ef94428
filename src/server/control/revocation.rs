//! The persistence of CRL entries.
//!
//! The access policy and the `tls.crl` file both add to the [`RevocationSet`] of the node's credentials, which every
//! listener and outgoing connection uses. The node stores each CRL entry that it has seen, so an older file undoes
//! nothing after a restart either.

use std::collections::BTreeSet;

use quorate_pki::{ReloadableCredentials, RevocationSet};
use quorate_protocol::wire::{decode_control, encode_control};
use quorate_storage::{MetaError, Store};

use super::{ControlDriver, outputs};
use crate::error::NodeError;

/// The key under which a node stores the serial numbers from its CRLs. It is part of the disk format.
const SERIALS_RECORD: &str = "revoked-serials";

/// Adds the stored CRL entries to `credentials`, and returns their number.
pub(crate) fn load_serials(store: &Store, credentials: &ReloadableCredentials) -> Result<usize, NodeError> {
    let Some(record) = store.meta().record(SERIALS_RECORD)? else { return Ok(0) };
    let serials: BTreeSet<Vec<u8>> =
        decode_control(&record, "revoked serials").map_err(|error| NodeError::InvalidMetadata(error.to_string()))?;
    let count = serials.len();
    credentials.revoke(&RevocationSet::from_serials(serials));
    Ok(count)
}

impl ControlDriver {
    /// Stores the CRL entries if a newly loaded file has added any.
    pub(crate) async fn persist_serials(&mut self) -> Result<(), MetaError> {
        let credentials = self.cx.credentials.current();
        let serials = credentials.revoked().serials();
        let Some(store) = self.store.as_ref().filter(|_| serials.len() > self.stored_serials) else { return Ok(()) };
        let writer = store.meta_writer();
        let records = vec![(SERIALS_RECORD, encode_control(serials))];
        outputs::write(|| writer.put_records(records)).await?;
        self.stored_serials = serials.len();
        Ok(())
    }
}
