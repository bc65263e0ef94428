//! A record: an item with named attributes, each of which is changed by itself.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_model::item_store::{Attempt, ItemStore as _, QuorumOptions};
use quorate_model::records::{Attributes, RecordUpdate};
use quorate_protocol::types::{Address, Strictness};

use crate::error::ClientError;
use crate::item_store::ClientItemStore;
use crate::shared::ClientInner;
use crate::versions::WriteResult;

/// A record, and what is to be done with it.
///
/// ```no_run
/// # async fn example(client: &quorate_client::Client, cart: quorate_protocol::types::Address)
/// #     -> Result<(), Box<dyn std::error::Error>> {
/// client.record(cart.clone()).set("bread", "2").remove("milk").send().await?;
/// if let Some(attributes) = client.record(cart).get().await? {
///     println!("{:?} loaves", attributes.get("bread"));
/// }
/// # Ok(())
/// # }
/// ```
///
/// Two who change different attributes at the same moment both succeed, even where they cannot reach each other. Of two
/// changes of one attribute the later stays.
/// In a table where the last write wins only one of two such changes stays.
#[must_use = "a record does nothing until it is read or sent"]
pub struct Record<'a> {
    shared: &'a Arc<ClientInner>,
    address: Address,
    changes: RecordUpdate,
    options: QuorumOptions,
    ttl: Option<Duration>,
    timeout: Duration,
}

impl<'a> Record<'a> {
    pub(crate) fn new(shared: &'a Arc<ClientInner>, address: Address) -> Self {
        let (options, timeout) = (shared.quorum_options(), shared.timeouts.request);
        Self { shared, address, changes: RecordUpdate::default(), options, ttl: None, timeout }
    }

    /// Gives an attribute a value.
    pub fn set(mut self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.changes.set(name, value);
        self
    }

    /// Takes an attribute away, if it is there.
    pub fn remove(mut self, name: impl Into<String>) -> Self {
        self.changes.remove(name);
        self
    }

    /// What is set is all that the record has from then on. Only a write like this is one that reads nothing.
    pub const fn replace_all(mut self) -> Self {
        self.changes.replace = true;
        self
    }

    /// How many replicas must answer when the record is read, 1 to N.
    pub const fn r(mut self, replicas: u8) -> Self {
        self.options.r = replicas;
        self
    }

    /// How many copies must be stored, 1 to N.
    pub const fn w(mut self, copies: u8) -> Self {
        self.options.w = copies;
        self
    }

    /// The record is over after this time. Without it a record lives as its table says from its last change on,
    /// whatever it had before.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Only owners count. An update whose record cannot be read fails, where it would otherwise stand beside it.
    pub const fn strict(mut self) -> Self {
        self.options.strictness = Strictness::Strict;
        self
    }

    /// Time for reading and writing, with all retries.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Reads the record. None when there is none; one without attributes is one. [`Attributes::expires_at`] says until
    /// when there is one.
    pub async fn get(self) -> Result<Option<Attributes>, ClientError> {
        let read = ClientItemStore::new(self.shared, self.timeout).get(self.options.get(self.address)).await?;
        Ok(if read.versions.is_empty() { None } else { Some(Attributes::read(&read.versions)?) })
    }

    /// Reads the record, changes it and writes it over what was read; and writes it again, until its time is over, as
    /// long as that may help. A change that was not acknowledged may still surface; to send it anew does no harm.
    pub async fn send(self) -> Result<WriteResult, ClientError> {
        let Self { shared, address, changes, options, ttl, timeout } = self;
        let items = ClientItemStore::with_total_timeout(shared, timeout);
        let at = (address, shared.next_write_id());
        changes.write(&items, at, Attempt::First, options, ttl, timeout).await.map(WriteResult::from_reply)
    }
}
