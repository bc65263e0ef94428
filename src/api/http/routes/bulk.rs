//! Operations on all items of a key or a table, which can take longer than any timeout.
//!
//! A request starts new steps for half of its timeout, and then returns status 202 with a cursor. The node keeps no
//! state, so any node can continue, and a request that fails can be repeated. Each request takes at least one step.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::future::join_all;
use quorate_frontend::ClientIdentity;
use quorate_model::item_store::QuorumOptions;
use quorate_model::scan::fetch_pages;
use quorate_model::tables::{ItemAction, ItemCounts, KeyPosition};
use quorate_protocol::replica::{Listing, ListingStep};
use quorate_protocol::types::{Address, Strictness, TableName, plural};
use quorate_protocol::wire::{Failure, ScanRequest};
use schemars::JsonSchema;
use serde::Serialize;

use super::Route;
use crate::access::client_identity;
use crate::error::{ApiError, bad_input};
use crate::parameter_names::{KEY_DELETE, QuerySpec, decode};
use crate::parameters::{check_table_options, parse_bool, parse_quorum, parse_strictness, parse_timeout};
use crate::state::AppState;
use crate::{path, response};

/// The number of keys whose first pages are processed concurrently.
const KEY_CONCURRENCY: usize = 32;
/// The number of items in the first page of a key. Most keys have only one, and a step stays as large as a batch.
const FIRST_PAGE_ITEMS: u16 = 4;
/// The factor by which each further page of a key grows. A request that stops keeps only the position of its first
/// unfinished key, so the later keys must not get far ahead.
const PAGE_GROWTH: u16 = 4;
/// The number of items in one step, and so in the largest page.
const STEP_ITEMS: u16 = 128;

/// The position at which an operation continues.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum BulkCursor {
    /// The start of a partition, identified by the number of partitions from there to the end.
    Partition(u32),
    /// A page of a key.
    Key(KeyPosition),
}

/// The kind of an encoded [`BulkCursor::Partition`]. A key has its `after_first` flag in this place.
const PARTITION_CURSOR: u8 = 2;

impl fmt::Display for BulkCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = Vec::new();
        match self {
            Self::Partition(left) => {
                out.put_u8(PARTITION_CURSOR);
                out.put_u32(*left);
            }
            Self::Key(KeyPosition { first, after_first }) => {
                out.put_u8(u8::from(*after_first));
                for part in [first.table().as_bytes(), first.key(), first.sort()] {
                    out.put_u16(u16::try_from(part.len()).expect("the parts of an address are short"));
                    out.put_slice(part);
                }
            }
        }
        f.write_str(&URL_SAFE_NO_PAD.encode(out))
    }
}

impl FromStr for BulkCursor {
    type Err = ApiError;

    fn from_str(text: &str) -> Result<Self, ApiError> {
        let part = |bytes: &mut Bytes| {
            let len = usize::from(bytes.try_get_u16().ok()?);
            (len <= bytes.len()).then(|| bytes.split_to(len))
        };
        let parse = |mut bytes: Bytes| {
            let cursor = match bytes.try_get_u8().ok()? {
                PARTITION_CURSOR => Self::Partition(bytes.try_get_u32().ok()?),
                kind @ (0 | 1) => {
                    let first = Address::new(part(&mut bytes)?, part(&mut bytes)?, part(&mut bytes)?).ok()?;
                    Self::Key(KeyPosition { first, after_first: kind == 1 })
                }
                _ => return None,
            };
            bytes.is_empty().then_some(cursor)
        };
        URL_SAFE_NO_PAD.decode(text).ok().map(Bytes::from).and_then(parse).ok_or_else(invalid_cursor)
    }
}

fn invalid_cursor() -> ApiError {
    bad_input("invalid cursor; pass `next` from the previous response to this request")
}

/// The query parameters of a request for a table or a whole key.
pub(super) struct BulkParams {
    pub(super) after: Option<BulkCursor>,
    pub(super) discard_siblings: bool,
    pub(super) timeout: Duration,
    quorum: QuorumOptions,
}

