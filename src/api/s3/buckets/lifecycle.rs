//! The operations on the lifecycle rules of a bucket. `ObjectJobs` applies the rules.

use std::collections::BTreeSet;

use axum::response::Response;
use quorate_frontend::system::random;
use quorate_model::json::format_time;
use quorate_model::objects::{BucketConfig, Expiration, InertSetting, LifecycleRule, NoncurrentExpiration, ObjectName};
use quorate_protocol::types::{WallTime, excerpt};

use super::{configure, not_configured, read_config};
use crate::error::{S3Error, S3Result, invalid_argument, s3_error};
use crate::objects::parse_tag_list;
use crate::query::parse_iso_time;
use crate::request::S3Request;
use crate::response::set_header;
use crate::xml::{XmlElement, XmlFields, malformed};
use crate::xml_writer::XmlWriter;

const RULES_MAX: usize = BucketConfig::LIFECYCLE_RULES_MAX;
/// The maximum length of a rule's ID, as in Amazon S3.
const ID_CHARS_MAX: usize = 255;
/// The maximum of `NewerNoncurrentVersions`, as in Amazon S3.
const NEWER_VERSIONS_MAX: u32 = 100;
/// The actions of Amazon S3 and of `MinIO` that Quorate lacks.
#[rustfmt::skip]
const UNSUPPORTED_ACTIONS: [&str; 7] = [
    "AllVersionsExpiration", "Compression", "DelMarkerExpiration", "ExpiredObjectAllVersions",
    "NoncurrentVersionCompression", "NoncurrentVersionTransition", "Transition",
];
const DAY_SECONDS: u64 = 86_400;
/// A header that only affects transitions. Terraform sends it, and waits until it reads the same value back.
pub(crate) const TRANSITION_SIZE: &str = "x-amz-transition-default-minimum-object-size";
const TRANSITION_SIZE_DEFAULT: &str = "all_storage_classes_128K";
const TRANSITION_SIZE_VARIES: &str = "varies_by_storage_class";

pub(crate) async fn put(request: &S3Request) -> S3Result<Response> {
    let size = request.header_choice(TRANSITION_SIZE, &[TRANSITION_SIZE_DEFAULT, TRANSITION_SIZE_VARIES])?;
    let rules = parse_rules(request.xml("LifecycleConfiguration").await?)?;
    let mut response = configure(request, summarize(&rules), |config| {
        clear(config);
        config.lifecycle.clone_from(&rules);
        config.inert.extend((size == Some(TRANSITION_SIZE_VARIES)).then_some(InertSetting::TransitionSizeVaries));
    })
    .await?;
    request.shared.lifecycle_changed.send_replace(Some(request.bucket().clone()));
    set_header(response.headers_mut(), TRANSITION_SIZE, size.unwrap_or(TRANSITION_SIZE_DEFAULT));
    Ok(response)
}

fn clear(config: &mut BucketConfig) {
    config.lifecycle.clear();
    config.inert.remove(&InertSetting::TransitionSizeVaries);
}

pub(crate) async fn delete(request: &S3Request) -> S3Result<Response> {
    configure(request, "none", clear).await
}

pub(crate) async fn get(request: &S3Request) -> S3Result<Response> {
    let BucketConfig { lifecycle: rules, inert, .. } = read_config(request).await?;
    if rules.is_empty() {
        let message = "The lifecycle configuration does not exist";
        return Err(not_configured(request, "NoSuchLifecycleConfiguration", message));
    }
    let mut xml = XmlWriter::new("LifecycleConfiguration");
    for rule in &rules {
        write_rule(&mut xml, rule);
    }
    let mut response = xml.respond();
    let varies = inert.contains(&InertSetting::TransitionSizeVaries);
    let size = if varies { TRANSITION_SIZE_VARIES } else { TRANSITION_SIZE_DEFAULT };
    set_header(response.headers_mut(), TRANSITION_SIZE, size);
    Ok(response)
}

