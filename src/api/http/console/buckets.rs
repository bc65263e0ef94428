//! The list of buckets, and the objects and versions of one bucket.

use futures_util::future::join_all;
use quorate_model::json::format_time;
use quorate_model::objects::{
    BucketConfig, BucketName, ListOptions, ListedBucket, ListedVersion, ObjectListing, ObjectStore, VersionListing,
    Versioning,
};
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
                Ok(configured) if !configured.contains(&bucket.name) => access_cell(request, &BucketConfig::default()),
                _ => read_access(request, &bucket.name).await,
            };
            let link = Cell::data(name).with_link(Link::to("bucket").with("bucket", name));
            vec![
                link,
                access,
                versioning_cell(name, bucket.versioning),
                objects,
                size,
                Cell::new(format_time(bucket.created)),
            ]
        });
    }
    let columns = [
        TableColumn::text("BUCKET", 0),
        TableColumn::text("ACCESS", 0),
        TableColumn::text("VERSIONING", 1),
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
        Ok((_, config)) => access_cell(request, &config),
        Err(_) => Cell::new("unknown").with_class("bad"),
    }
}

fn access_cell(request: &DataRequest, config: &BucketConfig) -> Cell {
    let is_suspended = request.state.backend.view().is_some_and(|view| !view.allows_public_access);
    let text = match (config.has_public_objects(), config.has_public_listing()) {
        (false, false) => return Cell::new("private"),
        _ if is_suspended => return Cell::new("suspended"),
        (true, false) => "public objects",
        (false, true) => "public listing",
        (true, true) => "public",
    };
    Cell::new(text).with_class("warn")
}

/// Returns whether a bucket keeps versions, with a link to them.
fn versioning_cell(bucket: &str, versioning: Versioning) -> Cell {
    match versioning {
        Versioning::Disabled => Cell::new("off"),
        Versioning::Enabled => Cell::new("enabled").with_link(Link::to("versions").with("bucket", bucket)),
    }
}

/// Returns the settings and the usage of a whole bucket.
async fn summary(request: &DataRequest, bucket: &BucketName) -> Result<Panel, ApiError> {
    let snapshot = snapshot::get(&request.state).await?;
    let [objects, size] = usage_cells(bucket_usage(snapshot.details.values(), bucket.as_str())).map(Cell::from);
    let versioning = match ObjectStore::new(request.store()).versioning(bucket).await {
        Ok(versioning) => versioning_cell(bucket.as_str(), versioning),
        Err(_) => Cell::new("unknown").with_class("bad"),
    };
    let facts = [
        ("Access", read_access(request, bucket).await),
        ("Versioning", versioning),
        ("Objects", objects),
        ("Size", size),
    ];
    let facts = facts.map(|(name, value)| (name.to_owned(), value)).into();
    Ok(Panel::new("Summary", vec![Element::Facts(facts), Element::note(LAG_NOTE)]))
}

/// Returns the bucket in the query, provided that the principal may read it.
fn readable_bucket(request: &DataRequest) -> Result<BucketName, ApiError> {
    let bucket = BucketName::new(&request.query.text("bucket")?).map_err(bad_input)?;
    request.state.backend.authorize(&request.principal, Resource::Bucket(bucket.as_str()), AccessLevel::Read)?;
    Ok(bucket)
}

/// Returns the options of the page of a folder that the query selects.
fn folder_options(request: &DataRequest) -> Result<ListOptions, ApiError> {
    let prefix = request.query.text("prefix")?;
    Ok(ListOptions { prefix, delimiter: "/".to_owned(), after: request.query.text("after")?, limit: PAGE_ROWS.into() })
}

pub(super) async fn objects(request: &DataRequest) -> Result<Page, ApiError> {
    let bucket = readable_bucket(request)?;
    let name = bucket.as_str();
    let options = folder_options(request)?;
    let prefix = options.prefix.as_str();
    let panels = match ObjectStore::new(request.store()).list(&bucket, &options).await {
        Ok(listing) if prefix.is_empty() => {
            vec![summary(request, &bucket).await?, Panel::new("", listing_elements(&listing, name, ""))]
        }
        Ok(listing) => vec![Panel::new("", listing_elements(&listing, name, prefix))],
        Err(error) => vec![Panel::new("", vec![Element::error(error)])],
    };
    let title = label(if prefix.is_empty() { name } else { prefix }.as_bytes());
    let page = Page::new("Buckets", &title, "", &panels).with_parent("Buckets", Link::to("buckets"));
    Ok(if prefix.is_empty() { page } else { page.with_parent(name, Link::to("bucket").with("bucket", name)) })
}

