//! Where the bytes of objects come from.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, TryStreamExt as _, stream};
use quorate_model::objects::ByteSource;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use xxhash_rust::xxh3::Xxh3;

/// Bytes that are read at once: few enough for a slow line to show its progress.
const READ_BYTES: usize = 256 * 1024;

/// All that a reader has, as an object's content.
#[must_use]
pub fn read_all(reader: impl AsyncRead + Send + Unpin + 'static) -> impl ByteSource {
    Box::pin(stream::try_unfold((reader, BytesMut::new()), async |(mut reader, mut buffer)| {
        buffer.reserve(READ_BYTES);
        let count = reader.read_buf(&mut buffer).await?;
        Ok::<_, io::Error>((count > 0).then(|| (buffer.split().freeze(), (reader, buffer))))
    }))
}

/// The fingerprint of what has come, XXH3-128: for ETags, which tell one content from another. It is no defence against
/// a forger, whom mutual TLS keeps out.
#[derive(Clone, Default)]
pub(crate) struct EtagHasher(Arc<Mutex<Box<Xxh3>>>);

impl EtagHasher {
    /// The same stream, whose bytes are noted as they pass.
    pub(crate) fn wrap(&self, source: impl ByteSource) -> impl Stream<Item = io::Result<Bytes>> + Send + Unpin {
        let hasher = self.clone();
        source.inspect_ok(move |bytes| hasher.update(bytes))
    }

    pub(crate) fn update(&self, bytes: &[u8]) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).update(bytes);
    }

    /// As an ETag. The hyphen says to S3's tools that it is no MD5.
    pub(crate) fn etag(&self, parts: usize) -> String {
        let digest = self.0.lock().unwrap_or_else(PoisonError::into_inner).digest128();
        format!("{digest:032x}-{parts}")
    }
}
