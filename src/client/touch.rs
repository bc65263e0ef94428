//! Changes of an item's expiry.

use std::sync::Arc;
use std::time::Duration;

use quorate_model::expiry::{Ttl, touch};
use quorate_protocol::types::Address;

use crate::error::ClientError;
use crate::item_store::ClientItemStore;
use crate::shared::ClientInner;

/// A builder for a change of an item's expiry that leaves its values as they are.
#[must_use = "a request does nothing until it is sent"]
pub struct Touch<'a> {
    shared: &'a Arc<ClientInner>,
    address: Address,
    ttl: Ttl,
    w: Option<u8>,
    timeout: Duration,
}

impl<'a> Touch<'a> {
    pub(crate) fn new(shared: &'a Arc<ClientInner>, address: Address, ttl: Ttl) -> Self {
        Self { shared, address, ttl, w: None, timeout: shared.timeouts.request }
    }

    /// Sets the number of owners that must acknowledge the change (W), from 1 to N.
    pub const fn w(mut self, copies: u8) -> Self {
        self.w = Some(copies);
        self
    }

    /// Sets the timeout for the request, including retries.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Changes the expiry, and returns the number of values that have it now. Zero means that the item is absent.
    ///
    /// # Errors
    /// A touch that fails may still be applied. It is safe to send it again.
    pub async fn send(self) -> Result<u16, ClientError> {
        if self.w.is_some() {
            self.address.table().require_ordinary("write quorums")?;
        }
        let store = ClientItemStore::with_total_timeout(self.shared, self.timeout);
        let w = self.w.or(self.shared.quorums.write).unwrap_or(0);
        touch(&store, &self.address, self.ttl, w, None).await
    }
}
