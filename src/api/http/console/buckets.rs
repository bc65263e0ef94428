//! The list of buckets, and the objects of one bucket.

use quorate_model::json::format_time;
use quorate_model::objects::{BucketName, ListOptions, ObjectListing, ObjectStore};
use quorate_protocol::access::{AccessLevel, Resource};
use quorate_report::cell::{TableCell, TableColumn};
use quorate_report::tables::{bucket_usage, usage_cells};
use quorate_report::units;

use super::page::{Cell, Element, Page, Panel};
use super::query::Link;
use super::text::label;
use super::{DataRequest, PAGE_ROWS, bad_input, snapshot};
use crate::error::ApiError;

pub(super) async fn list(request: &DataRequest) -> Result<Page, ApiError> {
    let snapshot = snapshot::get(&request.state).await?;
    let elements = match ObjectStore::new(request.store()).buckets().await {
        Ok(mut buckets) => {
            buckets.retain(|bucket| {
                request.state.backend.may_read(&request.principal, Resource::Bucket(bucket.name.as_str()))
            });
            let rows = buckets.iter().map(|bucket| {
                let name = bucket.name.as_str();
                let [objects, size] = usage_cells(bucket_usage(snapshot.details.values(), name));
                vec![
                    Cell::data(name).with_link(Link::to("bucket").with("bucket", name)),
                    Cell::from(objects),
                    Cell::from(size),
                    Cell::new(format_time(bucket.created)),
                ]
            });
            let columns = [
                TableColumn::text("BUCKET", 0),
                TableColumn::number("OBJECTS", 0),
                TableColumn::number("SIZE", 0),
                TableColumn::number("CREATED", 0),
            ];
            let mut elements = Element::paged_table(&columns, rows, &request.query, &Link::to("buckets"))?;
            elements
                .push(Element::note("The figures come from a periodic listing of each bucket, and can lag behind."));
            elements
        }
        Err(error) => vec![Element::error(error)],
    };
    Ok(Page::new("Buckets", "Buckets", "the buckets that you may read", &[Panel::new("", elements)]))
}

pub(super) async fn objects(request: &DataRequest) -> Result<Page, ApiError> {
    let name = request.query.text("bucket")?;
    let prefix = request.query.text("prefix")?;
    let bucket = BucketName::new(&name).map_err(bad_input)?;
    request.state.backend.authorize(&request.principal, Resource::Bucket(&name), AccessLevel::Read)?;
    let after = request.query.text("after")?;
    let options = ListOptions { prefix: prefix.clone(), delimiter: "/".to_owned(), after, limit: PAGE_ROWS.into() };
    let link = Link::to("bucket").with("bucket", &name);
    let elements = match ObjectStore::new(request.store()).list(&bucket, &options).await {
        Ok(listing) => listing_elements(&listing, &prefix, &link),
        Err(error) => vec![Element::error(error)],
    };
    let title = label(if prefix.is_empty() { &name } else { &prefix }.as_bytes());
    let page =
        Page::new("Buckets", &title, "", &[Panel::new("", elements)]).with_parent("Buckets", Link::to("buckets"));
    Ok(if prefix.is_empty() { page } else { page.with_parent(name, link) })
}

fn listing_elements(listing: &ObjectListing, prefix: &str, link: &Link) -> Vec<Element> {
    let columns = [TableColumn::text("NAME", 0), TableColumn::number("SIZE", 0), TableColumn::number("MODIFIED", 2)];
    let name_cell = |name: &str| Cell::data(name.strip_prefix(prefix).filter(|rest| !rest.is_empty()).unwrap_or(name));
    let none = || Cell::from(TableCell::none());
    let folders = listing
        .common_prefixes
        .iter()
        .map(|name| vec![name_cell(name).with_link(link.with("prefix", name)), none(), none()]);
    let objects = listing.objects.iter().map(|object| {
        vec![name_cell(&object.name), Cell::new(units::bytes(object.size)), Cell::new(format_time(object.modified))]
    });
    let undecodable = listing
        .undecodable
        .iter()
        .map(|name| vec![name_cell(name), Cell::new("undecodable").with_class("bad"), none()]);
    let mut elements = vec![Element::table(&columns, folders.chain(objects).chain(undecodable))];
    elements.extend(listing.next.iter().map(|next| Element::NextPage(link.with("prefix", prefix).with("after", next))));
    elements
}
