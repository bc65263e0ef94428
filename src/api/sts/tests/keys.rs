//! Tests of key sets, their sources and their cache.

use std::net::{Ipv4Addr, TcpListener};
use std::time::Duration;

use quorate_protocol::access::{Issuer, KeySource};
use quorate_protocol::types::Instant;
use serde_json::json;

use super::test_issuer::{IssuerKey, URL, key_set, with};
use crate::error::ErrorCode;
use crate::key_cache::KeyCache;
use crate::{KeySet, KeySetError, validate_source};

const HOUR: u64 = 60 * 60;

#[test]
fn key_set_skips_other_algorithms_and_refuses_private_keys() {
    let key = IssuerKey::es256().jwk("1");
    let skipped = [
        with(&key, "use", "enc"),
        with(&key, "alg", "ES384"),
        with(&key, "crv", "P-384"),
        with(&key, "kty", "future"),
        with(&key, "x", "not base64"),
        json!("text"),
    ];
    let mixed: Vec<_> = skipped.iter().chain([&key]).cloned().collect();
    for (document, expected) in [
        (key_set(&mixed), Ok(1)),
        (key_set(&skipped), Err(KeySetError::KeyCount)),
        (key_set(&vec![key.clone(); 100]), Ok(100)),
        (key_set(&vec![key.clone(); 101]), Err(KeySetError::KeyCount)),
        (key_set(&[with(&key, "d", "AA")]), Err(KeySetError::PrivateKey)),
        (key_set(&[key.clone(), json!({ "kty": "oct", "k": "AA" })]), Err(KeySetError::PrivateKey)),
        ("a secret".to_owned(), Err(KeySetError::Syntax(1, 1))),
        (" ".repeat(KeySet::BYTES_MAX + 1), Err(KeySetError::TooLarge)),
    ] {
        assert_eq!(KeySet::parse(document.as_bytes()).map(|keys| keys.key_count()), expected);
    }
}

#[test]
fn key_source_needs_an_https_url_without_a_user_and_a_valid_ca() {
    let validate = |url: &str, authorities: Option<&str>| {
        let source = KeySource::Fetched { url: url.to_owned(), authorities: authorities.map(str::to_owned) };
        validate_source(&source).map_err(|error| error.to_string())
    };
    assert_eq!(validate("https://localhost/keys", None), Ok(()));
    let long = format!("https://localhost/{}", "a".repeat(2048));
    for url in ["http://localhost/keys", "file:///keys", "localhost/keys", "https://a:b@localhost/", long.as_str()] {
        assert!(validate(url, None).expect_err(url).starts_with("invalid URL"));
    }
    assert!(validate("https://localhost/keys", Some("text")).unwrap_err().starts_with("invalid CA"));
    validate_source(&KeySource::Stored("{}".to_owned())).unwrap_err();
}

/// Returns a source with the keys `1` to `count`. Without any key, loading it fails.
fn source(count: usize) -> KeySource {
    let key = IssuerKey::es256();
    KeySource::Stored(key_set(&(1..=count).map(|id| key.jwk(&id.to_string())).collect::<Vec<_>>()))
}

/// Returns the number of keys that the cache has for a `kid`, at a time when the issuer publishes `keys`.
async fn count(cache: &KeyCache, id: &str, keys: KeySource, kid: &str, seconds: u64) -> Result<usize, ErrorCode> {
    let issuer = Issuer { url: URL.parse().unwrap(), keys };
    let found = cache.get(id, &issuer, Some(kid), Instant::default().after(Duration::from_secs(seconds))).await;
    found.map(|keys| keys.key_count()).map_err(|error| error.code)
}

#[tokio::test]
async fn keys_are_loaded_hourly_or_for_an_unknown_kid_and_kept_for_a_day() {
    let cache = KeyCache::default();
    let failed = Err(ErrorCode::IdpCommunication);
    for (seconds, published, kid, expected) in [
        // Without keys, a failure is retried after 5 seconds.
        (0, 0, "1", failed),
        (4, 1, "1", failed),
        (5, 1, "1", Ok(1)),
        // An unknown `kid` causes at most one load a minute, and a known one none.
        (64, 2, "2", Ok(1)),
        (65, 2, "1", Ok(1)),
        (65, 2, "2", Ok(2)),
        (64 + HOUR, 3, "1", Ok(2)),
        (65 + HOUR, 3, "1", Ok(3)),
        // In an outage, the client of an unknown `kid` is asked to retry.
        (65 + 2 * HOUR, 0, "1", Ok(3)),
        (66 + 2 * HOUR, 4, "4", failed),
        (64 + 25 * HOUR, 0, "1", Ok(3)),
        (65 + 25 * HOUR, 0, "1", failed),
        (69 + 25 * HOUR, 1, "1", Ok(1)),
    ] {
        assert_eq!(count(&cache, "entry", source(published), kid, seconds).await, expected, "at {seconds} s");
    }
}

#[tokio::test]
async fn replaced_issuer_with_an_unreachable_url_does_not_use_its_old_keys() {
    let cache = KeyCache::default();
    assert_eq!(count(&cache, "old", source(1), "1", 0).await, Ok(1));
    let closed = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap();
    let unreachable = KeySource::Fetched { url: format!("https://{closed}/keys"), authorities: None };
    assert_eq!(count(&cache, "new", unreachable, "1", 0).await, Err(ErrorCode::IdpCommunication));
}
