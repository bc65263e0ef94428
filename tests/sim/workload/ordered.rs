//! A client that reads ordered tables with the production [`TableScan`], and checks I34 (ordered scans are sorted).
//!
//! In the seeds that have it, all other clients of ordinary tables use ordered tables too. The black-box checker takes
//! a page for a strict read of every item that it covers, and an omitted item for an absent one.

use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use quorate_history::{Quorum, Read};
use quorate_model::scan::{ScanItem, ScanPage, TableScan};
use quorate_protocol::replica::KeysCursor;
use quorate_protocol::types::{Address, Consistency, TableName};

use super::feed::requests::{self, Sender};
use super::item_store::{RequestFailed, SimItemStore, WakeFlag};
use super::registers::attempts::random_member;
use crate::bugs::SimBug;
use crate::checkers::black_box;
use crate::checkers::violation::Checker;
use crate::cluster::{RunPhase, SimCluster};
use crate::event::{MS, SimEvent};
use crate::options::{Overrides, SimOptions};
use crate::rng::SimRng;

/// Gives some seeds ordered tables.
pub(crate) fn adjust_options(options: &mut SimOptions, overrides: &Overrides) {
    let has_no_overrides = *overrides == Overrides { trace: overrides.trace, ..Overrides::default() };
    // These residues include no older regression seed, so those runs are unchanged.
    let is_selected = matches!(options.seed % 22, 1 | 2 | 6 | 13) && has_no_overrides;
    options.load.ordered_tables |= is_selected && options.load.operations > 0;
}

/// The entries of a page.
enum Entries {
    Keys(Vec<Bytes>),
    Items(Vec<ScanItem>),
}

/// A page that is being read.
struct PendingPage {
    scan: TableScan,
    result: BoxFuture<'static, Result<(Entries, Option<KeysCursor>), RequestFailed>>,
    store: SimItemStore,
    /// The start time in microseconds, and the earliest wall clock of that time in milliseconds.
    began: u64,
    earliest_clock: u64,
}

/// The simulated client that scans ordered tables.
pub(crate) struct OrderedScanner {
    rng: SimRng,
    /// The request for the next page of an unfinished scan.
    next: Option<TableScan>,
    page: Option<PendingPage>,
    resume_at: u64,
}

impl OrderedScanner {
    pub(crate) fn new(seed: u64) -> Self {
        Self { rng: SimRng::new(seed, "ordered scans"), next: None, page: None, resume_at: 0 }
    }

    /// Runs the client until it waits for a response or pauses.
    pub(crate) fn step(&mut self, sim: &mut SimCluster) {
        if sim.phase != RunPhase::Load || sim.now < self.resume_at {
            return;
        }
        let mut page = self.page.take().unwrap_or_else(|| self.start_page(sim));
        let is_woken = WakeFlag::new();
        let waker = Waker::from(is_woken.clone());
        while is_woken.take() {
            let Poll::Ready(result) = page.result.poll_unpin(&mut Context::from_waker(&waker)) else { continue };
            if let Ok((entries, next)) = result {
                check_page(sim, &page, &entries, next.as_ref());
                self.next = next.map(|next| TableScan { after: Some(next), ..page.scan });
            } else {
                self.next = Some(page.scan);
            }
            // The pauses grow, so that a long run has few more pages than a short one.
            self.resume_at = sim.now + self.rng.between(1, 50 * MS + sim.now / 50);
            return sim.events.push(self.resume_at, SimEvent::OrderedScanStep);
        }
        let waiting = std::mem::take(&mut page.store.state().waiting);
        for (id, request) in waiting {
            let node = random_member(sim);
            requests::send(sim, Sender::OrderedScan { store: page.store.clone(), id }, request, node);
        }
        self.page = Some(page);
    }

    fn start_page(&mut self, sim: &SimCluster) -> PendingPage {
        let scan = self.next.take().unwrap_or_else(|| self.random_scan(sim));
        let store = SimItemStore::new(0);
        let has_values = sim.options.bug == Some(SimBug::ScanOmitsDisputed) || self.rng.chance(700_000);
        let result = read_page(scan.clone(), store.clone(), has_values).boxed();
        let earliest_clock = sim.clock_range().earliest.as_millis();
        PendingPage { scan, result, store, began: sim.now / 1_000, earliest_clock }
    }

    fn random_scan(&mut self, sim: &SimCluster) -> TableScan {
        let table = TableName::new(self.rng.pick(&sim.options.tables()).into()).expect("the table name is valid");
        TableScan {
            prefix: self.rng.pick(&["", "", "", "key-1"]).into(),
            from: self.rng.pick(&[None, None, Some("key-10")]).map(Bytes::from),
            until: self.rng.pick(&[None, None, Some("key-3")]).map(Bytes::from),
            limit: self.rng.pick(&[1, 3, 100, 100]),
            consistency: Consistency::strict(0),
            ..TableScan::new(table)
        }
    }
}

async fn read_page(
    scan: TableScan,
    store: SimItemStore,
    has_values: bool,
) -> Result<(Entries, Option<KeysCursor>), RequestFailed> {
    if has_values {
        scan.items(&store).await.map(|ScanPage { entries, next }| (Entries::Items(entries), next))
    } else {
        scan.keys(&store).await.map(|ScanPage { entries, next }| (Entries::Keys(entries), next))
    }
}

/// Returns whether `address` is on a page after the one that returned `cursor`.
fn follows(address: &Address, cursor: &KeysCursor) -> bool {
    match cursor.versions_returned() {
        Some(_) => address > cursor.last(),
        None => address.key() > cursor.last().key(),
    }
}

fn check_page(sim: &mut SimCluster, page: &PendingPage, entries: &Entries, next: Option<&KeysCursor>) {
    let scan = &page.scan;
    let is_covered = |address: &Address| {
        let key = address.key();
        *address.table() == scan.table
            && key.starts_with(&scan.prefix)
            && scan.from.iter().all(|from| key >= from)
            && scan.until.iter().all(|until| key < until)
            && scan.after.iter().all(|after| follows(address, after))
            && next.is_none_or(|next| !follows(address, next))
    };
    let mut covered: Vec<Address> =
        sim.oracle.items.iter().map(|item| &item.address).filter(|address| is_covered(address)).cloned().collect();
    let reader = format!("the page of {scan:?}");
    let is_valid = match entries {
        Entries::Keys(keys) => {
            keys.is_sorted_by(|a, b| a < b) && keys.iter().all(|key| covered.iter().any(|address| address.key() == key))
        }
        Entries::Items(items) => {
            items.is_sorted_by(|a, b| a.address < b.address) && items.iter().all(|item| covered.contains(&item.address))
        }
    };
    if !is_valid {
        return sim.report_violation(Checker::BlackBox, format!("{reader} has entries out of order or bounds"));
    }
    if !black_box::is_within_tolerance(sim) {
        return;
    }
    sim.stats.ordered_pages += 1;
    let items = match entries {
        Entries::Items(items) => items.as_slice(),
        // A listed key does not show which of its items has a value.
        Entries::Keys(keys) => {
            covered.retain(|address| !keys.contains(address.key()));
            &[]
        }
    };
    for address in covered {
        let reply = items.iter().find(|item| item.address == address).map(|item| &item.item);
        let wall_clocks = page.earliest_clock..=sim.clock_range().latest_expiry.as_millis();
        let read = Read { began: page.began, quorum: Quorum::Strict, values: Vec::new(), wall_clocks };
        black_box::check_item(sim, &reader, &address, reply, read, None);
    }
}
