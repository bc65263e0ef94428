//! The replica's side of a range read: it hashes the key range of a coordinator's page, and replies with a match or
//! with its own keys. A cached tombstone run that has the coordinator's hash needs no read from storage.

use quorate_protocol::replica::{ItemKey, KeyRange, RangeContents, RangePage, ReadError};
use quorate_protocol::types::{Hlc, PartitionId, TableName};
use quorate_protocol::wire::{
    Failure, FailureCode, Frame, KeysReply, Kind, PageStatus, RangeDigestReply, RangeDigestRequest,
};

use super::digest::digest_reply;
use super::{RangeCoordinator, RangeReader, scope_of};
use crate::env::{Source, decode_failure};
use crate::local::ShardContext;

/// A peer's digest request whose rows are being read from storage.
#[derive(Debug)]
pub(super) struct PeerRead {
    partition: PartitionId,
    source: Source,
    correlation: u64,
    /// The hash of the peer's own rows.
    hash: u64,
    /// See [`RangeReader`].
    was_unverified: bool,
}

impl RangeCoordinator {
    /// Handles a coordinator's digest request by starting to read the keys and hashes in its range. The reply is sent
    /// by [`PeerRead::reply`].
    pub(crate) fn handle_digest_request(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Frame,
    ) -> Result<(), Failure> {
        let RangeDigestRequest { partition, from, until, reverse, uses_index, hash, grouping } =
            RangeDigestRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        let header = cx.env_mut().route_peer_partition(source, partition, frame)?;
        let Some(header) = header else { return Ok(()) };
        self.check_capacity()?;
        let correlation = header.correlation;
        let was_unverified = cx.is_key_unverified(partition, &from);
        let limit = usize::MAX;
        let bytes = usize::MAX;
        let now = cx.expiry_time();
        let contents = RangeContents::Hashes;
        let range = KeyRange { partition, from, until, reverse, limit, bytes, contents, uses_index, grouping, now };
        let scope = scope_of(&range);
        if cx.find_run(&scope).is_some_and(|run| run.covers(&scope) && run.summary.digest == hash) {
            let is_vote = TableName::is_linearizable_name(&scope.table);
            let proposer = if is_vote { cx.reported_proposer(partition) } else { None };
            let keys = KeysReply { status: PageStatus::Same, items: Vec::new() };
            let reply = RangeDigestReply { unverified: !cx.env().owns(partition), keys, proposer };
            let header = cx.copy_header(Kind::RangeDigestReply, correlation, cx.is_unchecked(partition));
            cx.env_mut().reply(source, Frame::encode(header, &reply));
        } else {
            self.read(cx, range, RangeReader::Peer(PeerRead { partition, source, correlation, hash, was_unverified }));
        }
        Ok(())
    }
}

impl PeerRead {
    /// Answers the peer. `horizon` and `was_unchecked` describe the local copy at the start of the read.
    pub(super) fn reply(
        self,
        cx: &mut ShardContext<'_>,
        page: Result<RangePage, ReadError>,
        horizon: Hlc,
        was_unchecked: bool,
    ) {
        let Self { partition, source, correlation, hash, was_unverified } = self;
        let page = match page {
            Ok(page) => page,
            Err(error) => {
                let failure = Failure::new(FailureCode::Unreadable, error.to_string());
                return cx.env_mut().reply_failure(source, correlation, &failure);
            }
        };
        let unverified = was_unverified || cx.is_unverified(partition) || !cx.env().owns(partition);
        let is_linearizable = |key| ItemKey::parse(key).is_some_and(|(_, address)| address.table().is_linearizable());
        let keys = || page.rows().map(|row| row.key);
        let is_vote = keys().next().is_some_and(is_linearizable);
        let proposer = if is_vote { cx.reported_proposer(partition) } else { None };
        let reply = RangeDigestReply { unverified, keys: digest_reply(&page, hash, horizon), proposer };
        let header = cx.copy_header(Kind::RangeDigestReply, correlation, was_unchecked);
        let bytes = Frame::encode(header, &reply);
        // A matching row of a linearizable item counts as a vote: I17 (votes are durable).
        match is_vote && keys().any(|key| cx.is_unsynced(key)) {
            true => cx.reply_after_next_fsync(source, bytes),
            false => cx.env_mut().reply(source, bytes),
        }
    }
}