impl BulkParams {
    pub(super) fn parse(state: &AppState, parts: &Parts, spec: &QuerySpec) -> Result<Self, ApiError> {
        let quorum = QuorumOptions { r: 0, w: 0, strictness: Strictness::Sloppy };
        let mut params = Self { after: None, discard_siblings: false, timeout: state.request_timeout, quorum };
        for (name, value) in spec.parse(parts.uri.query())? {
            let value = decode(value)?;
            match name {
                "after" => params.after = Some(value.parse()?),
                "discard_siblings" => params.discard_siblings = parse_bool(name, &value)?,
                "w" => params.quorum.w = parse_quorum(name, &value)?,
                "quorum" => params.quorum.strictness = parse_strictness(&value)?,
                "timeout_ms" => params.timeout = parse_timeout(&value)?,
                unknown => return Err(spec.unknown_param(unknown)),
            }
        }
        Ok(params)
    }
}

/// The next page of each unfinished key with its limit, in the order of the listing.
struct PendingPages(Vec<(KeyPosition, u16)>);

impl PendingPages {
    fn new(keys: Vec<KeyPosition>, limit: u16) -> Self {
        Self(keys.into_iter().map(|position| (position, limit)).collect())
    }

    /// Removes as many of the first pages as fit into one step.
    fn take_step(&mut self) -> Vec<(KeyPosition, u16)> {
        let totals = self.0.iter().scan(0, |total: &mut u16, (_, limit)| {
            *total += *limit;
            Some(*total)
        });
        let count = totals.take_while(|total| *total <= STEP_ITEMS).count();
        self.0.drain(..count).collect()
    }

    /// Puts back the keys that a step has not finished, given their new positions and the limits that they had.
    fn put_back(&mut self, unfinished: Vec<(KeyPosition, u16)>) {
        let pages = unfinished.into_iter().map(|(position, limit)| (position, (limit * PAGE_GROWTH).min(STEP_ITEMS)));
        self.0.splice(..0, pages);
    }
}

/// The part of an operation that one request executes.
pub(super) struct BulkRun<'a> {
    state: &'a AppState,
    client: &'a ClientIdentity,
    params: &'a BulkParams,
    action: ItemAction,
    stop_at: Instant,
    pub(super) counts: ItemCounts,
}

impl<'a> BulkRun<'a> {
    pub(super) fn new(
        state: &'a AppState,
        client: &'a ClientIdentity,
        params: &'a BulkParams,
        action: ItemAction,
    ) -> Self {
        let stop_at = Instant::now() + params.timeout / 2;
        Self { state, client, params, action, stop_at, counts: ItemCounts::default() }
    }

