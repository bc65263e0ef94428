//! The list of buckets, and the objects of one bucket.

use futures_util::future::join_all;
use quorate_model::json::format_time;
use quorate_model::objects::{BucketConfig, BucketName, ListOptions, ListedBucket, ObjectListing, ObjectStore};
use quorate_protocol::access::{AccessLevel, Resource};
use quorate_report::cell::{TableCell, TableColumn};
use quorate_report::tables::{bucket_usage, usage_cells};
use quorate_report::units;

use super::page::{Cell, Element, Page, Panel};
use super::query::Link;
use super::text::label;
use super::{DataRequest, PAGE_ROWS, bad_input, snapshot};
use crate::error::ApiError;

const LAG_NOTE: &str = "The figures come from a listing of each bucket, and lag behind by 20 seconds or more.";

pub(super) async fn list(request: &DataRequest) -> Result<Page, ApiError> {
    let elements = match ObjectStore::new(request.store()).buckets().await {
        Ok(buckets) => list_elements(request, &buckets).await?,
        Err(error) => vec![Element::error(error)],
    };
    Ok(Page::new("Buckets", "Buckets", "the buckets that you may read", &[Panel::new("", elements)]))
}

/// Returns one page of `buckets`. Reads only the configurations that exist and belong to that page.
async fn list_elements(request: &DataRequest, buckets: &[ListedBucket]) -> Result<Vec<Element>, ApiError> {
    let readable = buckets
        .iter()
        .filter(|bucket| request.state.backend.may_read(&request.principal, Resource::Bucket(bucket.name.as_str())));
    let (buckets, next) = Element::select_page(readable, &request.query, &Link::to("buckets"))?;
    let snapshot = &snapshot::get(&request.state).await?;
    let configured = &ObjectStore::new(request.store()).configured_buckets().await;
    let mut rows = Vec::new();
    for bucket in buckets {
        rows.push(async move {
            let name = bucket.name.as_str();
            let [objects, size] = usage_cells(bucket_usage(snapshot.details.values(), name)).map(Cell::from);
            let access = match configured {
                Ok(configured) if !configured.contains(&bucket.name) => access_cell(&BucketConfig::default()),
                _ => read_access(request, &bucket.name).await,
            };
            let link = Cell::data(name).with_link(Link::to("bucket").with("bucket", name));
            vec![link, access, objects, size, Cell::new(format_time(bucket.created))]
        });
    }
    let columns = [
        TableColumn::text("BUCKET", 0),
        TableColumn::text("ACCESS", 0),
        TableColumn::number("OBJECTS", 0),
        TableColumn::number("SIZE", 0),
        TableColumn::number("CREATED", 2),
    ];
    let table = Element::table(&columns, join_all(rows).await);
    Ok([table].into_iter().chain(next).chain([Element::note(LAG_NOTE)]).collect())
}

/// Reads what anonymous requests may do in a bucket.
async fn read_access(request: &DataRequest, bucket: &BucketName) -> Cell {
    match ObjectStore::new(request.store()).bucket_config(bucket).await {
        Ok((_, config)) => access_cell(&config),
        Err(_) => Cell::new("unknown").with_class("bad"),
    }
}

fn access_cell(config: &BucketConfig) -> Cell {
    let text = match (config.has_public_objects(), config.has_public_listing()) {
        (false, false) => return Cell::new("private"),
        (true, false) => "public objects",
        (false, true) => "public listing",
        (true, true) => "public",
    };
    Cell::new(text).with_class("warn")
}

/// Returns the access and the usage of a whole bucket.
async fn summary(request: &DataRequest, bucket: &BucketName) -> Result<Panel, ApiError> {
    let snapshot = snapshot::get(&request.state).await?;
    let [objects, size] = usage_cells(bucket_usage(snapshot.details.values(), bucket.as_str())).map(Cell::from);
    let facts = [("Access", read_access(request, bucket).await), ("Objects", objects), ("Size", size)];
    let facts = facts.map(|(name, value)| (name.to_owned(), value)).into();
    Ok(Panel::new("Summary", vec![Element::Facts(facts), Element::note(LAG_NOTE)]))
}

pub(super) async fn objects(request: &DataRequest) -> Result<Page, ApiError> {
    let name = request.query.text("bucket")?;
    let prefix = request.query.text("prefix")?;
    let bucket = BucketName::new(&name).map_err(bad_input)?;
    request.state.backend.authorize(&request.principal, Resource::Bucket(&name), AccessLevel::Read)?;
    let after = request.query.text("after")?;
    let options = ListOptions { prefix: prefix.clone(), delimiter: "/".to_owned(), after, limit: PAGE_ROWS.into() };
    let link = Link::to("bucket").with("bucket", &name);
    let panels = match ObjectStore::new(request.store()).list(&bucket, &options).await {
        Ok(listing) if prefix.is_empty() => {
            vec![summary(request, &bucket).await?, Panel::new("", listing_elements(&listing, "", &link))]
        }
        Ok(listing) => vec![Panel::new("", listing_elements(&listing, &prefix, &link))],
        Err(error) => vec![Panel::new("", vec![Element::error(error)])],
    };
    let title = label(if prefix.is_empty() { &name } else { &prefix }.as_bytes());
    let page = Page::new("Buckets", &title, "", &panels).with_parent("Buckets", Link::to("buckets"));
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
