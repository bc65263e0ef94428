//! A client for one table of the DynamoDB API, with failover and retries.
//!
//! Imports and exports use a node's DynamoDB listener, like any application. Grants, quotas, indexes and streams thus
//! apply to them, and the operations are not compiled a second time in this crate.

use std::cell::Cell;
use std::env;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use clap::Args;
use hyper::{Request, Uri};
use object_store::ClientOptions;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::HttpClient;
use quorate_dynamodb::ErrorKind;
use quorate_dynamodb::key::{KeyAttribute, KeySchema};
use quorate_dynamodb::tables::TableName;
use quorate_protocol::types::{WallTime, backoff};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value as Json, json};

use crate::access::AccessKeyArgs;
use crate::exit_code::{UnknownOutcome, UsageError};
use crate::output;

/// The time limit of one attempt. A node answers within 12 seconds of receiving the request.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
/// The bounds of the delay before a retry. Rate quotas refill within a second.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// The time without any success after which the user learns the reason.
const WARNING_DELAY: Duration = Duration::from_secs(5);

/// The arguments that say how to reach the DynamoDB API.
#[derive(Debug, Args)]
#[command(mut_arg("access_key", |arg| {
    arg.help("ID of the access key for the table. Default: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
}))]
pub(super) struct EndpointArgs {
    /// URL of a node's DynamoDB listener. Further ones, separated by commas, are used if it fails.
    #[arg(long, value_name = "URL", env = "AWS_ENDPOINT_URL_DYNAMODB", required = true)]
    #[arg(value_delimiter = ',', value_parser = parse_url)]
    endpoint_url: Vec<Uri>,
    #[command(flatten)]
    key: AccessKeyArgs,
    /// Maximum number of concurrent requests.
    #[arg(long, default_value = "16", value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    in_flight: u16,
    /// Time for which requests are retried while none succeeds. The command then exits with 5.
    #[arg(long, default_value = "1m", value_name = "TIME", value_parser = quorate_config::parse_duration)]
    retry_for: Duration,
}

fn parse_url(text: &str) -> Result<Uri, &'static str> {
    let url = text.parse::<Uri>().ok().filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
    url.ok_or("use the form https://HOST:PORT or http://HOST:PORT")
}

/// A response with an error status. The DynamoDB manual says for each type whether a write was applied.
#[derive(Debug, Default, Deserialize, thiserror::Error)]
#[error("{message} ({})", self.name())]
pub(crate) struct ErrorResponse {
    #[serde(rename = "__type")]
    kind: String,
    #[serde(alias = "Message")]
    message: String,
    #[serde(skip)]
    status: u16,
}

impl ErrorResponse {
    fn name(&self) -> &str {
        self.kind.rsplit('#').next().unwrap_or_default()
    }

    pub(crate) fn is(&self, kind: ErrorKind) -> bool {
        self.name() == kind.name()
    }

    fn is_transient(&self) -> bool {
        matches!(self.status, 429 | 500 | 502..=504)
            || self.is(ErrorKind::Throttling)
            || self.is(ErrorKind::TransactionConflict)
    }
}

/// A table that exists, and the connections to the nodes that serve it.
pub(super) struct TableClient {
    pub(super) name: TableName,
    pub(super) id: String,
    pub(super) arn: String,
    pub(super) schema: KeySchema,
    pub(super) in_flight: usize,
    pub(super) endpoints: Endpoints,
}

impl TableClient {
    pub(super) async fn connect(name: TableName, args: EndpointArgs) -> anyhow::Result<Self> {
        let in_flight = args.in_flight.into();
        let endpoints = Endpoints::new(args)?;
        let response = endpoints.call::<Json>("DescribeTable", json!({ "TableName": name }).to_string()).await;
        let response = response.map_err(|error| match error.downcast_ref::<ErrorResponse>() {
            Some(response) if response.is(ErrorKind::ResourceNotFound) => {
                error.context(format!("create table {name} first"))
            }
            _ => error.context(format!("cannot open table {name}")),
        })?;
        let table = &response["Table"];
        let key = |position: usize| {
            let name = table["KeySchema"][position]["AttributeName"].as_str()?;
            let definition = table["AttributeDefinitions"]
                .as_array()?
                .iter()
                .find(|attribute| attribute["AttributeName"] == name)?;
            let kind = serde_json::from_value(definition["AttributeType"].clone()).ok()?;
            Some(KeyAttribute { name: name.to_owned(), kind })
        };
        let (Some(partition), Some(id), Some(arn)) = (key(0), table["TableId"].as_str(), table["TableArn"].as_str())
        else {
            bail!("the description of table {name} lacks its key, ID or ARN; check --endpoint-url");
        };
        let schema = KeySchema { partition, sort: key(1) };
        Ok(Self { name, id: id.to_owned(), arn: arn.to_owned(), schema, in_flight, endpoints })
    }
}

