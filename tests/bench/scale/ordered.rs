//! The cost of a page of an ordered scan on three default nodes, in a small and a large table.

use anyhow::{Result, ensure};

use crate::cluster::{Cluster, default_nodes};
use crate::load::{Keys, closed_loop, fill, scatter};
use crate::requests::report_cpu;
use crate::{Options, ROUNDS, report};

const PAGE_ITEMS: u16 = 100;
const VALUE_BYTES: usize = 128;
const IN_FLIGHT: usize = 8;
const WIDE: Keys = Keys::Wide("wide");
const WIDE_ITEMS: u64 = 10_000;

/// Compares pages of items that begin at random keys with ranges of as many items of one key.
pub(crate) async fn page_cost(options: &Options) -> Result<()> {
    let cluster = Cluster::start(&default_nodes(options)).await?;
    let client = &cluster.client;
    let table = |name, count| (Keys::Distinct(name), options.scaled(count).max(2 * u64::from(PAGE_ITEMS)));
    let tables = [table("small~16", 10_000), table("large~16", 1_000_000)];
    for (keys, count) in tables.into_iter().chain([(WIDE, WIDE_ITEMS)]) {
        fill(client, keys, 0..count, VALUE_BYTES).await?;
    }
    cluster.wait_until_idle().await?;

    let first = |keys: Keys, count: u64, number| keys.address(scatter(number, count - u64::from(PAGE_ITEMS)));
    let requests = async || cluster.settled_total("quorate_ranges_total").await;
    let mut range_costs = Vec::new();
    let mut page_costs = [Vec::new(), Vec::new()];
    let mut ranges_per_page = [0.0_f64; 2];
    for round in (0..).take(ROUNDS) {
        // Each round reads other pages, so that the large table is not served from the caches alone.
        let seed = |number: u64| round << 32 | number;
        let range = async |(): &mut (), number| {
            let page = client.range(first(WIDE, WIDE_ITEMS, seed(number))).limit(PAGE_ITEMS).send().await?;
            ensure!(page.items.len() == usize::from(PAGE_ITEMS), "the range has {} items", page.items.len());
            Ok(())
        };
        range_costs
            .push(closed_loop(&cluster, options.round(2), &mut [(); IN_FLIGHT], range).await?.per_operation.cpu_us);
        for (((keys, count), costs), ranges) in tables.into_iter().zip(&mut page_costs).zip(&mut ranges_per_page) {
            let scan = async |(): &mut (), number| {
                let first = first(keys, count, seed(number));
                let page = client.scan_table(first.table()).from(first.key().clone()).limit(PAGE_ITEMS).items().await?;
                ensure!(page.entries.len() == usize::from(PAGE_ITEMS), "the page has {} items", page.entries.len());
                Ok(())
            };
            let before = requests().await?;
            let pages = closed_loop(&cluster, options.round(2), &mut [(); IN_FLIGHT], scan).await?;
            *ranges = ranges.max((requests().await? - before) / pages.operations);
            costs.push(pages.per_operation.cpu_us);
        }
    }
    for (((_, count), costs), ranges) in tables.into_iter().zip(&page_costs).zip(ranges_per_page) {
        report(format!("Range requests per ordered page, {count} keys"), ranges, 20.0, "the highest of all rounds");
        report_cpu(&format!("CPU of an ordered page / range, {count} keys"), costs.clone(), range_costs.clone(), 20.0);
    }
    let [small, large] = page_costs;
    report_cpu("CPU of an ordered page, large / small table", large, small, 2.0);
    Ok(())
}
