//! A blocking S3 client that sends every request as a presigned URL with signature version 4.

use std::net::SocketAddr;
use std::time::SystemTime;

use aws_lc_rs::{digest, hmac};

use super::http::{HttpClient, HttpResponse};

/// A client for one node's S3 API with one access key.
#[derive(Debug, Clone)]
pub(crate) struct S3Client {
    pub(crate) http: HttpClient,
    pub(crate) key_id: String,
    pub(crate) secret: String,
}

impl S3Client {
    /// Creates a client from the output of `quorate access key add --json`.
    pub(crate) fn new(address: SocketAddr, key: &serde_json::Value) -> Self {
        let text = |name: &str| key[name].as_str().expect("expected a string").to_owned();
        let http = HttpClient::new(address);
        Self { http, key_id: text("access_key"), secret: text("secret_key") }
    }

    /// Sends a request, which is a copy if it has a `source`.
    pub(crate) fn request(&self, method: &str, target: &str, source: Option<&str>, body: &[u8]) -> HttpResponse {
        let header = source.map(|source| ("x-amz-copy-source", source));
        self.request_with(method, target, header, body)
    }

    /// Sends a request with an optional `x-amz-*` header.
    pub(crate) fn request_with(
        &self,
        method: &str,
        target: &str,
        header: Option<(&str, &str)>,
        body: &[u8],
    ) -> HttpResponse {
        self.http.request(method, &self.presign(method, target, header), header.as_slice(), body)
    }

    /// Creates a bucket with versioning.
    pub(crate) fn create_versioned(&self, bucket: &str) {
        let document = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
        self.request("PUT", &format!("/{bucket}"), None, b"").expect(200);
        self.request("PUT", &format!("/{bucket}?versioning="), None, document).expect(200);
    }

    /// Appends a signature to `target`, whose query parameters must be sorted and have the form `name=value`.
    pub(crate) fn presign(&self, method: &str, target: &str, header: Option<(&str, &str)>) -> String {
        self.presign_at(SystemTime::now(), method, target, header)
    }

    /// Like [`Self::presign`], for a URL that is valid for ten minutes from `now`.
    pub(crate) fn presign_at(
        &self,
        now: SystemTime,
        method: &str,
        target: &str,
        header: Option<(&str, &str)>,
    ) -> String {
        let (path, query) =
            target.split_once('?').map_or((target, String::new()), |(path, query)| (path, format!("&{query}")));
        let now = humantime::format_rfc3339_seconds(now).to_string().replace(['-', ':'], "");
        let scope = format!("{}/us-east-1/s3/aws4_request", &now[..8]);
        let (name, line) = header.map_or_default(|(name, value)| (format!(";{name}"), format!("{name}:{value}\n")));
        let query = format!(
            "X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={}/{scope}&X-Amz-Date={now}&X-Amz-Expires=600&\
             X-Amz-SignedHeaders=host{name}{query}",
            self.key_id
        );
        let query = query.replace('/', "%2F").replace(';', "%3B");
        let host = self.http.address;
        let canonical = format!("{method}\n{path}\n{query}\nhost:{host}\n{line}\nhost{name}\nUNSIGNED-PAYLOAD");
        let hash = hex::encode(digest::digest(&digest::SHA256, canonical.as_bytes()));
        let text = format!("AWS4-HMAC-SHA256\n{now}\n{scope}\n{hash}");
        let sign = |key: Vec<u8>, text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
        };
        let key = scope.split('/').fold(format!("AWS4{}", self.secret).into_bytes(), sign);
        format!("{path}?{query}&X-Amz-Signature={}", hex::encode(sign(key, &text)))
    }
}

/// Returns the target of the version that a request to `path` has added.
pub(crate) fn version_target(path: &str, response: &HttpResponse) -> String {
    format!("{path}?versionId={}", response.header("x-amz-version-id").expect("the response names a version"))
}
