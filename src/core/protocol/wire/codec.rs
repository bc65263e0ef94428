//! Bounds-checked decoding of untrusted message bodies.

use bytes::{Buf, Bytes};

use crate::formats::FormatLevel;
use crate::ring::ReplicaConfigError;
use crate::types::{Address, AddressError, PartitionId};
use crate::version::{Dot, RecordError};

/// The highest wire protocol version of this build.
pub const PROTOCOL_VERSION: u8 = FormatLevel::LATEST.protocol_version();
/// The lowest wire protocol version of this build.
pub const PROTOCOL_VERSION_MIN: u8 = FormatLevel::OLDEST.protocol_version();
/// The version in every frame header. It does not follow the negotiated version, so that a frame can be encoded once
/// for several peers, and so that every release can read the `Hello` of any other.
pub(super) const HEADER_VERSION: u8 = 7;

/// A failure to decode a frame that a client or peer sent. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The frame ends within the named field.
    #[error("the frame is truncated in its {0} field")]
    Truncated(&'static str),
    /// The frame has this many bytes after the end of its message.
    #[error("the frame has trailing data of length {0}")]
    Trailing(usize),
    /// The frame exceeds the size limit for its sender.
    #[error("a frame of {found} bytes exceeds the limit of {limit} bytes")]
    Oversized {
        /// The length in the frame's header, in bytes.
        found: usize,
        /// The maximum length in bytes.
        limit: usize,
    },
    /// The frame has an unsupported header version.
    #[error("frame version {0} is not supported; this node uses version {HEADER_VERSION}")]
    Version(u8),
    /// A field has an invalid value.
    #[error("the frame has an invalid {what}: {found}")]
    Field {
        /// The name of the field.
        what: &'static str,
        /// The invalid value.
        found: u64,
    },
    /// The frame contains an invalid item address.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The frame contains an invalid item record.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The frame contains an invalid description of a partition's current and pending replica sets.
    #[error(transparent)]
    ReplicaConfig(#[from] ReplicaConfigError),
    /// The named control message cannot be deserialized.
    #[error("the {0} message is malformed")]
    Control(&'static str),
}

/// A bounds-checked cursor over an encoded message body.
pub(super) struct Reader {
    rest: Bytes,
}

impl Reader {
    pub(super) fn new(body: Bytes) -> Self {
        Self { rest: body }
    }

    /// Decodes `body` with `read`, which must consume all of it.
    pub(super) fn read_all<T>(
        body: Bytes,
        read: impl FnOnce(&mut Self) -> Result<T, WireError>,
    ) -> Result<T, WireError> {
        let mut reader = Self::new(body);
        let message = read(&mut reader)?;
        reader.finish().map(|()| message)
    }

    fn ensure_remaining(&self, bytes: usize, what: &'static str) -> Result<(), WireError> {
        if self.rest.len() < bytes { Err(WireError::Truncated(what)) } else { Ok(()) }
    }

    pub(super) fn u8(&mut self, what: &'static str) -> Result<u8, WireError> {
        self.rest.try_get_u8().map_err(|_| WireError::Truncated(what))
    }

    pub(super) fn u16(&mut self, what: &'static str) -> Result<u16, WireError> {
        self.rest.try_get_u16().map_err(|_| WireError::Truncated(what))
    }

    pub(super) fn u32(&mut self, what: &'static str) -> Result<u32, WireError> {
        self.rest.try_get_u32().map_err(|_| WireError::Truncated(what))
    }

    pub(super) fn dot(&mut self) -> Result<Dot, WireError> {
        self.u128("dot").map(Dot::from_bits)
    }

    pub(super) fn partition(&mut self) -> Result<PartitionId, WireError> {
        self.u16("partition").map(PartitionId::new)
    }

    pub(super) fn u64(&mut self, what: &'static str) -> Result<u64, WireError> {
        self.rest.try_get_u64().map_err(|_| WireError::Truncated(what))
    }

    pub(super) fn u128(&mut self, what: &'static str) -> Result<u128, WireError> {
        self.rest.try_get_u128().map_err(|_| WireError::Truncated(what))
    }

    /// Reads `length` bytes as a slice of the frame, without copying.
    pub(super) fn bytes(&mut self, length: usize, what: &'static str) -> Result<Bytes, WireError> {
        self.ensure_remaining(length, what)?;
        Ok(self.rest.split_to(length))
    }

    pub(super) fn bytes_u16(&mut self, what: &'static str) -> Result<Bytes, WireError> {
        let length = usize::from(self.u16(what)?);
        self.bytes(length, what)
    }

    pub(super) fn bytes_u32(&mut self, what: &'static str) -> Result<Bytes, WireError> {
        let length = usize::try_from(self.u32(what)?).map_err(|_| WireError::Truncated(what))?;
        self.bytes(length, what)
    }

    pub(super) fn address(&mut self) -> Result<Address, WireError> {
        let length = usize::from(self.u8("table")?);
        let table = self.bytes(length, "table")?;
        let key = self.bytes_u16("key")?;
        let sort = self.bytes_u16("sort key")?;
        Ok(Address::new(table, key, sort)?)
    }

    /// Reads an element count and checks that the frame can hold that many elements of at least `bytes_each` bytes.
    pub(super) fn count(&mut self, bytes_each: usize, what: &'static str) -> Result<usize, WireError> {
        let count = usize::from(self.u16(what)?);
        self.ensure_remaining(count * bytes_each, what)?;
        Ok(count)
    }

    /// Reads a [count](Self::count), and then that many elements with `read`.
    pub(super) fn list<T>(
        &mut self,
        bytes_each: usize,
        what: &'static str,
        mut read: impl FnMut(&mut Self) -> Result<T, WireError>,
    ) -> Result<Vec<T>, WireError> {
        let count = self.count(bytes_each, what)?;
        let mut elements = Vec::with_capacity(count);
        for _ in 0..count {
            elements.push(read(self)?);
        }
        Ok(elements)
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.rest.is_empty()
    }

    pub(super) fn rest(self) -> Bytes {
        self.rest
    }

    pub(super) fn finish(self) -> Result<(), WireError> {
        if self.rest.is_empty() { Ok(()) } else { Err(WireError::Trailing(self.rest.len())) }
    }
}
