//! Messages for inspecting one node's copy of an item. They carry item headers but never values.
//!
//! ```text
//!   Inspect       address
//!   InspectReply  result u8 (0 header, 1 absent, 2 unreadable) | flags u8 (1 unverified, 2 hinted)
//!                 | item header, or error text
//! ```
//!
//! The [`ItemHeader`](crate::version::ItemHeader) comes from the stored record. The node verifies the values when it
//! reads the record, so a corrupt copy is reported as unreadable. These frame kinds are separate from `Read` so that
//! permission to inspect does not include permission to fetch a replica's copy.

use bytes::Bytes;

use super::WireError;
use super::body::{Body, Sink};
use super::codec::Reader;
use crate::types::Address;

const FLAG_UNVERIFIED: u8 = 1;
const FLAG_HINTED: u8 = 2;

/// The maximum length in bytes of the error text for an unreadable copy.
const REASON_BYTES_MAX: usize = 512;

/// A diagnostic request for the metadata of one node's copy of an item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InspectRequest {
    /// The address of the item to inspect.
    pub address: Address,
}

/// The state of an inspected copy of an item: present, absent or unreadable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InspectResult {
    /// The node has a copy of the item. Holds its encoded causal metadata, without the values.
    Header(Bytes),
    /// The node has no copy of the item.
    Absent,
    /// The node cannot read its copy, for the given reason.
    Unreadable(String),
}

/// A node's reply to an [`InspectRequest`], describing its copy of the item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InspectReply {
    /// The state of the node's copy.
    pub result: InspectResult,
    /// Whether the node may have lost acknowledged writes, so that its copy does not count toward R.
    pub unverified: bool,
    /// Whether the inspected node is not one of the item's owners. If so, `result` describes the merged hints that the
    /// node stores for the item.
    pub hinted: bool,
}

impl Body for InspectRequest {
    fn encode(&self, out: &mut impl Sink) {
        self.address.encode(out);
    }
}

impl InspectRequest {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        Reader::read_all(body, |reader| Ok(Self { address: reader.address()? }))
    }
}

impl Body for InspectReply {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u8(match self.result {
            InspectResult::Header(_) => 0,
            InspectResult::Absent => 1,
            InspectResult::Unreadable(_) => 2,
        });
        out.put_u8((u8::from(self.unverified) * FLAG_UNVERIFIED) | (u8::from(self.hinted) * FLAG_HINTED));
        out.put_slice(self.rest());
    }
}

impl InspectReply {
    /// Returns the payload of an item inspection reply, which follows its flags. Long error text is truncated at a
    /// character boundary.
    fn rest(&self) -> &[u8] {
        match &self.result {
            InspectResult::Header(item_header) => item_header,
            InspectResult::Absent => &[],
            InspectResult::Unreadable(reason) => &reason.as_bytes()[..reason.floor_char_boundary(REASON_BYTES_MAX)],
        }
    }

    /// Decodes the message from a frame body, leaving the item header encoded.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let result = reader.u8("result")?;
        let flags = reader.u8("flags")?;
        let unverified = flags & FLAG_UNVERIFIED != 0;
        let hinted = flags & FLAG_HINTED != 0;
        let found = match result {
            0 => InspectResult::Header(reader.rest()),
            1 => reader.finish().map(|()| InspectResult::Absent)?,
            2 => {
                let reason = reader.rest();
                if reason.len() > REASON_BYTES_MAX {
                    return Err(WireError::Field { what: "reason length", found: reason.len() as u64 });
                }
                InspectResult::Unreadable(String::from_utf8_lossy(&reason).into_owned())
            }
            other => return Err(WireError::Field { what: "result", found: u64::from(other) }),
        };
        Ok(Self { result: found, unverified, hinted })
    }
}
