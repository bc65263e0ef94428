//! A node's copy of each issuer's keys.
//!
//! Any client can send a token that names an issuer, so downloads are shared and spaced. They happen only on demand:
//! when the keys are an hour old, or lack the `kid` of a token. The last keys outlive an outage of the issuer by a day.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use quorate_protocol::access::{ClaimText, Issuer, KeySource};
use quorate_protocol::types::Instant;

use crate::error::{ErrorCode, StsError};
use crate::key_fetch::fetch;
use crate::key_set::KeySet;

/// The age at which keys are fetched again.
const REFRESH_AGE: Duration = Duration::from_secs(60 * 60);
/// The age from which keys are not used. The issuer may have withdrawn one.
const AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The minimum time between the starts of two downloads.
const FETCH_INTERVAL: Duration = Duration::from_secs(60);
/// The same while the node has no keys, and can therefore start no session.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The keys of the issuers that tokens have named. Only stored issuers get an entry, so the policy bounds their number.
#[derive(Default)]
pub(crate) struct KeyCache(Mutex<BTreeMap<ClaimText, Arc<IssuerKeys>>>);

/// The keys from one entry of the access policy.
struct IssuerKeys {
    id: String,
    state: Mutex<FetchState>,
}

#[derive(Default)]
struct FetchState {
    /// The latest keys, with the start of their download.
    keys: Option<(Instant, Arc<KeySet>)>,
    /// The latest download, with its start. It may have finished. Its result tells whether it has succeeded.
    fetch: Option<(Instant, Shared<BoxFuture<'static, bool>>)>,
}

impl FetchState {
    fn keys_younger_than(&self, age: Duration, now: Instant) -> Option<Arc<KeySet>> {
        let (fetched, keys) = self.keys.as_ref()?;
        (now.since(*fetched) < age).then(|| keys.clone())
    }
}

impl KeyCache {
    /// Returns the keys for a token with the `kid` `key_id`. `id` is that of the issuer's entry in the access policy.
    pub(crate) async fn get(
        &self,
        id: &str,
        issuer: &Issuer,
        key_id: Option<&str>,
        now: Instant,
    ) -> Result<Arc<KeySet>, StsError> {
        let entry = self.entry(id, &issuer.url);
        let has_key = |keys: &Arc<KeySet>| keys.find(key_id).next().is_some();
        let download = {
            let mut state = entry.state.lock();
            if let Some(keys) = state.keys_younger_than(REFRESH_AGE, now).filter(has_key) {
                return Ok(keys);
            }
            let interval =
                if state.keys_younger_than(AGE_MAX, now).is_some() { FETCH_INTERVAL } else { RETRY_INTERVAL };
            state.fetch.take_if(|(started, _)| now.since(*started) >= interval);
            state.fetch.get_or_insert_with(|| (now, entry.start_load(issuer.clone(), now))).1.clone()
        };
        let is_current = download.await;
        // After a failure, a token with an unknown key may still be valid, so its client should retry.
        let keys = entry.state.lock().keys_younger_than(AGE_MAX, now).filter(|keys| is_current || has_key(keys));
        keys.ok_or_else(|| {
            let message = format!("cannot get the keys of the issuer {}; retry, or see the node's log", issuer.url);
            ErrorCode::IdpCommunication.with(message)
        })
    }

    /// Returns the entry of an issuer, which starts empty whenever an administrator has changed the issuer.
    fn entry(&self, id: &str, url: &ClaimText) -> Arc<IssuerKeys> {
        let mut entries = self.0.lock();
        if let Some(entry) = entries.get(url).filter(|entry| entry.id == id) {
            return entry.clone();
        }
        let entry = Arc::new(IssuerKeys { id: id.to_owned(), state: Mutex::default() });
        entries.insert(url.clone(), entry.clone());
        entry
    }
}

impl IssuerKeys {
    /// Starts a task that replaces the keys. A client that disconnects thus cannot cancel the download of others.
    fn start_load(self: &Arc<Self>, issuer: Issuer, now: Instant) -> Shared<BoxFuture<'static, bool>> {
        let entry = self.clone();
        let load = tokio::spawn(async move {
            let loaded = match issuer.keys {
                KeySource::Stored(document) => KeySet::parse(document.as_bytes()).map_err(Into::into),
                KeySource::Fetched { url, authorities } => fetch(&url, authorities).await,
            };
            let keys = loaded.inspect_err(|error| {
                let causes = std::iter::successors(Some::<&dyn Error>(&**error), |error| (*error).source());
                let error = causes.map(ToString::to_string).collect::<Vec<_>>().join(": ");
                tracing::warn!(issuer = %issuer.url, error, "failed to get the keys of an issuer");
            });
            keys.map(|keys| entry.state.lock().keys = Some((now, Arc::new(keys)))).is_ok()
        });
        load.map(|joined| joined.unwrap_or(false)).boxed().shared()
    }
}
