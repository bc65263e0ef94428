//! The endpoint and the credentials of an S3 server, from the `AWS_*` environment variables.
//!
//! Without an access key, `object_store` fetches the credentials of the machine's *role*: from the metadata service of
//! EC2, from the agent of a container, or with a web identity. Each request carries their session token, so a role is
//! used only with Amazon S3 itself, or if [`ROLE_VARIABLE`] asks for it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};
use object_store::{ClientConfigKey, ClientOptions, RetryConfig};
use reqwest::Url;

use super::http_client::is_true;
use super::s3_response::Connector;

/// The time limit of one S3 request. It lets all concurrent uploads share a link of 2 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// The variable that allows the machine's role for any endpoint.
const ROLE_VARIABLE: &str = "QUORATE_USE_AWS_ROLE";
/// The domains of the public partitions of AWS.
const AWS_DOMAINS: [&str; 3] = [".amazonaws.com", ".amazonaws.com.cn", ".amazonaws.eu"];
pub(super) const SET_KEYS: &str = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";

/// The validated settings of an S3 client.
#[derive(Debug)]
pub(super) struct S3Config {
    values: Vec<(Key, String)>,
    sends_checksums: bool,
}

impl S3Config {
    /// Reads the settings, and refuses those with which data or credentials could reach the wrong server.
    pub(super) fn from_variables(variables: impl Iterator<Item = (OsString, OsString)>) -> Result<Self, String> {
        let mut all = BTreeMap::new();
        for (name, value) in variables {
            if let Some(name) = name.to_str().filter(|name| name.starts_with("AWS_") || *name == ROLE_VARIABLE) {
                all.insert(name.to_owned(), value.into_string().map_err(|_| format!("{name} is not valid UTF-8"))?);
            }
        }
        let mut values = Vec::new();
        for (name, value) in &all {
            let key = match name.as_str() {
                "AWS_EC2_METADATA_SERVICE_ENDPOINT" => Ok(Key::MetadataEndpoint),
                name => name.to_ascii_lowercase().parse(),
            };
            match (key, value.as_str()) {
                (Ok(Key::AccessKeyId | Key::SecretAccessKey), "") => {
                    return Err(format!("{name} is empty; {SET_KEYS}"));
                }
                (Ok(Key::Token), "") | (Err(_), _) => {}
                (Ok(key @ Key::MetadataEndpoint), url) => values.push((key, url.trim_end_matches('/').to_owned())),
                (Ok(key), value) => values.push((key, value.to_owned())),
            }
        }
        let has_value =
            |name: &str, wanted: &str| all.get(name).is_some_and(|value| value.eq_ignore_ascii_case(wanted));
        let config = Self { values, sends_checksums: !has_value("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required") };
        let endpoint = config.endpoint()?;
        if !config.uses_role() {
            return Ok(config);
        }
        if !has_value(ROLE_VARIABLE, "true") && endpoint.is_some_and(|url| !is_amazon_s3(&url)) {
            return Err(format!(
                "no access key; {SET_KEYS}; the endpoint is not Amazon S3, so it gets the credentials of this \
                 machine's role only with {ROLE_VARIABLE}=true"
            ));
        }
        if has_value("AWS_EC2_METADATA_DISABLED", "true") && config.uses_metadata_service() {
            return Err(format!(
                "no access key, and AWS_EC2_METADATA_DISABLED rules out the machine's role; {SET_KEYS}"
            ));
        }
        Ok(config)
    }

    /// Returns the value that `object_store` uses, which is the last one.
    fn get(&self, wanted: Key) -> Option<&str> {
        self.values.iter().rfind(|(key, _)| *key == wanted).map(|(_, value)| value.as_str())
    }

    fn is_set(&self, key: Key) -> bool {
        self.get(key).is_some()
    }

    fn is_enabled(&self, key: Key) -> bool {
        self.get(key).is_some_and(is_true)
    }

    /// Returns the endpoint, unless it is the default. Rejects one for which `object_store` would report an obscure
    /// error, or print a password.
    fn endpoint(&self) -> Result<Option<Url>, &'static str> {
        let Some(text) = self.get(Key::S3Endpoint).or_else(|| self.get(Key::Endpoint)) else { return Ok(None) };
        let url = Url::parse(text).ok();
        match url.as_ref().map(Url::scheme) {
            _ if text.contains('@') => {
                Err("AWS_ENDPOINT_URL must not contain credentials; set AWS_ACCESS_KEY_ID instead")
            }
            Some("http") if !self.is_enabled(Key::Client(ClientConfigKey::AllowHttp)) => {
                Err("AWS_ENDPOINT_URL does not use TLS; use https://, or set AWS_ALLOW_HTTP=true")
            }
            Some("http" | "https") => Ok(url),
            _ => Err("invalid AWS_ENDPOINT_URL; use the form https://HOST:PORT"),
        }
    }

    pub(super) fn uses_role(&self) -> bool {
        !self.is_set(Key::AccessKeyId) && !self.is_set(Key::SecretAccessKey) && !self.is_enabled(Key::SkipSignature)
    }

    /// Returns whether the role is that of an EC2 instance, which `object_store` tries if no other is configured.
    fn uses_metadata_service(&self) -> bool {
        let other_sources = [
            &[Key::WebIdentityTokenFile, Key::RoleArn][..],
            &[Key::ContainerCredentialsRelativeUri],
            &[Key::ContainerCredentialsFullUri, Key::ContainerAuthorizationTokenFile],
        ];
        !other_sources.iter().any(|keys| keys.iter().all(|key| self.is_set(*key)))
    }

    /// Creates a client that makes one attempt per call, and sets `has_responded` once the server has answered.
    pub(super) fn connect(self, bucket: &str, has_responded: Arc<AtomicBool>) -> object_store::Result<AmazonS3> {
        // `AmazonS3Builder::from_env` cannot be combined with client options, which would replace `AWS_ALLOW_HTTP`.
        let mut builder =
            AmazonS3Builder::new().with_client_options(ClientOptions::new().with_timeout(REQUEST_TIMEOUT));
        if self.sends_checksums {
            // A bucket with a default retention requires a checksum. The signature needs this one anyway.
            builder = builder.with_checksum_algorithm(Checksum::SHA256);
        }
        for (key, value) in self.values {
            builder = builder.with_config(key, value);
        }
        // A bulk delete reports its failures in the body of a successful response.
        let builder = builder.with_bucket_name(bucket).with_disable_bulk_delete(true);
        let builder = builder.with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
        // The source of the credentials gets an ordinary client, so that its 404 cannot pass for that of a file.
        let credentials = builder.clone().with_http_connector(Connector::Plain).build()?.credentials().clone();
        builder.with_credentials(credentials).with_http_connector(Connector::Checked { has_responded }).build()
    }
}

