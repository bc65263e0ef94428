//! Reading a value: whole, bounded in bytes, and in time ([`crate::listener::body_budget`]).

use std::future::poll_fn;
use std::pin::Pin;

use axum::body::{Body, HttpBody};
use bytes::{Bytes, BytesMut};
use quorate_protocol::wire::FailureCode;

use crate::error::Refusal;
use crate::identity::Visitor;
use crate::listener::body_budget::{Deposit, Uploads};

/// Memory taken before anything has arrived, at most: more is taken as it fills.
const RESERVED_BYTES_MAX: usize = 64 * 1024;

/// A value and its share of the memory.
#[derive(Debug)]
pub(crate) struct Held {
    pub(crate) value: Bytes,
    _deposit: Deposit,
}

/// Reads a body that may have `limit` bytes. An announced length over it is refused before a byte is read; without
/// one (chunked), as soon as the limit is passed; it is charged for as many bytes until it is complete.
pub(crate) async fn read(mut body: Body, limit: usize, uploads: &Uploads, who: &Visitor) -> Result<Held, Refusal> {
    if let Some(announced) = body.size_hint().exact()
        && usize::try_from(announced).map_or(true, |announced| announced > limit)
    {
        return Err(too_large(&format!("{announced} bytes"), limit));
    }
    let announced = body.size_hint().exact().and_then(|bytes| usize::try_from(bytes).ok());
    let upload = uploads.begin(who, announced.unwrap_or(limit)).await?;
    let mut first = Bytes::new();
    let mut rest: Option<BytesMut> = None;
    while let Some(frame) = upload.bound(poll_fn(|cx| Pin::new(&mut body).poll_frame(cx))).await? {
        let frame = frame.map_err(|error| broken(&error))?;
        // Trailers are no part of a value.
        let Ok(chunk) = frame.into_data() else { continue };
        let so_far = rest.as_ref().map_or(first.len(), BytesMut::len);
        if so_far + chunk.len() > limit {
            return Err(too_large(&format!("more than {limit} bytes"), limit));
        }
        upload.came(chunk.len());
        match &mut rest {
            Some(rest) => rest.extend_from_slice(&chunk),
            // A value that came in one piece is used where it lies.
            None if first.is_empty() => first = chunk,
            None => {
                let reserved = announced.unwrap_or(0).min(RESERVED_BYTES_MAX);
                let mut buffer = BytesMut::with_capacity(reserved.max(first.len() + chunk.len()));
                buffer.extend_from_slice(&first);
                buffer.extend_from_slice(&chunk);
                rest = Some(buffer);
            }
        }
    }
    let value = rest.map_or(first, BytesMut::freeze);
    let deposit = upload.finish(value.len());
    Ok(Held { value, _deposit: deposit })
}

/// What a value is told that is larger than the node takes.
pub(crate) fn too_large(found: &str, limit: usize) -> Refusal {
    let text =
        format!("the value has {found}; the limit here is {limit} (value_bytes_max); split it over several sort keys");
    Refusal::failed(FailureCode::TooLarge, text)
}

fn broken(error: &axum::Error) -> Refusal {
    let text = format!("the body ended early or its chunks are malformed ({error}); nothing was written");
    Refusal::failed(FailureCode::BadInput, text)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::task::{Context, Poll};
    use std::time::Duration;

    use super::*;
    use crate::error::Code;
    use crate::listener::memory_budget::Memory;

    #[tokio::test]
    async fn value_takes_its_share_of_the_memory_until_it_is_dropped() {
        let (uploads, who) = (Uploads::new(Memory::new(10, Arc::default()), Duration::from_secs(60)), Visitor::User(1));
        let held = read(Body::from("sixsix"), 8, &uploads, &who).await.unwrap();
        assert_eq!((held.value.as_ref(), uploads.free()), (&b"sixsix"[..], 4));
        let refused = read(Body::from("fives"), 8, &uploads, &who).await.unwrap_err();
        assert_eq!(refused.code, Code::Failed(FailureCode::Overloaded));
        assert!(refused.message.contains("6 of 10 bytes"), "{}", refused.message);
        drop(held);
        assert_eq!(uploads.free(), 10);
        assert_eq!(read(Body::from("fives"), 8, &uploads, &who).await.unwrap().value, "fives");
        let refused = read(Body::from("nine nine"), 8, &uploads, &who).await.unwrap_err();
        assert_eq!(refused.code, Code::Failed(FailureCode::TooLarge));
        assert_eq!(uploads.free(), 10);
    }

    #[tokio::test]
    async fn value_that_does_not_say_its_length_keeps_no_more_than_it_has() {
        let (uploads, who) = (Uploads::new(Memory::new(10, Arc::default()), Duration::from_secs(60)), Visitor::User(1));
        let chunked = Body::new(Unannounced(Body::from("six")));
        let held = read(chunked, 8, &uploads, &who).await.unwrap();
        assert_eq!((held.value.as_ref(), uploads.free()), (&b"six"[..], 7));
    }

    /// A body as it comes in chunks.
    struct Unannounced(Body);

    impl HttpBody for Unannounced {
        type Data = Bytes;
        type Error = axum::Error;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
        ) -> Poll<Option<Result<hyper::body::Frame<Bytes>, axum::Error>>> {
            Pin::new(&mut self.0).poll_frame(cx)
        }
    }
}
