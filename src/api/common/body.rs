//! Buffers a request body completely, within a size limit and the time limits of a [`BodyBudget`].

use std::future::poll_fn;
use std::pin::Pin;

use axum::body::{Body, HttpBody};
use bytes::{Bytes, BytesMut};
use quorate_protocol::wire::{Failure, FailureCode};

use crate::identity::ClientIdentity;
use crate::listener::body_budget::{BodyBudget, Reservation};

/// The most memory that is preallocated from a declared `Content-Length`. The buffer grows as more data arrives.
const RESERVED_BYTES_MAX: usize = 64 * 1024;

/// An HTTP request body that has been read completely. It counts toward the node's memory limit for bodies until it is
/// dropped.
#[derive(Debug)]
pub struct BufferedBody {
    /// The bytes of the body.
    pub value: Bytes,
    _reservation: Reservation,
}

/// Reads a request body of at most `limit` bytes.
///
/// A larger `Content-Length` is rejected before anything is read. A chunked body is rejected as soon as it exceeds the
/// limit, and reserves `limit` bytes until it is complete. A body that arrives too slowly fails with `TimedOut`.
pub async fn read(
    mut body: Body,
    limit: usize,
    body_budget: &BodyBudget,
    client: &ClientIdentity,
) -> Result<BufferedBody, Failure> {
    if let Some(content_length) = body.size_hint().exact()
        && usize::try_from(content_length).map_or(true, |content_length| content_length > limit)
    {
        return Err(too_large(&format!("{content_length} bytes"), limit));
    }
    let content_length = body.size_hint().exact().and_then(|bytes| usize::try_from(bytes).ok());
    let upload = body_budget.admit(client, content_length.unwrap_or(limit)).await?;
    // Even a single chunk is copied. It would otherwise pin the connection's whole buffer for as long as a shard keeps
    // the value.
    let mut value = BytesMut::new();
    while let Some(frame) = upload.run(poll_fn(|cx| Pin::new(&mut body).poll_frame(cx))).await? {
        let frame = frame.map_err(|error| body_error(&error))?;
        // Trailers are not part of the value.
        let Ok(chunk) = frame.into_data() else { continue };
        if value.len() + chunk.len() > limit {
            return Err(too_large(&format!("more than {limit} bytes"), limit));
        }
        upload.on_received(chunk.len());
        if value.is_empty() {
            value = BytesMut::with_capacity(content_length.unwrap_or(0).min(RESERVED_BYTES_MAX).max(chunk.len()));
        }
        value.extend_from_slice(&chunk);
    }
    let reservation = upload.finish(value.len());
    Ok(BufferedBody { value: value.freeze(), _reservation: reservation })
}

/// Returns the error for a value that exceeds the node's size limit. `found` describes the value's size.
#[must_use]
pub fn too_large(found: &str, limit: usize) -> Failure {
    let text = format!(
        "the value has {found}, but the limit is {limit} (value_bytes_max); split it across several \
             sort keys"
    );
    Failure::new(FailureCode::TooLarge, text)
}

fn body_error(error: &axum::Error) -> Failure {
    let text =
        format!("the request body is truncated or its chunked encoding is invalid ({error}); nothing was written");
    Failure::new(FailureCode::BadInput, text)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use crate::listener::memory_budget::HttpMemoryBudget;

    #[tokio::test]
    async fn body_holds_its_reservation_until_dropped() {
        let body_budget = BodyBudget::new(HttpMemoryBudget::new(10, Arc::default()), Duration::from_secs(60));
        let client = ClientIdentity::UnixUser(1);
        let buffered = read(Body::from("sixsix"), 8, &body_budget, &client).await.unwrap();
        assert_eq!((buffered.value.as_ref(), body_budget.free()), (&b"sixsix"[..], 4));
        let error = read(Body::from("fives"), 8, &body_budget, &client).await.unwrap_err();
        assert_eq!(error.code, FailureCode::Overloaded);
        assert!(error.message.contains("6 of 10 bytes"), "{}", error.message);
        drop(buffered);
        assert_eq!(body_budget.free(), 10);
        assert_eq!(read(Body::from("fives"), 8, &body_budget, &client).await.unwrap().value, "fives");
        let error = read(Body::from("nine nine"), 8, &body_budget, &client).await.unwrap_err();
        assert_eq!(error.code, FailureCode::TooLarge);
        assert_eq!(body_budget.free(), 10);
    }

    #[tokio::test]
    async fn chunked_body_shrinks_its_reservation_to_its_length() {
        let body_budget = BodyBudget::new(HttpMemoryBudget::new(10, Arc::default()), Duration::from_secs(60));
        let client = ClientIdentity::UnixUser(1);
        let chunked = Body::from_stream(Body::from("six").into_data_stream());
        let buffered = read(chunked, 8, &body_budget, &client).await.unwrap();
        assert_eq!((buffered.value.as_ref(), body_budget.free()), (&b"six"[..], 7));
    }
}
