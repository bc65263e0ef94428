//! Tests of `AssumeRoleWithWebIdentity`.

use aws_lc_rs::hmac;
use quorate_protocol::access::{AccessPolicy, AccessSecret, Issuer, KeySource, TrustRule};
use serde_json::{Value, json};

use super::test_issuer::{IssuerKey, URL, key_set, token, with};
use super::{NOW, NOW_SECONDS, POLICY, Reply, TestNode, encode, unsigned};

const SUBJECT: &str = "system:serviceaccount:data:etl";

fn header() -> Value {
    json!({ "alg": "ES256", "kid": "1" })
}

fn claims() -> Value {
    json!({ "iss": URL, "sub": SUBJECT, "aud": ["other", "quorate"], "exp": NOW_SECONDS + 600, "pod": { "name": "a" } })
}

impl TestNode {
    /// Returns a node that maps the namespace `data` to `etl`, and the key `1` of its issuer.
    fn with_issuer() -> (Self, IssuerKey) {
        let node = Self::start();
        let key = IssuerKey::es256();
        node.set_keys(&[key.jwk("1")], 1);
        node.trust("etl", 1);
        (node, key)
    }

    fn set_keys(&self, keys: &[Value], nonce: u32) {
        let issuer = Issuer { url: URL.parse().unwrap(), keys: KeySource::Stored(key_set(keys)) };
        self.backend.change_policy(self.backend.policy().unwrap().issuer_change(issuer, NOW, nonce));
    }

    fn trust(&self, principal: &str, nonce: u64) {
        let subject = "system:serviceaccount:data:*".parse().unwrap();
        let rule = TrustRule { issuer: URL.parse().unwrap(), audience: "quorate".parse().unwrap(), subject };
        let secret = AccessSecret::new("secret-of-the-rule".to_owned());
        self.backend.change_policy(AccessPolicy::new_trust_rule(principal.parse().unwrap(), rule, secret, NOW, nonce));
    }

    /// Exchanges a token, and checks that the response does not repeat any part of it.
    async fn exchange(&self, token: &str, more: &[(&str, &str)]) -> Reply {
        let parameters = [("Action", "AssumeRoleWithWebIdentity"), ("WebIdentityToken", token)];
        let reply = self.send(unsigned("", &format!("{}&{}", encode(&parameters), encode(more)))).await;
        assert!(token.split('.').all(|part| part.len() < 16 || !reply.body.contains(part)), "{reply:?}");
        reply
    }
}

#[tokio::test]
async fn tokens_of_both_algorithms_start_a_session_of_the_trusted_principal() {
    let (node, elliptic) = TestNode::with_issuer();
    let rsa = IssuerKey::rs256();
    node.set_keys(&[rsa.jwk("2"), elliptic.jwk("1")], 2);
    for token in [
        elliptic.sign(&header(), &claims()),
        elliptic.sign(&json!({ "alg": "ES256" }), &with(&claims(), "aud", "quorate")),
        format!("{}\n", rsa.sign(&json!({ "alg": "RS256", "kid": "2" }), &claims())),
    ] {
        let reply = node.exchange(&token, &[]).await;
        let facts = ["SubjectFromWebIdentityToken", "Audience", "Provider"].map(|name| reply.text(name));
        assert_eq!(facts, [SUBJECT, "quorate", URL]);
        assert_eq!(node.identify(&reply.session()).await.text("UserId"), "etl:session");
    }
    // The stored key decides the algorithm.
    let other_algorithm = rsa.sign(&json!({ "alg": "RS256", "kid": "1" }), &claims());
    node.exchange(&other_algorithm, &[]).await.assert_error(400, "InvalidIdentityToken", "signature");
    // `MinIO`'s SDK for Python sends the parameters in the query.
    let query = format!("Action=AssumeRoleWithWebIdentity&WebIdentityToken={}", elliptic.sign(&header(), &claims()));
    assert_eq!(node.send(unsigned(&query, "")).await.status, 200);
}

#[tokio::test]
async fn token_that_the_stored_keys_have_not_signed_is_refused() {
    let (node, key) = TestNode::with_issuer();
    let other = IssuerKey::es256();
    let valid = key.sign(&header(), &claims());
    let (_, signature) = valid.rsplit_once('.').unwrap();
    let changed = token(&header(), &with(&claims(), "sub", "system:serviceaccount:data:admin"), |_| Vec::new());
    let public = hmac::Key::new(hmac::HMAC_SHA256, key.public_bytes());
    let symmetric =
        token(&with(&header(), "alg", "HS256"), &claims(), |text| hmac::sign(&public, text).as_ref().to_vec());
    let own_keys = with(&with(&header(), "jwk", other.jwk("1")), "jku", "not a URL");
    for (token, needle) in [
        (other.sign(&header(), &claims()), "signature"),
        (other.sign(&own_keys, &claims()), "signature"),
        (format!("{changed}{signature}"), "signature"),
        (token(&header(), &claims(), |_| vec![0; 64]), "signature"),
        (token(&with(&header(), "alg", "none"), &claims(), |_| Vec::new()), "RS256 or ES256"),
        (symmetric, "RS256 or ES256"),
        (key.sign(&with(&header(), "kid", "2"), &claims()), "kid"),
        (key.sign(&with(&header(), "crit", json!(["future"])), &claims()), ""),
        (key.sign(&header(), &with(&claims(), "padding", "a".repeat(13 << 10))), "limit is 16384"),
    ] {
        node.exchange(&token, &[]).await.assert_error(400, "InvalidIdentityToken", needle);
    }
    for length in 0..valid.len() {
        node.exchange(&valid[..length], &[]).await.assert_error(400, "InvalidIdentityToken", "");
    }
    assert_eq!(node.exchange(&key.sign(&own_keys, &claims()), &[]).await.status, 200);
}

