//! Requests and replies for items, in the form in which a shard takes and returns them.
//!
//! A front end and its shard are in one process, and pass these messages as values. They are encoded only for a stream.

use bytes::Bytes;

use super::{
    Body, Frame, GetReply, GetRequest, HEADER_BYTES, Header, Kind, PutReply, PutRequest, RangeRequest, Sink,
    UpdateReply, UpdateRequest, WireError,
};
use crate::types::Address;

/// A request to a shard.
pub type Request = Frame<RequestBody>;

/// The body of a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestBody {
    /// The body of a `Get` or a `Guess`.
    Get(GetRequest),
    /// The body of a `Put`.
    Put(PutRequest),
    /// The body of an `Update`.
    Update(UpdateRequest),
    /// The body of a `Range`.
    Range(RangeRequest),
    /// A body of any kind that has not been decoded.
    Encoded(Bytes),
}

impl RequestBody {
    /// Returns the item, or the start of the range. Returns `None` if the body is encoded.
    #[must_use]
    pub const fn address(&self) -> Option<&Address> {
        match self {
            Self::Get(GetRequest { address, .. })
            | Self::Put(PutRequest { address, .. })
            | Self::Update(UpdateRequest { address, .. })
            | Self::Range(RangeRequest { first: address, .. }) => Some(address),
            Self::Encoded(_) => None,
        }
    }
}

impl Body for RequestBody {
    fn encode(&self, out: &mut impl Sink) {
        match self {
            Self::Get(request) => request.encode(out),
            Self::Put(request) => request.encode(out),
            Self::Update(request) => request.encode(out),
            Self::Range(request) => request.encode(out),
            Self::Encoded(body) => body.encode(out),
        }
    }
}

impl From<Frame> for Request {
    fn from(frame: Frame) -> Self {
        frame.map(RequestBody::Encoded)
    }
}

impl Request {
    /// Decodes the body if its kind has a variant in [`RequestBody`]. A body that was passed as a value gets the same
    /// checks, and loses the same fields, as if it had been encoded. After an error, the request is unchanged.
    pub fn decode(&mut self) -> Result<(), WireError> {
        let kind = self.kind();
        match (&mut self.body, kind) {
            (RequestBody::Encoded(body), Some(Kind::Get | Kind::Guess)) => {
                self.body = RequestBody::Get(GetRequest::decode(body.clone())?);
            }
            (RequestBody::Encoded(body), Some(Kind::Put)) => {
                let keeps_expiry = self.header.keeps_expiry();
                self.body = RequestBody::Put(PutRequest { keeps_expiry, ..PutRequest::decode(body.clone())? });
            }
            (RequestBody::Encoded(body), Some(Kind::Update)) => {
                let receipt_key = self.header.receipt_key();
                self.body = RequestBody::Update(UpdateRequest { receipt_key, ..UpdateRequest::decode(body.clone())? });
            }
            (RequestBody::Encoded(body), Some(Kind::Range)) => {
                self.body = RequestBody::Range(RangeRequest::decode(body.clone())?);
            }
            (RequestBody::Put(request), _) => {
                request.validate()?;
                if request.keeps_expiry {
                    self.header = self.header.with_kept_expiry();
                }
            }
            (RequestBody::Update(request), _) => {
                request.clear_unsent_fields();
                self.header = self.header.with_receipt_key(request.receipt_key);
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns the address of the item that the request asks its receiver to write, if it is such a request.
    #[must_use]
    pub fn written_address(&self) -> Option<Address> {
        match &self.body {
            RequestBody::Put(_) | RequestBody::Update(_) => self.body.address().cloned(),
            RequestBody::Encoded(body) => Frame::new(self.header, body.clone()).written_address(),
            RequestBody::Get(_) | RequestBody::Range(_) => None,
        }
    }
}

/// A shard's reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// A `GetReply` from the shard itself.
    Get(Frame<GetReply>),
    /// A `PutReply` from the shard itself.
    Put(Frame<PutReply>),
    /// An `UpdateReply` from the shard itself.
    Update(Frame<UpdateReply>),
    /// A whole frame of any kind. It is also the form of a reply that the shard relays for another node.
    Encoded(Bytes),
}

impl From<Bytes> for Reply {
    fn from(frame: Bytes) -> Self {
        Self::Encoded(frame)
    }
}

impl Reply {
    /// Returns the header.
    #[must_use]
    pub fn header(&self) -> Header {
        match self {
            Self::Get(Frame { header, .. }) | Self::Put(Frame { header, .. }) | Self::Update(Frame { header, .. }) => {
                *header
            }
            Self::Encoded(frame) => Header::decode(&mut &frame[..]).expect("a shard encodes valid headers"),
        }
    }

    /// Returns the kind, or `None` if this build does not know it.
    #[must_use]
    pub fn kind(&self) -> Option<Kind> {
        Kind::from_u8(self.header().kind)
    }

    /// Returns the length of the encoded body in bytes.
    #[must_use]
    pub fn body_bytes(&self) -> usize {
        match self {
            Self::Get(frame) => frame.body.body_bytes(),
            Self::Put(frame) => frame.body.body_bytes(),
            Self::Update(frame) => frame.body.body_bytes(),
            Self::Encoded(frame) => frame.len() - HEADER_BYTES,
        }
    }

    /// Returns the encoded frame.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        match self {
            Self::Get(frame) => frame.to_bytes(),
            Self::Put(frame) => frame.to_bytes(),
            Self::Update(frame) => frame.to_bytes(),
            Self::Encoded(frame) => frame,
        }
    }

    /// Returns the header and the encoded body.
    #[must_use]
    pub fn into_frame(self) -> Frame {
        Frame::from_trusted(self.into_bytes())
    }
}
