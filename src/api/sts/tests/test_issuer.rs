//! An issuer that signs tokens without the library that verifies them.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::KeySize;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _, RSA_PKCS1_SHA256, RsaKeyPair};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};

pub(super) const URL: &str = "https://issuer.example";

/// A private key of an issuer.
pub(super) enum IssuerKey {
    Es256(EcdsaKeyPair),
    Rs256(RsaKeyPair),
}

impl IssuerKey {
    pub(super) fn es256() -> Self {
        Self::Es256(EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap())
    }

    pub(super) fn rs256() -> Self {
        Self::Rs256(RsaKeyPair::generate(KeySize::Rsa2048).unwrap())
    }

    pub(super) fn public_bytes(&self) -> &[u8] {
        match self {
            Self::Es256(key) => key.public_key().as_ref(),
            Self::Rs256(key) => key.public_key().as_ref(),
        }
    }

    /// Returns the public key as an element of a key set.
    pub(super) fn jwk(&self, id: &str) -> Value {
        let part = |start: usize, length: usize| URL_SAFE_NO_PAD.encode(&self.public_bytes()[start..start + length]);
        match self {
            Self::Es256(_) => json!({ "kid": id, "kty": "EC", "crv": "P-256", "x": part(1, 32), "y": part(33, 32) }),
            // The modulus follows the DER headers of a sequence and an integer, and a zero.
            Self::Rs256(_) => {
                json!({ "kid": id, "kty": "RSA", "use": "sig", "alg": "RS256", "n": part(9, 256), "e": "AQAB" })
            }
        }
    }

    pub(super) fn sign(&self, header: &Value, claims: &Value) -> String {
        let random = SystemRandom::new();
        token(header, claims, |message| match self {
            Self::Es256(key) => key.sign(&random, message).unwrap().as_ref().to_vec(),
            Self::Rs256(key) => {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(&RSA_PKCS1_SHA256, &random, message, &mut signature).unwrap();
                signature
            }
        })
    }
}

/// Returns a token with the signature that `sign` makes.
pub(super) fn token(header: &Value, claims: &Value, sign: impl FnOnce(&[u8]) -> Vec<u8>) -> String {
    let message = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(sign(message.as_bytes())))
}

pub(super) fn key_set(keys: &[Value]) -> String {
    json!({ "keys": keys }).to_string()
}

/// Returns a copy of an object with another value of one member. Null removes the member.
pub(super) fn with(object: &Value, name: &str, value: impl Into<Value>) -> Value {
    let mut members = object.as_object().unwrap().clone();
    members.insert(name.to_owned(), value.into());
    members.retain(|_, member| !member.is_null());
    Value::Object(members)
}