    /// Processes the items of `table`. Returns the cursor, or `None` at the end.
    pub(super) async fn table(&mut self, table: &TableName) -> Result<Option<BulkCursor>, ApiError> {
        let mut listing =
            Listing::new(&self.state.backend.view().ok_or_else(Failure::uninitialized)?.layout, Some(table));
        let mut is_started = false;
        match &self.params.after {
            None => {}
            Some(BulkCursor::Partition(left)) if (1..=listing.partitions_left()).contains(&(*left as usize)) => {
                (*left as usize..listing.partitions_left()).for_each(|_| listing.skip_partition());
            }
            Some(BulkCursor::Key(position)) if position.first.table() == table => {
                listing.skip_key(&position.first);
                if let Some(next) = self.key(position.clone()).await? {
                    return Ok(Some(BulkCursor::Key(next)));
                }
                is_started = true;
            }
            Some(_) => return Err(invalid_cursor()),
        }
        let mut keys = Vec::new();
        loop {
            let step = listing.take_next();
            if !matches!(step, ListingStep::Item(_)) || keys.len() == KEY_CONCURRENCY {
                is_started |= !keys.is_empty();
                if let Some(next) = self.keys(std::mem::take(&mut keys), FIRST_PAGE_ITEMS).await? {
                    return Ok(Some(BulkCursor::Key(next)));
                }
            }
            let stops = is_started && keys.is_empty() && self.should_stop();
            match step {
                ListingStep::End => return Ok(None),
                ListingStep::Item(entry) if stops => {
                    return Ok(Some(BulkCursor::Key(KeyPosition::start(&entry.address))));
                }
                ListingStep::Item(entry) => {
                    listing.skip_key(&entry.address);
                    keys.push(KeyPosition::start(&entry.address));
                }
                ListingStep::Fetch(request) if request.after.is_empty() && stops => {
                    let left = u32::try_from(listing.partitions_left()).expect("the number of partitions is a u32");
                    return Ok(Some(BulkCursor::Partition(left)));
                }
                ListingStep::Fetch(request) => {
                    let shards = &self.state.shards;
                    let client = self.client;
                    let timeout = self.step_timeout();
                    let scan = |request: ScanRequest| async move { shards.scan(client, &request, timeout).await };
                    let pages = fetch_pages(listing.with_read_ahead(request), scan).await?;
                    // A page with items is progress only once one of its keys is done.
                    is_started |= pages.first().is_some_and(|(_, page)| page.items.is_empty());
                    listing.add_pages(pages);
                }
            }
        }
    }

    /// Processes consecutive keys of a listing, starting with pages of `limit` items. Takes at least one step, and
    /// returns the first page that is left, if any.
    async fn keys(&mut self, keys: Vec<KeyPosition>, limit: u16) -> Result<Option<KeyPosition>, ApiError> {
        let mut pending = PendingPages::new(keys, limit);
        loop {
            let (positions, limits): (Vec<_>, Vec<_>) = pending.take_step().into_iter().unzip();
            let pages: Vec<_> =
                positions.into_iter().zip(&limits).map(|(position, limit)| self.page(position, *limit)).collect();
            let results = join_all(pages).await;
            let mut unfinished = Vec::new();
            for ((counts, next), limit) in results.into_iter().zip(limits) {
                self.counts.add(counts);
                unfinished.extend(next.map(|next| next.map(|position| (position, limit))).transpose());
            }
            pending.put_back(unfinished.into_iter().collect::<Result<_, _>>()?);
            if pending.0.is_empty() || self.should_stop() {
                return Ok(pending.0.into_iter().next().map(|(position, _)| position));
            }
        }
    }

    /// Processes at least one page of a key. Returns the next page, or `None` at the end of the key.
    async fn key(&mut self, position: KeyPosition) -> Result<Option<KeyPosition>, ApiError> {
        self.keys(vec![position], STEP_ITEMS).await
    }

    /// Processes one page. Returns its finished items even if it fails.
    async fn page(&self, position: KeyPosition, limit: u16) -> (ItemCounts, Result<Option<KeyPosition>, ApiError>) {
        let store = self.state.store(self.client, self.step_timeout());
        let mut counts = ItemCounts::default();
        let next = self.action.apply_to_page(&store, self.params.quorum, position, limit, &mut counts).await;
        (counts, next.map_err(ApiError::from))
    }

    /// Converts an error that ends the request, so that it does not deny the changes that were made before.
    pub(super) fn report(&self, error: ApiError) -> ApiError {
        let ItemCounts { items, values, .. } = self.counts;
        match self.action {
            ItemAction::Delete if items > 0 => error.after_changes(&format!("deleted {}", plural(items, "item"))),
            ItemAction::KeepLatest if values > items => {
                error.after_changes(&format!("discarded {}", plural(values - items, "sibling")))
            }
            _ => error,
        }
    }

    /// Returns the time limit of each request to a shard. A shorter one could keep an operation from ever advancing.
    fn step_timeout(&self) -> Duration {
        self.params.timeout.max(self.state.request_timeout)
    }

    /// Returns whether the time is up, or a search for siblings has found one.
    fn should_stop(&self) -> bool {
        Instant::now() >= self.stop_at || !self.counts.with_siblings.is_empty()
    }
}

