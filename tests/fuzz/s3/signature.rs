//! The signatures of the requests in a script, made with the access key of the in-memory node.

use std::collections::BTreeSet;

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hmac;
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderName, HeaderValue};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use quorate_frontend::fake_node::{SECRET, TOKEN, wall_clock};
use quorate_model::json::format_time;

use super::{ScriptRequest, replace};
use crate::{split, split_once};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const CONTENT_SHA256: &str = "x-amz-content-sha256";
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED.remove(b'/');
/// The number of chunks of a signed body. Each is 80 bytes longer than in the script.
const CHUNKS_MAX: usize = 64;

/// The time, scope and key of a version 4 signature.
struct Signer {
    time: String,
    scope: String,
    key: hmac::Key,
}

impl Signer {
    fn new() -> Self {
        let time = format!("{}Z", &format_time(wall_clock()).replace(['-', ':'], "")[..15]);
        let scope = format!("{}/us-east-1/s3/aws4_request", &time[..8]);
        let key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let root = key(format!("AWS4{SECRET}").as_bytes());
        let key = scope.split('/').fold(root, |parent, part| key(hmac::sign(&parent, part.as_bytes()).as_ref()));
        Self { time, scope, key }
    }

    fn sign(&self, algorithm_suffix: &str, text: &str) -> String {
        let text = format!("{ALGORITHM}{algorithm_suffix}\n{}\n{}\n{text}", self.time, self.scope);
        hex::encode(hmac::sign(&self.key, text.as_bytes()))
    }
}

impl ScriptRequest {
    /// Adds the signature that the first word of the request selects. Any other word leaves the request unchanged.
    ///
    /// - `v2` and `url` presign the URL with version 2 and 4. For `v2`, the query must be sorted subresources.
    /// - `v4` adds an `Authorization` header.
    /// - `chunks` also signs the parts of the body between `|` as chunks. With `x-amz-trailer`, the last part is
    ///   the trailer.
    /// - `form` signs the first line of the body as the policy of the form that follows, which can use `$POLICY`,
    ///   `$CREDENTIAL`, `$DATE` and `$SIGNATURE`.
    pub(super) fn sign(mut self) -> Option<Self> {
        match self.scheme.as_str() {
            "v2" => self.presign_version2(),
            "url" => self.presign_version4(&Signer::new()),
            "v4" => drop(self.authorize(&Signer::new(), &sha256(&self.body))?),
            "chunks" => self.sign_chunks(&Signer::new())?,
            "form" => self.sign_form(&Signer::new())?,
            _ => {}
        }
        Some(self)
    }

    fn add_query(&mut self, parameters: &str) {
        let separator = if self.query.is_empty() { "" } else { "&" };
        self.query.extend([separator, parameters]);
    }

