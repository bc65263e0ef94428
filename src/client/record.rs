//! Records: items whose named attributes can be updated independently.

use std::sync::Arc;
use std::time::Duration;

use quorate_model::expiry::Ttl;
use quorate_model::item_store::{ItemStore as _, QuorumOptions};
use quorate_model::records::{AttributeValue, Attributes, RecordUpdate};
use quorate_protocol::types::{Address, Strictness};

use crate::error::ClientError;
use crate::item_store::ClientItemStore;
use crate::shared::ClientInner;
use crate::versions::WriteResult;

/// A builder that reads or updates a record, which is an item whose named attributes can be changed independently.
///
/// ```no_run
/// # async fn example(client: &quorate_client::Client, cart: quorate_protocol::types::Address)
/// #     -> Result<(), Box<dyn std::error::Error>> {
/// let tags = quorate_client::AttributeValue::new(&["gift", "urgent"])?;
/// client.record(cart.clone()).set("bread", 2).set("tags", tags).remove("milk").send().await?;
/// if let Some(attributes) = client.record(cart).get().await? {
///     let loaves: u32 = attributes.get("bread").ok_or("no bread")?.parse()?;
///     println!("{loaves} loaves");
/// }
/// # Ok(())
/// # }
/// ```
///
/// Concurrent updates to different attributes all take effect, even across a network partition. For the same attribute,
/// the later update wins. In a last-writer-wins table, only one of two concurrent updates survives.
#[must_use = "a record does nothing until it is read or sent"]
pub struct Record<'a> {
    shared: &'a Arc<ClientInner>,
    address: Address,
    changes: RecordUpdate,
    options: QuorumOptions,
    ttl: Option<Ttl>,
    timeout: Duration,
}

impl<'a> Record<'a> {
    pub(crate) fn new(shared: &'a Arc<ClientInner>, address: Address) -> Self {
        let options = shared.quorums.options();
        let timeout = shared.timeouts.request;
        Self { shared, address, changes: RecordUpdate::default(), options, ttl: None, timeout }
    }

    /// Sets an attribute to a string, an integer, a boolean or any other [`AttributeValue`].
    pub fn set(mut self, name: impl Into<String>, value: impl Into<AttributeValue>) -> Self {
        self.changes.set(name, value);
        self
    }

    /// Removes an attribute if it exists.
    pub fn remove(mut self, name: impl Into<String>) -> Self {
        self.changes.remove(name);
        self
    }

    /// Makes this update replace all attributes of the item with those set on this builder. This is the only kind of
    /// update for which the client does not read the item first.
    pub const fn replace_all(mut self) -> Self {
        self.changes.replace = true;
        self
    }

    /// Sets the number of replicas that must respond when the record is read (R), from 1 to N.
    pub const fn r(mut self, replicas: u8) -> Self {
        self.options.r = replicas;
        self
    }

    /// Sets the number of replicas that must acknowledge the write (W), from 1 to N.
    pub const fn w(mut self, copies: u8) -> Self {
        self.options.w = copies;
        self
    }

    /// Sets the record's expiry, as a [`Duration`] or a [`Ttl`]. Without it, an update keeps the expiry. The table's
    /// default applies to a new record and after [`Record::replace_all`].
    pub fn ttl(mut self, ttl: impl Into<Ttl>) -> Self {
        self.ttl = Some(ttl.into());
        self
    }

    /// Counts only owners toward quorums. If the record cannot be read, the update fails instead of being written as a
    /// sibling.
    pub const fn strict(mut self) -> Self {
        self.options.strictness = Strictness::Strict;
        self
    }

    /// Sets the total timeout for the read and the write, including retries.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Reads the item as a map of named attributes, or returns `None` if the item does not exist.
    ///
    /// An item can exist without attributes. [`Attributes::expires_at`] returns its expiry time.
    pub async fn get(self) -> Result<Option<Attributes>, ClientError> {
        self.address.table().require_ordinary("records")?;
        let read = ClientItemStore::new(self.shared, self.timeout).get(self.options.get(self.address)).await?;
        Ok(Attributes::read_item(&read.versions, &read.token)?)
    }

    /// Applies the changes with a read-modify-write, retrying retryable failures until the timeout.
    ///
    /// An update that fails may still be applied. It is safe to send it again.
    pub async fn send(self) -> Result<WriteResult, ClientError> {
        self.address.table().require_ordinary("records")?;
        let Self { shared, address, changes, options, ttl, timeout } = self;
        let items = ClientItemStore::with_total_timeout(shared, timeout);
        let at = (address, shared.next_write_id());
        changes.write(&items, at, None, options, ttl, timeout).await.map(WriteResult::from_reply)
    }
}
