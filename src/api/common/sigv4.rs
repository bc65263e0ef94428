//! The signing keys of AWS Signature Version 4.

use quorate_protocol::access::AccessSecret;
use ring::hmac;

/// The key that signs requests for one day, region and service.
#[derive(Debug, Clone)]
pub struct SigningKey(hmac::Key);

impl SigningKey {
    /// Derives the key for `scope`, which has the form `DATE/REGION/SERVICE/aws4_request`.
    #[must_use]
    pub fn derive(secret: &AccessSecret, scope: &str) -> Self {
        let key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let root = key(format!("AWS4{}", secret.expose()).as_bytes());
        Self(scope.split('/').fold(root, |parent, part| key(hmac::sign(&parent, part.as_bytes()).as_ref())))
    }

    /// Returns whether `signature` is the hexadecimal signature of `message`. The comparison takes constant time.
    #[must_use]
    pub fn verify(&self, message: &[u8], signature: &str) -> bool {
        decode_signature(signature).is_some_and(|signature| hmac::verify(&self.0, message, &signature).is_ok())
    }
}

fn decode_signature(text: &str) -> Option<[u8; 32]> {
    let digits: &[u8; 64] = text.as_bytes().try_into().ok()?;
    let value = |digit: u8| char::from(digit).to_digit(16);
    let mut bytes = [0; 32];
    for (byte, [high, low]) in bytes.iter_mut().zip(digits.as_chunks::<2>().0) {
        *byte = u8::try_from(value(*high)? * 16 + value(*low)?).ok()?;
    }
    Some(bytes)
}