/// The progress of deleting a key or dropping a table.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "DeleteProgress")]
pub(crate) struct DeleteProgressJson {
    /// The number of items that this request has deleted.
    deleted: u64,
    /// The number of items that remain because they were written concurrently.
    kept: u64,
    /// The cursor to pass as `after` in the next request, or null if the operation is finished.
    next: Option<String>,
}

pub(super) fn delete_response(counts: &ItemCounts, next: Option<&BulkCursor>) -> Response {
    let body = DeleteProgressJson { deleted: counts.items, kept: counts.kept, next: next.map(ToString::to_string) };
    response::json(progress_status(next), &body)
}

pub(super) const fn progress_status(next: Option<&BulkCursor>) -> StatusCode {
    if next.is_some() { StatusCode::ACCEPTED } else { StatusCode::OK }
}

/// Handles `DELETE /v1/range/{table}/{key}`.
pub(super) async fn delete_key(state: &AppState, parts: &Parts) -> Result<Response, ApiError> {
    let key = path::parse_key(Route::Range.name(), parts.uri.path())?;
    check_table_options(key.table(), &KEY_DELETE, parts.uri.query())?;
    let params = BulkParams::parse(state, parts, &KEY_DELETE)?;
    let start = KeyPosition::start(&key);
    let position = match &params.after {
        None => start,
        Some(BulkCursor::Key(position)) if KeyPosition::start(&position.first) == start => position.clone(),
        Some(_) => return Err(invalid_cursor()),
    };
    let mut run = BulkRun::new(state, client_identity(parts)?, &params, ItemAction::Delete);
    let next = run.key(position).await.map_err(|error| run.report(error))?.map(BulkCursor::Key);
    Ok(delete_response(&run.counts, next.as_ref()))
}

#[cfg(test)]
mod tests {
    use quorate_protocol::wire::FailureCode;

    use super::*;

    #[test]
    fn error_after_changes_does_not_rule_out_a_write() {
        for code in FailureCode::ALL {
            let error = ApiError::failed(code, "cause").after_changes("deleted 3 items");
            assert!(matches!(error.code, crate::error::ErrorCode::Failed(code) if code.may_have_applied()));
            assert!(error.message.contains("deleted 3 items") && error.message.ends_with("cause"), "{error}");
        }
    }

    #[test]
    fn keys_of_several_pages_share_their_steps_and_finish_in_order() {
        let key = |number: usize| {
            KeyPosition::start(&Address::new("t".into(), number.to_string().into(), Bytes::new()).unwrap())
        };
        let keys: Vec<_> = (0..KEY_CONCURRENCY).map(key).collect();
        let mut pending = PendingPages::new(keys.clone(), FIRST_PAGE_ITEMS);
        let mut widths = Vec::new();
        let mut finished = Vec::new();
        while !pending.0.is_empty() {
            let step = pending.take_step();
            widths.push(step.len());
            // Each key ends within its second page.
            let (unfinished, done): (Vec<_>, Vec<_>) =
                step.into_iter().partition(|(_, limit)| *limit == FIRST_PAGE_ITEMS);
            finished.extend(done.into_iter().map(|(position, _)| position));
            pending.put_back(unfinished);
        }
        assert_eq!(widths, [32, 8, 8, 8, 8]);
        assert_eq!(finished, keys);
    }

    #[test]
    fn cursor_round_trips_and_rejects_truncated_text() {
        let first = Address::new("t".into(), Bytes::from_static(b"\0\xff"), "sort".into()).unwrap();
        for cursor in [BulkCursor::Partition(7), BulkCursor::Key(KeyPosition { first, after_first: true })] {
            let text = cursor.to_string();
            assert_eq!(text.parse(), Ok(cursor));
            assert!((0..text.len()).all(|len| text[..len].parse::<BulkCursor>().is_err()), "{text}");
        }
    }
}