/// Describes the rules for the audit log.
fn summarize(rules: &[LifecycleRule]) -> String {
    let expirations = rules.iter().filter(|rule| rule.is_enabled).filter_map(|rule| {
        let current = rule.expiration.map(|expiration| match expiration {
            Expiration::Days(days) => format!("{days}d"),
            Expiration::Date(date) => format_time(date),
        });
        let noncurrent = rule.noncurrent.map(|NoncurrentExpiration { days, newer_versions }| {
            format!("noncurrent:{}d,keep:{}", days.unwrap_or(0), newer_versions.unwrap_or(0))
        });
        let due = current.into_iter().chain(noncurrent).reduce(|current, noncurrent| current + "," + &noncurrent)?;
        Some(format!(" {}*{}={due}", rule.prefix, if rule.tags.is_empty() { "" } else { "(tagged)" }))
    });
    format!("rules={}{}", rules.len(), expirations.collect::<String>())
}

fn parse_rules(document: XmlElement) -> S3Result<Vec<LifecycleRule>> {
    let rules = document.fields(|document| Ok(document.all("Rule")))?;
    if !(1..=RULES_MAX).contains(&rules.len()) {
        return Err(malformed(format!("the configuration has {} rules; specify 1 to {RULES_MAX}", rules.len())));
    }
    let mut ids = BTreeSet::new();
    (1..).zip(rules).map(|(number, rule)| parse_numbered_rule(number, rule, &mut ids)).collect()
}

/// Parses and validates a rule whose ID must not be among `ids`. An error names the rule, because there can be many.
fn parse_numbered_rule(number: usize, element: XmlElement, ids: &mut BTreeSet<String>) -> S3Result<LifecycleRule> {
    let mut id = None;
    let parsed = element.fields(|fields| {
        id = fields.text("ID")?.filter(|id| !id.is_empty());
        parse_rule(fields, id.clone().unwrap_or_else(|| format!("{:016x}", u64::from_be_bytes(random()))))
    });
    let validated = parsed.and_then(|rule| {
        if !ids.insert(rule.id.clone()) || rule.id.chars().count() > ID_CHARS_MAX {
            let message = format!("the ID of a rule must be unique, with at most {ID_CHARS_MAX} characters");
            return Err(invalid_argument("ID", &rule.id, &message));
        }
        validate_rule(&rule).map(|()| rule)
    });
    validated.map_err(|error| {
        let id = id.map_or_default(|id| format!(" ({})", excerpt(id)));
        S3Error { message: format!("rule {number}{id}: {}", error.message), ..error }
    })
}

fn validate_rule(rule: &LifecycleRule) -> S3Result<()> {
    if !rule.prefix.is_empty() {
        ObjectName::new(&rule.prefix).map_err(|error| s3_error!(InvalidRequest, "invalid Prefix: {error}"))?;
    }
    let concerns_versions = rule.noncurrent.is_some() || rule.removes_delete_markers.is_some();
    if rule.expiration.is_none() && rule.abort_upload_days.is_none() && !concerns_versions {
        return Err(s3_error!(InvalidRequest, "At least one action needs to be specified in a rule"));
    }
    if !rule.has_filter && rule.noncurrent.is_some_and(|noncurrent| noncurrent.newer_versions.is_some()) {
        return Err(s3_error!(
            InvalidRequest,
            "NewerNoncurrentVersions needs a rule with a Filter instead of a Prefix"
        ));
    }
    let needs_object = rule.larger_than.or(rule.smaller_than).is_some() || !rule.tags.is_empty();
    if needs_object && (rule.abort_upload_days.is_some() || rule.removes_delete_markers == Some(true)) {
        let actions = "AbortIncompleteMultipartUpload and ExpiredObjectDeleteMarker";
        return Err(s3_error!(InvalidRequest, "{actions} cannot be combined with a filter by size or tag"));
    }
    if rule.smaller_than.is_some_and(|upper| upper <= rule.larger_than.unwrap_or(0)) {
        return Err(s3_error!(InvalidRequest, "ObjectSizeLessThan must be above 0 and above ObjectSizeGreaterThan"));
    }
    Ok(())
}