/// Returns whether a URL is one of Amazon S3. Other names in AWS's domains, such as those of load balancers, belong to
/// its customers.
fn is_amazon_s3(url: &Url) -> bool {
    let host = url.domain().unwrap_or_default();
    let Some(labels) = AWS_DOMAINS.iter().find_map(|domain| host.strip_suffix(domain)) else { return false };
    let is_s3 = |label: &str| matches!(label.split('-').next(), Some("s3" | "s3express"));
    let is_region = |label: &str| label.matches('-').count() > 1 && label.ends_with(|last: char| last.is_ascii_digit());
    let service =
        labels.rsplit('.').find(|label| is_s3(label) || !is_region(label) && !["dualstack", "vpce"].contains(label));
    url.scheme() == "https" && service.is_some_and(is_s3)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads the variables in `line`, and returns the reason if they are refused.
    fn refusal(line: &str) -> Option<String> {
        let pairs = line.split(' ').filter_map(|pair| pair.split_once('='));
        S3Config::from_variables(pairs.map(|(name, value)| (name.into(), value.into()))).err()
    }

    #[test]
    fn unusable_endpoint_or_empty_key_is_refused_with_a_remedy() {
        let with_keys = |line: &str| refusal(&format!("AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b {line}"));
        for (line, remedy) in [
            ("AWS_ENDPOINT_URL=host:9000", "https://HOST"),
            ("AWS_ENDPOINT_URL=", "https://HOST"),
            ("AWS_ENDPOINT_URL=http://host", "ALLOW_HTTP"),
            ("AWS_ENDPOINT_URL=https://a:b@host", "KEY_ID"),
            ("AWS_ACCESS_KEY_ID= AWS_SECRET_ACCESS_KEY=", "is empty"),
        ] {
            assert!(with_keys(line).unwrap().contains(remedy), "{line}");
        }
        for valid in ["", "AWS_ENDPOINT_URL=https://host", "AWS_ENDPOINT_URL=http://host AWS_ALLOW_HTTP=1"] {
            assert_eq!(with_keys(valid), None);
        }
    }

    #[test]
    fn role_is_used_only_for_amazon_s3_or_on_request() {
        for host in [
            "s3.amazonaws.com",
            "s3-us-west-2.amazonaws.com",
            "s3-fips.dualstack.us-gov-east-1.amazonaws.com",
            "backups.s3.cn-north-1.amazonaws.com.cn",
            "bucket.vpce-1a2b-3c4d.s3.eu-central-1.vpce.amazonaws.com",
        ] {
            assert_eq!(refusal(&format!("AWS_ENDPOINT_URL=https://{host}")), None, "{host}");
            assert!(refusal(&format!("AWS_ENDPOINT_URL=http://{host} AWS_ALLOW_HTTP=true")).is_some(), "{host}");
        }
        let web_identity = "AWS_ROLE_ARN=r AWS_WEB_IDENTITY_TOKEN_FILE=f";
        for host in [
            "s3.example.org",
            "s3.amazonaws.com.example.org",
            "s3.notamazonaws.com",
            "s3-minio-1.us-east-1.elb.amazonaws.com",
            "s3-minio-1.elb.us-east-1.amazonaws.com",
            "s3.execute-api.us-east-1.amazonaws.com",
        ] {
            let endpoints = format!("AWS_ENDPOINT_URL=https://s3.amazonaws.com AWS_ENDPOINT_URL_S3=https://{host}");
            for source in ["", web_identity, "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI=/r"] {
                assert!(refusal(&format!("{endpoints} {source}")).unwrap().contains(ROLE_VARIABLE), "{host}");
                assert_eq!(refusal(&format!("{endpoints} {source} {ROLE_VARIABLE}=true")), None);
            }
        }
        assert_eq!(refusal(""), None);
        assert_eq!(refusal("AWS_ENDPOINT_URL=https://public AWS_SKIP_SIGNATURE=true"), None);
        assert!(refusal("AWS_EC2_METADATA_DISABLED=True").unwrap().contains(SET_KEYS));
        assert_eq!(refusal(&format!("AWS_EC2_METADATA_DISABLED=true {web_identity}")), None);
    }
}
