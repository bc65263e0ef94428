//! The HTTP client for requests that are signed with AWS credentials.

use std::error::Error;
use std::{env, fmt, fs};

use object_store::client::HttpClient;
use object_store::{ClientConfigKey, ClientOptions};
use quorate_pki::text;
use reqwest::Certificate;
use reqwest::redirect::Policy;

/// Creates a client that also trusts the certificates in `AWS_CA_BUNDLE`. Of `options`, it uses the two time limits
/// and the permission for HTTP.
///
/// Unlike the client of `object_store`, it follows no redirect, which would send a session token to another host.
pub fn http_client(options: &ClientOptions) -> Result<HttpClient, Box<dyn Error + Send + Sync>> {
    let user_agent = concat!("quorate/", env!("CARGO_PKG_VERSION"));
    let mut builder = reqwest::Client::builder().redirect(Policy::none()).http1_only().user_agent(user_agent);
    let option = |key| options.get_config_value(&key);
    builder = builder.https_only(!option(ClientConfigKey::AllowHttp).is_some_and(|value| is_true(&value)));
    if let Some(limit) = option(ClientConfigKey::Timeout) {
        builder = builder.timeout(humantime::parse_duration(&limit)?);
    }
    if let Some(limit) = option(ClientConfigKey::ConnectTimeout) {
        builder = builder.connect_timeout(humantime::parse_duration(&limit)?);
    }
    if let Some(path) = env::var_os("AWS_CA_BUNDLE") {
        let invalid = |reason: &dyn fmt::Display| format!("invalid AWS_CA_BUNDLE {}: {reason}", path.display());
        let pem = fs::read(&path).map_err(|error| invalid(&error))?;
        let roots =
            Certificate::from_pem_bundle(text::decode_lossy(&pem).as_bytes()).map_err(|error| invalid(&error))?;
        if roots.is_empty() {
            return Err(invalid(&"it has no certificate in PEM format").into());
        }
        builder = builder.tls_certs_merge(roots);
    }
    Ok(HttpClient::new(builder.build()?))
}

/// Returns whether `object_store` reads the value of a setting as true.
pub(super) fn is_true(value: &str) -> bool {
    ["1", "true", "on", "yes", "y"].iter().any(|word| value.eq_ignore_ascii_case(word))
}