fn parse_rule(fields: &mut XmlFields, id: String) -> S3Result<LifecycleRule> {
    fields.refuse(&UNSUPPORTED_ACTIONS)?;
    let filter = match (fields.text("Prefix")?, fields.optional("Filter")?) {
        (Some(prefix), None) => LifecycleRule { prefix, ..LifecycleRule::default() },
        (None, Some(filter)) => filter.fields(parse_filter)?,
        // MinIO's SDKs omit an empty filter.
        (None, None) => LifecycleRule { has_filter: true, ..LifecycleRule::default() },
        (Some(_), Some(_)) => return Err(malformed("a Rule cannot have both a Filter and a Prefix; use only Filter")),
    };
    let is_enabled = match fields.required("Status")?.text()?.as_str() {
        "Enabled" => true,
        "Disabled" => false,
        _ => return Err(malformed("Status must be Enabled or Disabled")),
    };
    let expiration = fields.optional("Expiration")?.map(|element| element.fields(parse_expiration)).transpose()?;
    let (expiration, removes_delete_markers) = expiration.unwrap_or_default();
    let noncurrent = fields.optional("NoncurrentVersionExpiration")?;
    let noncurrent = noncurrent.map(|element| element.fields(parse_noncurrent)).transpose()?;
    let abort_upload_days = match fields.optional("AbortIncompleteMultipartUpload")? {
        Some(abort) => {
            let days = abort.fields(|abort| parse_positive(abort, "DaysAfterInitiation"))?;
            Some(days.ok_or_else(|| malformed("DaysAfterInitiation is missing"))?)
        }
        None => None,
    };
    Ok(LifecycleRule { id, is_enabled, expiration, abort_upload_days, noncurrent, removes_delete_markers, ..filter })
}

/// Returns a rule that has only the conditions of a `Filter`.
fn parse_filter(filter: &mut XmlFields) -> S3Result<LifecycleRule> {
    if let Some(and) = filter.optional("And")? {
        let rule = LifecycleRule { has_and: true, ..and.fields(parse_conditions)? };
        return if condition_count(&rule) == 0 { Err(malformed("And needs a condition")) } else { Ok(rule) };
    }
    let rule = parse_conditions(filter)?;
    if condition_count(&rule) > 1 { Err(malformed("a Filter with several conditions needs And")) } else { Ok(rule) }
}

fn parse_conditions(fields: &mut XmlFields) -> S3Result<LifecycleRule> {
    let tags = parse_tag_list(fields)?;
    let mut size = |name| {
        let size = fields.value::<i64>(name)?.map(u64::try_from).transpose();
        size.map_err(|_| s3_error!(InvalidRequest, "{name} cannot be negative"))
    };
    let larger_than = size("ObjectSizeGreaterThan")?;
    let smaller_than = size("ObjectSizeLessThan")?;
    let prefix = fields.text("Prefix")?.unwrap_or_default();
    Ok(LifecycleRule { prefix, has_filter: true, tags, larger_than, smaller_than, ..LifecycleRule::default() })
}

fn condition_count(rule: &LifecycleRule) -> usize {
    usize::from(!rule.prefix.is_empty()) + rule.tags.len() + rule.larger_than.iter().chain(&rule.smaller_than).count()
}

/// Parses an `Expiration`. Returns the time at which objects expire, and its `ExpiredObjectDeleteMarker`.
fn parse_expiration(fields: &mut XmlFields) -> S3Result<(Option<Expiration>, Option<bool>)> {
    fields.refuse(&UNSUPPORTED_ACTIONS)?;
    let removes_markers = fields.value("ExpiredObjectDeleteMarker")?;
    let date = fields.value::<String>("Date")?.as_deref().map(parse_date).transpose()?;
    let days = parse_positive(fields, "Days")?.map(Expiration::Days);
    match (date, days, removes_markers) {
        (None, None, Some(_)) | (Some(_), None, None | Some(false)) | (None, Some(_), None | Some(false)) => {
            Ok((date.or(days), removes_markers))
        }
        _ => Err(malformed("an Expiration needs exactly one of Days, Date and ExpiredObjectDeleteMarker")),
    }
}

