//! Byte streams and ETag computation for object uploads.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, TryStreamExt as _, stream};
use quorate_model::objects::ByteSource;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use xxhash_rust::xxh3::Xxh3;

/// Size of each read from an upload source. Small enough to show progress on a slow network.
const READ_BYTES: usize = 256 * 1024;

/// Converts an async reader into a byte stream that can be uploaded as an object.
#[must_use]
pub fn read_all(reader: impl AsyncRead + Send + Unpin + 'static) -> impl ByteSource {
    Box::pin(stream::try_unfold((reader, BytesMut::new()), async |(mut reader, mut buffer)| {
        buffer.reserve(READ_BYTES);
        let count = reader.read_buf(&mut buffer).await?;
        Ok::<_, io::Error>((count > 0).then(|| (buffer.split().freeze(), (reader, buffer))))
    }))
}

/// An XXH3-128 hasher that computes the ETag of an upload.
///
/// The hash is not cryptographic. It only has to distinguish contents, because mutual TLS keeps attackers out.
#[derive(Clone, Default)]
pub(crate) struct EtagHasher(Arc<Mutex<Box<Xxh3>>>);

impl EtagHasher {
    /// Wraps `source` in a stream that hashes the bytes passing through it.
    pub(crate) fn wrap(&self, source: impl ByteSource) -> impl Stream<Item = io::Result<Bytes>> + Send + Unpin {
        let hasher = self.clone();
        source.inspect_ok(move |bytes| hasher.update(bytes))
    }

    pub(crate) fn update(&self, bytes: &[u8]) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).update(bytes);
    }

    /// Formats the hash as an ETag. The `-parts` suffix signals to S3 tools that it is not an MD5 digest.
    pub(crate) fn etag(&self, parts: usize) -> String {
        let digest = self.0.lock().unwrap_or_else(PoisonError::into_inner).digest128();
        format!("{digest:032x}-{parts}")
    }
}
