//! Responses that begin before their operation has ended, so that the client's read timeout does not expire.
//!
//! A copy sends nothing until all its bytes are stored, and each retry starts over. As at AWS, a slow one therefore
//! gets status 200 early, then white space, and then its result or an `Error` document. The SDKs expect both.
//! Such a response begins only once the operation has supplied its [`EarlyHeaders`], which name the versions.
//!
//! `DeleteObjects` and `CompleteMultipartUpload` are kept alive in the same way.
//!
//! # Limitations
//!
//! - A completion in a versioned bucket responds only at its end, because its commit chooses the version ID.
//! - So does `DeleteBucket`. Its response has no body, so the SDKs would take a late error for a success.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use tokio::sync::SetOnce;
use tokio::time::{sleep, timeout};

use crate::response;
use crate::xml::DECLARATION;

/// The times at which a slow operation is kept alive.
#[derive(Debug, Clone, Copy)]
pub(super) struct KeepAliveTimes {
    /// The time after which a copy or a completion prepares its early headers. That takes several round trips, and
    /// should end within `status_delay`.
    pub(super) prepare_delay: Duration,
    /// The time within which a failure still gets its own status.
    pub(super) status_delay: Duration,
    pub(super) space_interval: Duration,
}

impl KeepAliveTimes {
    /// The times of a node. The status is sent after a third of the usual shortest read timeout.
    pub(super) const DEFAULT: Self = Self {
        prepare_delay: Duration::from_secs(3),
        status_delay: Duration::from_secs(10),
        space_interval: Duration::from_secs(2),
    };
}

/// The headers that an operation's response will have if it succeeds. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct EarlyHeaders(Arc<EarlyState>);

#[derive(Debug, Default)]
struct EarlyState {
    headers: SetOnce<HeaderMap>,
    are_sent: AtomicBool,
}

impl EarlyHeaders {
    /// Allows the response to begin with these headers.
    pub(super) fn set(&self, headers: HeaderMap) {
        self.0.headers.set(headers).expect("an operation supplies its headers once");
    }

    /// Returns whether the response has begun, so that a failure can no longer get its own status.
    pub(super) fn are_sent(&self) -> bool {
        self.0.are_sent.load(Ordering::Relaxed)
    }
}

/// Returns the response of `operation`, or an early one if that takes long. The early response has the `early` headers,
/// and passes on only the XML body. Dropping it cancels the operation.
pub(super) async fn respond(
    mut operation: BoxFuture<'static, Response>,
    early: EarlyHeaders,
    times: KeepAliveTimes,
) -> Response {
    let headers = async {
        sleep(times.status_delay).await;
        early.0.headers.wait().await.clone()
    };
    let headers = tokio::select! {
        biased;
        response = &mut operation => return response,
        headers = headers => headers,
    };
    early.0.are_sent.store(true, Ordering::Relaxed);
    let rest = stream::unfold(Some(operation), move |operation| async move {
        let mut operation = operation?;
        Some(match timeout(times.space_interval, &mut operation).await {
            Ok(response) => (root_element(response).await, None),
            Err(_) => (Ok(Bytes::from_static(b" ")), Some(operation)),
        })
    });
    // XML allows white space only after the declaration.
    let declaration = stream::iter([Ok(Bytes::from_static(DECLARATION.as_bytes()))]);
    let mut response = response::xml_body(Body::from_stream(declaration.chain(rest)));
    response.headers_mut().extend(headers);
    response
}

/// Returns the XML document of a response without its declaration.
async fn root_element(response: Response) -> Result<Bytes, axum::Error> {
    let document = to_bytes(response.into_body(), usize::MAX).await?;
    let element = document.strip_prefix(DECLARATION.as_bytes()).expect("every document starts with the declaration");
    Ok(document.slice_ref(element))
}