/// The DynamoDB listeners of a cluster. All requests go to one of them until it fails.
pub(super) struct Endpoints {
    client: HttpClient,
    urls: Vec<Uri>,
    credential: AwsCredential,
    retry_for: Duration,
    /// The position in `urls` of the listener that is in use.
    current: Cell<usize>,
    has_succeeded: Cell<bool>,
    /// The time of the first failure since the last success.
    failing_since: Cell<Option<Instant>>,
    has_warned: Cell<bool>,
    now: Cell<WallTime>,
}

impl Endpoints {
    fn new(args: EndpointArgs) -> anyhow::Result<Self> {
        let (key_id, secret_key) = match args.key.read()? {
            Some(key) => (key.id().to_owned(), key.secret().expose().to_owned()),
            None => {
                env::var("AWS_ACCESS_KEY_ID").ok().zip(env::var("AWS_SECRET_ACCESS_KEY").ok()).ok_or_else(|| {
                    let remedy = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or run `. .quorate/aws.env` for \
                              `quorate dev`";
                    UsageError(format!("no access key; {remedy}"))
                })?
            }
        };
        let options = ClientOptions::new().with_allow_http(true).with_timeout(ATTEMPT_TIMEOUT);
        Ok(Self {
            client: quorate_backup::http_client(&options).map_err(anyhow::Error::from_boxed)?,
            urls: args.endpoint_url,
            credential: AwsCredential { key_id, secret_key, token: None },
            retry_for: args.retry_for,
            current: Cell::new(0),
            has_succeeded: Cell::new(false),
            failing_since: Cell::new(None),
            has_warned: Cell::new(false),
            now: Cell::new(WallTime::from_millis(0)),
        })
    }

    /// Returns the cluster's time at the latest response, rounded down to a second.
    pub(super) fn now(&self) -> WallTime {
        self.now.get()
    }

    /// Runs an operation, which must be safe to repeat.
    pub(super) async fn call<T: DeserializeOwned>(&self, operation: &str, body: String) -> anyhow::Result<T> {
        let response = self.send_with_retries(operation, body.into()).await?;
        serde_json::from_slice(&response).with_context(|| format!("invalid response to {operation}"))
    }

    async fn send_with_retries(&self, operation: &str, body: Bytes) -> anyhow::Result<Bytes> {
        let mut failures = 0;
        loop {
            let position = self.current.get();
            let url = &self.urls[position];
            let error = match self.send(url, operation, body.clone()).await {
                Ok(response) => {
                    self.has_succeeded.set(true);
                    self.failing_since.set(None);
                    self.has_warned.set(false);
                    return Ok(response);
                }
                Err(error) => error,
            };
            let is_transient = match error.downcast_ref::<ErrorResponse>() {
                Some(response) if !response.is_transient() => return Err(error),
                Some(_) => true,
                // An address or a certificate that has never worked is probably wrong.
                None => self.has_succeeded.get() || position + 1 < self.urls.len(),
            };
            let reason = format!("no success at {url}: {}", output::error_text(&error));
            let failing_since = self.failing_since.get().unwrap_or_else(Instant::now);
            if !is_transient && url.scheme_str() == Some("https") {
                bail!(UnknownOutcome(format!(
                    "{reason}; check --endpoint-url, and set AWS_CA_BUNDLE to the CA's file"
                )));
            }
            if !is_transient || failing_since.elapsed() > self.retry_for {
                bail!(UnknownOutcome(reason));
            }
            if failing_since.elapsed() > WARNING_DELAY && !self.has_warned.replace(true) {
                output::print_stderr(&format!("warning: {reason}; retrying"));
            }
            self.failing_since.set(Some(failing_since));
            self.current.set((position + 1) % self.urls.len());
            tokio::time::sleep(backoff(RETRY_DELAY_MIN, failures, RETRY_DELAY_MAX)).await;
            failures += 1;
        }
    }

    async fn send(&self, url: &Uri, operation: &str, body: Bytes) -> anyhow::Result<Bytes> {
        let mut request = Request::post(url)
            .header("content-type", "application/x-amz-json-1.0")
            .header("x-amz-target", format!("DynamoDB_20120810.{operation}"))
            .body(body.into())?;
        AwsAuthorizer::new(&self.credential, "dynamodb", "us-east-1").try_authorize(&mut request, None)?;
        let (head, body) = self.client.execute(request).await?.into_parts();
        let body = body.bytes().await?;
        if head.status.is_success() {
            let date = head.headers.get("date").ok_or_else(|| anyhow!("the response has no date"))?;
            let now = httpdate::parse_http_date(date.to_str()?)?.duration_since(UNIX_EPOCH)?;
            self.now.set(WallTime::from_millis(now.as_secs() * 1_000));
            return Ok(body);
        }
        let error = serde_json::from_slice(&body).unwrap_or_else(|_| ErrorResponse {
            kind: head.status.to_string(),
            message: format!("{url} did not answer like a DynamoDB listener"),
            ..ErrorResponse::default()
        });
        bail!(ErrorResponse { status: head.status.as_u16(), ..error })
    }
}
