//! `quorate probe`: an HTTP client for the health checks of containers, whose image has no curl.

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use clap::Args;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::client::conn::http1;
use hyper::http::uri::Authority;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use super::connection::block_on;
use super::output;
use super::request::parse_timeout;

/// Maximum size of a response body. A node sends one sentence.
const BODY_BYTES_MAX: usize = 64 * 1024;

/// Check whether a node is ready to serve requests.
///
/// Exits with code 0 if it is. Otherwise prints the reason and exits with code 1. Needs no certificate.
#[derive(Debug, Args)]
pub(crate) struct ProbeArgs {
    /// Address of the node's HTTP listener.
    #[arg(value_name = "HOST:PORT", env = "QUORATE_HTTP_LISTEN", default_value = "127.0.0.1:7480")]
    #[arg(value_parser = parse_address)]
    address: Authority,
    /// Only check that the process needs no restart (/healthz instead of /readyz).
    #[arg(long)]
    live: bool,
    /// Time to wait for the response, such as 500ms.
    #[arg(long, default_value = "2s", value_name = "TIME", value_parser = parse_timeout)]
    timeout: Duration,
}

fn parse_address(text: &str) -> Result<Authority, &'static str> {
    let address = text.parse::<Authority>().ok().filter(|address| address.port().is_some());
    address.ok_or("expected HOST:PORT, such as 127.0.0.1:7480")
}

/// Runs `quorate probe`.
pub(crate) fn run(args: &ProbeArgs) -> anyhow::Result<()> {
    let (path, state) = if args.live { ("healthz", "live\n") } else { ("readyz", "ready\n") };
    let url = format!("http://{}/{path}", args.address);
    let request = async { tokio::time::timeout(args.timeout, get(&args.address, path)).await? };
    let (status, body) = block_on(request).with_context(|| {
        format!("cannot get {url}; check that the node is running and that this is its http.listen")
    })?;
    if status == StatusCode::OK {
        return output::print(state.as_bytes());
    }
    let error: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    bail!(
        "{url} returned {status}: {}",
        error["error"]["message"].as_str().unwrap_or("this is not a node's HTTP listener")
    )
}

async fn get(address: &Authority, path: &str) -> anyhow::Result<(StatusCode, Bytes)> {
    // Linux connects to loopback if the address is a wildcard.
    let stream = TcpStream::connect(address.as_str()).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The request receives the error of the connection.
    drop(tokio::spawn(connection));
    // A node always accepts this host name.
    let request = Request::get(format!("/{path}")).header("host", "localhost").body(Empty::<Bytes>::new())?;
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, BODY_BYTES_MAX).collect().await.map_err(|error| anyhow!(error))?;
    Ok((head.status, body.to_bytes()))
}