/// Returns the part of a name that follows the prefix of its folder.
fn name_cell(name: &str, prefix: &str) -> Cell {
    Cell::data(name.strip_prefix(prefix).filter(|rest| !rest.is_empty()).unwrap_or(name))
}

fn listing_elements(listing: &ObjectListing, bucket: &str, prefix: &str) -> Vec<Element> {
    let columns = [TableColumn::text("NAME", 0), TableColumn::number("SIZE", 0), TableColumn::number("MODIFIED", 2)];
    let link = Link::to("bucket").with("bucket", bucket);
    let none = || Cell::from(TableCell::none());
    let folders = listing
        .common_prefixes
        .iter()
        .map(|name| vec![name_cell(name, prefix).with_link(link.with("prefix", name)), none(), none()]);
    let objects = listing.objects.iter().map(|object| {
        let mut name = name_cell(&object.name, prefix);
        if object.version.is_some() {
            name = name.with_link(Link::to("versions").with("bucket", bucket).with("name", &object.name));
        }
        vec![name, Cell::new(units::bytes(object.size)), Cell::new(format_time(object.modified))]
    });
    let undecodable = listing
        .undecodable
        .iter()
        .map(|name| vec![name_cell(name, prefix), Cell::new("undecodable").with_class("bad"), none()]);
    let mut elements = vec![Element::table(&columns, folders.chain(objects).chain(undecodable))];
    elements.extend(listing.next.iter().map(|next| Element::NextPage(link.with("prefix", prefix).with("after", next))));
    elements
}

/// Lists the versions of the object `name` in the query, or else of all objects in a folder, including deleted ones.
pub(super) async fn versions(request: &DataRequest) -> Result<Page, ApiError> {
    let bucket = readable_bucket(request)?;
    let name = request.query.text("name")?;
    let mut options = folder_options(request)?;
    let folder = options.prefix.clone();
    if !name.is_empty() {
        options.prefix.clone_from(&name);
    }
    let link = Link::to("versions").with("bucket", bucket.as_str());
    let after_version = request.query.parsed("version")?;
    let elements = match ObjectStore::new(request.store()).list_versions(&bucket, &options, after_version).await {
        Ok(mut listing) => {
            if !name.is_empty() {
                // The object precedes all others that have its name as a prefix.
                listing.versions.retain(|version| version.name == name);
                listing.undecodable.retain(|other| *other == name);
                listing.common_prefixes.clear();
                listing.next.take_if(|(last, _)| *last != name);
            }
            let mut elements = vec![version_table(&listing, &folder, &link)];
            elements.extend(listing.next.map(|(after, version)| {
                let version = version.map_or_default(|id| id.to_string());
                let next = link.with("prefix", &folder).with("name", &name);
                Element::NextPage(next.with("after", after).with("version", version))
            }));
            elements
        }
        Err(error) => vec![Element::error(error)],
    };
    let title = label(if options.prefix.is_empty() { bucket.as_str() } else { &options.prefix }.as_bytes());
    let page = Page::new("Buckets", &title, "versions, newest first", &[Panel::new("", elements)]);
    let page = page.with_parent("Buckets", Link::to("buckets"));
    Ok(page.with_parent(bucket.as_str(), Link::to("bucket").with("bucket", bucket.as_str())))
}

fn version_table(listing: &VersionListing, prefix: &str, link: &Link) -> Element {
    let columns = [
        TableColumn::text("NAME", 0),
        TableColumn::text("VERSION", 0),
        TableColumn::text("STATE", 1),
        TableColumn::number("SIZE", 0),
        TableColumn::number("MODIFIED", 2),
    ];
    let none = || Cell::from(TableCell::none());
    let folders = listing
        .common_prefixes
        .iter()
        .map(|name| vec![name_cell(name, prefix).with_link(link.with("prefix", name)), none(), none(), none(), none()]);
    let versions = listing.versions.iter().map(|ListedVersion { name, id, is_latest, modified, object }| {
        let state = Cell::new(if *is_latest { "current" } else { "noncurrent" });
        let size = Cell::new(object.as_ref().map_or("delete marker".to_owned(), |object| units::bytes(object.size)));
        vec![name_cell(name, prefix), Cell::data(id.to_string()), state, size, Cell::new(format_time(*modified))]
    });
    let undecodable = listing
        .undecodable
        .iter()
        .map(|name| vec![name_cell(name, prefix), none(), Cell::new("undecodable").with_class("bad"), none(), none()]);
    Element::table(&columns, folders.chain(versions).chain(undecodable))
}