/// The node's clock is in the past, so these tokens have all expired by the clock of the machine.
#[tokio::test]
async fn claims_must_be_present_trusted_and_current_by_the_corrected_clock() {
    let (node, key) = TestNode::with_issuer();
    let signed = |name: &str, value: Value| key.sign(&header(), &with(&claims(), name, value));
    for (name, value) in [("exp", json!(NOW_SECONDS - 59)), ("exp", json!(1.8e9)), ("nbf", json!(NOW_SECONDS + 60))] {
        assert_eq!(node.exchange(&signed(name, value), &[]).await.status, 200, "{name}");
    }
    for (name, value, needle) in [
        ("iss", Value::Null, "needs the claims"),
        ("sub", Value::Null, "needs the claims"),
        ("aud", Value::Null, "needs the claims"),
        ("exp", Value::Null, "needs the claims"),
        ("exp", json!("never"), "needs the claims"),
        ("sub", json!(format!("{SUBJECT:a<256}")), "255 bytes"),
        ("nbf", json!(NOW_SECONDS + 61), "valid only in 61 s"),
        ("iss", json!(format!("{URL}/")), "issuer of the token is unknown"),
        ("aud", json!("sts.amazonaws.com"), "audience"),
        ("aud", json!([]), "audience"),
    ] {
        node.exchange(&signed(name, value), &[]).await.assert_error(400, "InvalidIdentityToken", needle);
    }
    let expired = signed("exp", json!(NOW_SECONDS - 60));
    node.exchange(&expired, &[]).await.assert_error(400, "ExpiredTokenException", "60 s ago");
    let untrusted = signed("sub", json!("system:serviceaccount:data2:etl"));
    node.exchange(&untrusted, &[]).await.assert_error(403, "AccessDenied", "system:serviceaccount:data2:etl");
}

#[tokio::test]
async fn role_selects_among_the_principals_that_trust_a_subject() {
    let (node, key) = TestNode::with_issuer();
    node.trust("reader", 2);
    let token = key.sign(&header(), &claims());
    node.exchange(&token, &[]).await.assert_error(403, "AccessDenied", "RoleArn");
    let reader = node.exchange(&token, &[("RoleArn", "arn:aws:iam::0:role/reader")]).await;
    assert_eq!(node.identify(&reader.session()).await.text("UserId"), "reader:session");
    for arn in ["arn:aws:iam::0:role/admin", "reader"] {
        node.exchange(&token, &[("RoleArn", arn)]).await.assert_error(403, "AccessDenied", "no trust rule");
    }
}

#[tokio::test]
async fn web_identity_without_a_policy_chains_once_for_an_hour() {
    let (node, key) = TestNode::with_issuer();
    let token = key.sign(&header(), &claims());
    let first = node.exchange(&token, &[]).await.session();
    let second = node.assume_role(&first, &[("DurationSeconds", "7200")]).await;
    assert_eq!(second.text("Expiration"), "2025-07-20T09:26:40Z");
    let narrowed = node.exchange(&token, &[("Policy", POLICY)]).await;
    for session in [second.session(), narrowed.session()] {
        node.assume_role(&session, &[]).await.assert_error(403, "AccessDenied", "cannot start another");
    }
}

#[tokio::test]
async fn sessions_outlive_new_keys_of_their_issuer_but_not_its_revocation() {
    let (node, key) = TestNode::with_issuer();
    let token = key.sign(&header(), &claims());
    let first = node.exchange(&token, &[]).await.session();
    let chained = node.assume_role(&first, &[]).await.session();
    node.set_keys(&[IssuerKey::es256().jwk("1")], 2);
    node.exchange(&token, &[]).await.assert_error(400, "InvalidIdentityToken", "signature");
    assert_eq!(node.identify(&chained).await.status, 200);
    node.backend.change_policy(node.backend.policy().unwrap().issuer_revocation(&URL.parse().unwrap()));
    for session in [first, chained] {
        node.identify(&session).await.assert_error(403, "InvalidClientTokenId", "revoked");
    }
}
