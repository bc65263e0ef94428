//! AWS Signature Version 4 for the requests of benchmarks.

use std::cell::RefCell;
use std::fmt;
use std::time::SystemTime;

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hmac::{self, HMAC_SHA256};
use serde::{Deserialize, Serialize};

/// The credentials and the region of an AWS client.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKey {
    /// The access key ID.
    pub id: String,
    /// The secret access key.
    pub secret: String,
    /// The session token of temporary credentials.
    pub session_token: Option<String>,
    /// The region that signatures name.
    pub region: String,
}

impl fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessKey").field("id", &self.id).finish_non_exhaustive()
    }
}

/// A signer of S3 and DynamoDB requests.
#[derive(Debug)]
pub struct Signer {
    key: AccessKey,
    /// The signing key of the last request with its scope, which changes once a day.
    derived: RefCell<Option<(String, hmac::Key)>>,
}

impl Signer {
    /// Returns a signer that uses `key`.
    #[must_use]
    pub const fn new(key: AccessKey) -> Self {
        Self { key, derived: RefCell::new(None) }
    }

    /// Returns the region that signatures name.
    pub(super) fn region(&self) -> &str {
        &self.key.region
    }

    /// Returns the headers that authenticate an S3 request. The body is not signed, as usual over TLS.
    ///
    /// `target` is the path and the query in canonical form: percent-encoded, with sorted parameters.
    pub fn sign_s3(&self, host: &str, method: &str, target: &str) -> Vec<(&'static str, String)> {
        const PAYLOAD: &str = "UNSIGNED-PAYLOAD";
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let header = ("x-amz-content-sha256", PAYLOAD.to_owned());
        self.sign("s3", &format!("{method}\n{path}\n{query}\nhost:{host}"), header, PAYLOAD)
    }

    /// Returns the headers that authenticate a DynamoDB request and name its operation.
    pub fn sign_dynamodb(&self, host: &str, operation: &str, body: &[u8]) -> Vec<(&'static str, String)> {
        let header = ("x-amz-target", format!("DynamoDB_20120810.{operation}"));
        let payload = hex::encode(digest(&SHA256, body));
        let mut headers = self.sign("dynamodb", &format!("POST\n/\n\nhost:{host}"), header, &payload);
        headers.push(("content-type", "application/x-amz-json-1.0".to_owned()));
        headers
    }

    /// Signs a request whose canonical form starts with `start`, which ends with the `host` header.
    fn sign(
        &self,
        service: &str,
        start: &str,
        header: (&'static str, String),
        payload: &str,
    ) -> Vec<(&'static str, String)> {
        let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string().replace(['-', ':'], "");
        let scope = format!("{}/{}/{service}/aws4_request", &now[..8], self.key.region);
        let mut headers = vec![header, ("x-amz-date", now.clone())];
        headers.extend(self.key.session_token.clone().map(|token| ("x-amz-security-token", token)));
        headers.sort_unstable();
        let mut canonical = start.to_owned();
        let mut names = "host".to_owned();
        for (name, value) in &headers {
            canonical.extend(["\n", name, ":", value]);
            names.extend([";", name]);
        }
        canonical.extend(["\n\n", &names, "\n", payload]);
        let text = format!("AWS4-HMAC-SHA256\n{now}\n{scope}\n{}", hex::encode(digest(&SHA256, canonical.as_bytes())));
        let mut derived = self.derived.borrow_mut();
        derived.take_if(|(other, _)| *other != scope);
        let (_, key) = derived.get_or_insert_with(|| {
            let secret = hmac::Key::new(HMAC_SHA256, format!("AWS4{}", self.key.secret).as_bytes());
            let derive = |key, part: &str| hmac::Key::new(HMAC_SHA256, hmac::sign(&key, part.as_bytes()).as_ref());
            (scope.clone(), scope.split('/').fold(secret, derive))
        });
        let signature = hex::encode(hmac::sign(key, text.as_bytes()));
        let id = &self.key.id;
        let authorization =
            format!("AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={names}, Signature={signature}");
        headers.push(("authorization", authorization));
        headers
    }
}
