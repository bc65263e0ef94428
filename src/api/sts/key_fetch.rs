//! The download of an issuer's keys.
//!
//! A node connects only to the URL that an administrator has stored. It uses no discovery and follows no redirect, so
//! neither a token nor the issuer can make it send a request elsewhere.

use std::error::Error;
use std::time::Duration;

use quorate_protocol::access::KeySource;
use reqwest::redirect::Policy;
use reqwest::{Certificate, Client, StatusCode, Url};

use crate::key_set::{KeySet, KeySetError};

/// The time limit of a download. SDKs wait longer than this for STS.
const TIMEOUT: Duration = Duration::from_secs(5);
const URL_BYTES_MAX: usize = 2048;

/// The reason that a download failed. Only the node's log shows it, because it describes the node's network.
type FetchError = Box<dyn Error + Send + Sync>;

/// Checks a source before it is stored, without connecting to anything.
///
/// # Errors
/// Returns the reason for which no node could use the source.
pub fn validate_source(source: &KeySource) -> Result<(), FetchError> {
    match source {
        KeySource::Stored(document) => KeySet::parse(document.as_bytes()).map(drop)?,
        KeySource::Fetched { url, authorities } => {
            parse_url(url)?;
            authorities.as_deref().map(|pem| client(Some(pem))).transpose()?;
        }
    }
    Ok(())
}

fn parse_url(text: &str) -> Result<Url, FetchError> {
    let is_valid = |url: &Url| url.scheme() == "https" && url.username().is_empty() && url.password().is_none();
    Url::parse(text).ok().filter(|url| is_valid(url) && text.len() <= URL_BYTES_MAX).ok_or_else(|| {
        format!("invalid URL of a key set; use https://HOST/PATH without a user, in at most {URL_BYTES_MAX} bytes")
            .into()
    })
}

fn client(authorities: Option<&str>) -> Result<Client, FetchError> {
    let user_agent = concat!("quorate/", env!("CARGO_PKG_VERSION"));
    let builder = Client::builder().redirect(Policy::none()).https_only(true).http1_only();
    let builder = builder.timeout(TIMEOUT).user_agent(user_agent);
    let Some(pem) = authorities else { return Ok(builder.build()?) };
    let invalid = || FetchError::from("invalid CA; use certificates in PEM format");
    let roots = Certificate::from_pem_bundle(pem.as_bytes()).ok().filter(|roots| !roots.is_empty());
    builder.tls_certs_only(roots.ok_or_else(invalid)?).build().map_err(|_| invalid())
}

/// Downloads and parses a key set.
pub(crate) async fn fetch(url: &str, authorities: Option<String>) -> Result<KeySet, FetchError> {
    // A client reads the system's roots from their files.
    let client = tokio::task::spawn_blocking(move || client(authorities.as_deref())).await??;
    let mut response = client.get(parse_url(url)?).send().await?;
    if response.status() != StatusCode::OK {
        return Err(format!("the server responded with {}", response.status()).into());
    }
    let mut document = Vec::new();
    while let Some(bytes) = response.chunk().await? {
        if document.len() + bytes.len() > KeySet::BYTES_MAX {
            return Err(KeySetError::TooLarge.into());
        }
        document.extend_from_slice(&bytes);
    }
    Ok(KeySet::parse(&document)?)
}