    fn presign_version2(&mut self) {
        let expires = u32::MAX;
        let separator = if self.query.is_empty() { "" } else { "?" };
        let text = format!("{}\n\n\n{expires}\n{}{separator}{}", self.method, self.path, self.query);
        let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, SECRET.as_bytes());
        let signature = escape(&STANDARD.encode(hmac::sign(&key, text.as_bytes())), ESCAPED);
        self.add_query(&format!("AWSAccessKeyId={TOKEN}&Expires={expires}&Signature={signature}"));
    }

    fn presign_version4(&mut self, signer: &Signer) {
        let Signer { time, scope, .. } = signer;
        let names = escape(&self.header_names().join(";"), ESCAPED);
        self.add_query(&format!(
            "X-Amz-Algorithm={ALGORITHM}&X-Amz-Credential={TOKEN}/{scope}&X-Amz-Date={time}&X-Amz-Expires=900&\
             X-Amz-SignedHeaders={names}"
        ));
        self.add_query(&format!("X-Amz-Signature={}", self.signature(signer, "UNSIGNED-PAYLOAD")));
    }

    /// Adds the `Authorization` header and returns its signature. The script can override the hash of the payload.
    fn authorize(&mut self, signer: &Signer, payload: &str) -> Option<String> {
        self.headers.entry("x-amz-date").or_insert(signer.time.parse().ok()?);
        let payload = self.headers.entry(CONTENT_SHA256).or_insert(payload.parse().ok()?).to_str().ok()?.to_owned();
        let signature = self.signature(signer, &payload);
        let names = self.header_names().join(";");
        let value =
            format!("{ALGORITHM} Credential={TOKEN}/{}, SignedHeaders={names}, Signature={signature}", signer.scope);
        self.headers.insert(AUTHORIZATION, value.parse().ok()?);
        Some(signature)
    }

    fn sign_chunks(&mut self, signer: &Signer) -> Option<()> {
        let body = std::mem::take(&mut self.body);
        let mut chunks: Vec<_> = split(&body, b"|").take(CHUNKS_MAX).collect();
        let trailer = chunks.pop_if(|_| self.headers.contains_key("x-amz-trailer"));
        let length: usize = chunks.iter().map(|chunk| chunk.len()).sum();
        self.headers.entry("x-amz-decoded-content-length").or_insert(length.into());
        let suffix = if trailer.is_some() { "-TRAILER" } else { "" };
        let mut signature = self.authorize(signer, &format!("STREAMING-{ALGORITHM}-PAYLOAD{suffix}"))?;
        chunks.push(&[]);
        for (number, chunk) in chunks.iter().enumerate() {
            signature = signer.sign("-PAYLOAD", &format!("{signature}\n{}\n{}", sha256(&[]), sha256(chunk)));
            let separator = if number == 0 { "" } else { "\r\n" };
            self.body.extend(format!("{separator}{:x};chunk-signature={signature}\r\n", chunk.len()).bytes());
            self.body.extend_from_slice(chunk);
        }
        if let Some(trailer) = trailer {
            let signature = signer.sign("-TRAILER", &format!("{signature}\n{}", sha256(&[trailer, b"\n"].concat())));
            self.body.extend_from_slice(trailer);
            self.body.extend(format!("\r\nx-amz-trailer-signature:{signature}\r\n").bytes());
        }
        self.body.extend_from_slice(b"\r\n");
        Some(())
    }

    fn sign_form(&mut self, signer: &Signer) -> Option<()> {
        let (policy, form) = split_once(&self.body, b"\n")?;
        let policy = STANDARD.encode(policy);
        let form = replace(form, "$CREDENTIAL", format!("{TOKEN}/{}", signer.scope).as_bytes());
        let form = replace(&form, "$DATE", signer.time.as_bytes());
        let form = replace(&form, "$SIGNATURE", hex::encode(hmac::sign(&signer.key, policy.as_bytes())).as_bytes());
        self.body = replace(&form, "$POLICY", policy.as_bytes());
        Some(())
    }

    fn header_names(&self) -> Vec<&str> {
        Vec::from_iter(self.headers.keys().map(HeaderName::as_str).collect::<BTreeSet<_>>())
    }

    /// Returns the version 4 signature of the canonical request, which covers all headers.
    fn signature(&self, signer: &Signer, payload: &str) -> String {
        let query = self.query.replace('+', " ");
        let pairs =
            query.split('&').filter(|pair| !pair.is_empty()).map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let mut pairs: Vec<_> = pairs.map(|(name, value)| [name, value].map(|text| escape(text, ESCAPED))).collect();
        pairs.sort();
        let query = pairs.iter().map(|pair| pair.join("=")).collect::<Vec<_>>().join("&");
        let mut text = format!("{}\n{}\n{query}\n", self.method, escape(&self.path, ESCAPED_IN_PATH));
        let names = self.header_names();
        for name in &names {
            let values: Vec<_> = self.headers.get_all(*name).iter().map(HeaderValue::as_bytes).collect();
            let value = String::from_utf8_lossy(&values.join(&b',')).split_whitespace().collect::<Vec<_>>().join(" ");
            text.extend([name, ":", &value, "\n"]);
        }
        text.extend(["\n", &names.join(";"), "\n", payload]);
        signer.sign("", &sha256(text.as_bytes()))
    }
}

/// Returns the canonical form of a part of a URL, which may already have escapes.
fn escape(text: &str, escaped: &'static AsciiSet) -> String {
    percent_encode(&percent_decode_str(text).collect::<Vec<_>>(), escaped).to_string()
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}
