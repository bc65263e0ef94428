//! Tests of identity parsing and its error messages.

use std::time::Duration;

use super::*;
use crate::{Authority, CertTime};

const CLUSTER: &str = "0123456789abcdef0123456789abcdef";
const NODE: &str = "fedcba9876543210fedcba9876543210";
const HOUR: Duration = Duration::from_secs(3600);

fn parse(text: &str) -> Result<Identity, IdentityError> {
    text.parse()
}

#[test]
fn identity_round_trips_through_its_uri() {
    for path in [format!("node/{NODE}"), "client/app-1.blue_green".to_owned(), "admin/ops".to_owned()] {
        let text = format!("spiffe://{CLUSTER}/{path}");
        assert_eq!(parse(&text).unwrap().to_string(), text);
    }
}

#[test]
fn non_canonical_identities_are_rejected() {
    let upper = NODE.to_uppercase();
    let cluster_upper = CLUSTER.to_uppercase();
    let long = "a".repeat(NAME_BYTES_MAX + 1);
    let table = [
        (String::new(), "does not begin with spiffe://"),
        (format!("https://{CLUSTER}/node/{NODE}"), "does not begin with spiffe://"),
        (format!("SPIFFE://{CLUSTER}/node/{NODE}"), "does not begin with spiffe://"),
        (format!("spiffe://{CLUSTER}"), "does not end in"),
        (format!("spiffe://{CLUSTER}/node"), "does not end in"),
        (format!("spiffe://{CLUSTER}/node/{upper}"), "does not end in"),
        (format!("spiffe://{CLUSTER}/node/{NODE}0"), "does not end in"),
        (format!("spiffe://{CLUSTER}/node/{NODE}/x"), "does not end in"),
        (format!("spiffe://{CLUSTER}/god/{NODE}"), "does not end in"),
        (format!("spiffe://{cluster_upper}/node/{NODE}"), "is not a cluster ID"),
        (format!("spiffe://short/node/{NODE}"), "is not a cluster ID"),
        (format!("spiffe:///node/{NODE}"), "is not a cluster ID"),
        (format!("spiffe://{CLUSTER}/client/"), "invalid name"),
        (format!("spiffe://{CLUSTER}/client/App"), "invalid name"),
        (format!("spiffe://{CLUSTER}/client/a/b"), "invalid name"),
        (format!("spiffe://{CLUSTER}/admin/.."), "invalid name"),
        (format!("spiffe://{CLUSTER}/admin/{long}"), "invalid name"),
    ];
    for (text, expected) in table {
        let error = parse(&text).expect_err(&text).to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn error_quotes_at_most_128_characters_of_the_input() {
    let error = parse(&"x".repeat(1 << 20)).unwrap_err().to_string();
    assert!(error.len() < 512, "{} bytes", error.len());
}

#[test]
fn certificate_needs_exactly_one_uri() {
    let cluster = CLUSTER.parse().unwrap();
    let authority = Authority::generate(cluster, HOUR, CertTime::now()).unwrap();
    let uri = format!("spiffe://{CLUSTER}/client/app");
    let read = |uris: &[&str]| Identity::from_certificate(authority.forge(uris, &[]).certificate());
    assert_eq!(read(&[&uri]).unwrap().role, Role::Client("app".into()));
    assert_eq!(read(&[]), Err(IdentityError::NoUri));
    assert_eq!(read(&[&uri, &uri]), Err(IdentityError::MultipleUris(2)));
}

#[test]
fn garbage_does_not_parse_as_a_certificate() {
    for bytes in [&b""[..], b"\x30", b"\x30\x82\xff\xff", b"hello"] {
        let error = Identity::from_certificate(&CertificateDer::from(bytes)).unwrap_err();
        assert!(matches!(error, IdentityError::Certificate(_)), "{error}");
    }
}

#[test]
fn corrupt_certificates_never_cause_a_panic() {
    let authority = Authority::generate(CLUSTER.parse().unwrap(), HOUR, CertTime::now()).unwrap();
    let leaf = authority.issue("app", Role::client("app").unwrap(), HOUR, CertTime::now()).unwrap();
    let der = leaf.certificate().as_ref();
    for end in 0..der.len() {
        let cut = CertificateDer::from(&der[..end]);
        assert!(Identity::from_certificate(&cut).is_err(), "truncated at {end}");
        let mut corrupt = der.to_vec();
        corrupt[end] ^= 0x55;
        // Parsing may succeed, for example if the byte is in the signature, but it must not panic.
        drop(Identity::from_certificate(&CertificateDer::from(corrupt)));
    }
    let mut long = der.to_vec();
    long.push(0);
    let error = Identity::from_certificate(&CertificateDer::from(long)).unwrap_err();
    assert_eq!(
        error,
        IdentityError::Certificate("unexpected data: 1 byte after the end of the certificate".to_owned())
    );
}
