//! Buffers that place a large value on a page boundary, so that direct I/O can write it without a copy.
//!
//! The alignment is only an optimization: the storage copies a value that lacks it.

use bytes::{Buf, BytesMut};

/// The alignment of the memory and the length of a direct write, which suits the sectors of all common disks.
pub const DIRECT_ALIGNMENT: usize = 4_096;
/// The size from which a chunk file bypasses the page cache. A smaller one is often a whole object, which is read soon.
pub const DIRECT_BYTES_MIN: usize = 512 * 1024;

/// Returns an empty buffer with room for `capacity` bytes, whose byte at `offset` will be aligned for direct I/O.
#[must_use]
pub fn aligned_buffer(capacity: usize, offset: usize) -> BytesMut {
    let mut buffer = BytesMut::with_capacity(DIRECT_ALIGNMENT + capacity);
    let padding = buffer.as_ptr().addr().wrapping_add(offset).wrapping_neg() % DIRECT_ALIGNMENT;
    buffer.resize(padding, 0);
    buffer.advance(padding);
    buffer
}

/// Returns whether `bytes` starts at an address that direct I/O accepts.
#[must_use]
pub fn is_aligned(bytes: &[u8]) -> bool {
    bytes.as_ptr().addr().is_multiple_of(DIRECT_ALIGNMENT)
}