fn parse_noncurrent(fields: &mut XmlFields) -> S3Result<NoncurrentExpiration> {
    let days = parse_positive(fields, "NoncurrentDays")?;
    let newer_versions = parse_positive(fields, "NewerNoncurrentVersions")?;
    days.or(newer_versions).ok_or_else(|| malformed("NoncurrentDays is missing"))?;
    if let Some(count) = newer_versions.filter(|count| *count > NEWER_VERSIONS_MAX) {
        let message = format!("'NewerNoncurrentVersions' must be at most {NEWER_VERSIONS_MAX}");
        return Err(invalid_argument("NewerNoncurrentVersions", count, &message));
    }
    Ok(NoncurrentExpiration { days, newer_versions })
}

fn parse_date(text: &str) -> S3Result<Expiration> {
    let date = parse_iso_time(text)
        .ok_or_else(|| malformed(format!("invalid Date {:?}; use the format 2027-01-31T00:00:00Z", excerpt(text))))?;
    let seconds = u64::try_from(date.unix_timestamp()).ok();
    let midnight = seconds.filter(|seconds| seconds.is_multiple_of(DAY_SECONDS) && date.microsecond() == 0);
    let seconds = midnight.ok_or_else(|| invalid_argument("Date", text, "'Date' must be at midnight GMT"))?;
    Ok(Expiration::Date(WallTime::from_millis(seconds * 1_000)))
}

fn parse_positive(fields: &mut XmlFields, name: &str) -> S3Result<Option<u32>> {
    match fields.value::<i32>(name)? {
        Some(number @ ..=0) => Err(invalid_argument(name, number, &format!("'{name}' must be a positive integer"))),
        number => Ok(number.map(i32::unsigned_abs)),
    }
}

fn write_rule(xml: &mut XmlWriter, rule: &LifecycleRule) {
    xml.open("Rule");
    if let Some(days) = rule.abort_upload_days {
        xml.open("AbortIncompleteMultipartUpload").value("DaysAfterInitiation", &days).close();
    }
    if rule.expiration.is_some() || rule.removes_delete_markers.is_some() {
        xml.open("Expiration");
        match rule.expiration {
            Some(Expiration::Days(days)) => xml.value("Days", &days),
            Some(Expiration::Date(date)) => xml.time("Date", date),
            None => xml,
        };
        xml.optional("ExpiredObjectDeleteMarker", rule.removes_delete_markers).close();
    }
    if let Some(NoncurrentExpiration { days, newer_versions }) = rule.noncurrent {
        xml.open("NoncurrentVersionExpiration").optional("NoncurrentDays", days);
        xml.optional("NewerNoncurrentVersions", newer_versions).close();
    }
    if rule.has_filter {
        xml.open("Filter");
        match condition_count(rule) {
            0 => xml.text("Prefix", ""),
            1 if !rule.has_and => write_conditions(xml, rule),
            _ => write_conditions(xml.open("And"), rule).close(),
        };
        xml.close();
    }
    xml.text("ID", &rule.id).optional("Prefix", (!rule.has_filter).then_some(&rule.prefix));
    xml.text("Status", if rule.is_enabled { "Enabled" } else { "Disabled" }).close();
}

fn write_conditions<'a>(xml: &'a mut XmlWriter, rule: &LifecycleRule) -> &'a mut XmlWriter {
    xml.optional("ObjectSizeGreaterThan", rule.larger_than).optional("ObjectSizeLessThan", rule.smaller_than);
    xml.optional("Prefix", (!rule.prefix.is_empty()).then_some(&rule.prefix));
    rule.tags.iter().fold(xml, |xml, (key, value)| xml.tag(key, value))
}
