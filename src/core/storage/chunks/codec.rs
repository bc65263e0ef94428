//! The compression of chunk files. A file holds only the encoded value, and its row names the codec.

use std::borrow::Cow;
use std::io::{self, Cursor};

/// The codec of a file that holds the value as it is.
pub(super) const RAW: u8 = 0;
/// The codec of a file that holds one Zstandard frame.
const ZSTD: u8 = 1;
/// The Zstandard level. Its speed and ratio are close to those of LZ4, which compresses the other values.
const LEVEL: i32 = -1;
/// The number of leading bytes that decide whether a value is compressed.
const SAMPLE_BYTES: usize = 16 * 1024;

/// Returns the codec and the contents of the file for `value`.
pub(super) fn encode(value: &[u8]) -> (u8, Cow<'_, [u8]>) {
    let sample = value.get(..SAMPLE_BYTES).unwrap_or(value);
    match compress(sample).and_then(|_| compress(value)) {
        Some(compressed) => (ZSTD, Cow::Owned(compressed)),
        None => (RAW, Cow::Borrowed(value)),
    }
}

/// Returns the compressed bytes if they save an eighth, which is worth decompressing them for every read.
fn compress(bytes: &[u8]) -> Option<Vec<u8>> {
    zstd::bulk::compress(bytes, LEVEL).ok().filter(|compressed| compressed.len() <= bytes.len() - bytes.len() / 8)
}

/// Appends the value in a compressed file to `out`. Fails if it exceeds the spare capacity of `out`.
pub(super) fn decompress(codec: u8, contents: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
    if codec != ZSTD {
        return Err(io::Error::other(format!("unknown codec {codec}")));
    }
    let start = out.len() as u64;
    let mut cursor = Cursor::new(out);
    cursor.set_position(start);
    zstd::bulk::Decompressor::new()?.decompress_to_buffer(contents, &mut cursor).map(drop)
}
