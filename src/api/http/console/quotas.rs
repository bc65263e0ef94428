//! The quotas and their usage.

use quorate_report::quotas::{COLUMNS, quota_row};

use super::DataRequest;
use super::page::{Cell, Element, Page, Panel};
use super::policy::is_operator;
use super::query::Link;
use crate::access::may_see_quota;
use crate::error::ApiError;

pub(super) fn list(request: &DataRequest) -> Result<Page, ApiError> {
    let mut quotas = request.state.monitor.quotas();
    quotas.retain(|quota| is_operator(request) || may_see_quota(&request.state, &request.principal, &quota.subject));
    let rows = quotas.iter().map(|quota| Cell::row(quota_row(quota)));
    let mut elements = Element::paged_table(&COLUMNS, rows, &request.query, &Link::to("quotas"))?;
    elements.push(Element::Command("quorate quota set table:TABLE 10GiB".to_owned()));
    let subtitle = "of the tables and buckets that you may read, and of your requests";
    Ok(Page::new("Quotas", "Quotas", subtitle, &[Panel::new("", elements)]))
}
