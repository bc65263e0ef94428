//! Tests of grants on folders.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{change, highest, index};
use crate::access::AccessLevel::{Admin, Read, Write};
use crate::access::{AccessPolicy, GrantIndex, GrantSyntaxError, Resource, ResourcePattern};
use crate::types::WallTime;

#[test]
fn folder_names_one_bucket_and_ends_in_a_slash() {
    let of_length = |bytes: usize| format!("lake/{}/*", "a".repeat(bytes - 1));
    for path in ["lake/*", "lake/raw/*", "lake//*", "lake/a b/../year=1/*", "lake/\u{e9}?$:/*", &of_length(512)] {
        let text = format!("bucket:{path}");
        assert_eq!(text.parse::<ResourcePattern>().unwrap().to_string(), text);
    }
    let endings = ["lake/", "lake/raw", "lake/raw/", "lake/raw*", "lake/raw/**"];
    let buckets = ["/*", "/raw/*", "*/raw/*", "la*/raw/*", "la_ke/raw/*", "Lake/raw/*"];
    let folders = ["lake/*/*", "lake/${aws:username}/*", "lake/a\n/*", &of_length(513)];
    for path in endings.into_iter().chain(buckets).chain(folders) {
        assert_eq!(format!("bucket:{path}").parse::<ResourcePattern>(), Err(GrantSyntaxError::Folder), "{path}");
    }
    for text in ["table:lake/raw/*", "dynamodb:lake/raw/*"] {
        text.parse::<ResourcePattern>().expect_err(text);
    }
}

#[test]
fn folder_overlaps_its_bucket_and_nested_folders() {
    let folder: ResourcePattern = "bucket:lake/raw/*".parse().unwrap();
    for (other, expected) in [
        ("bucket:*", true),
        ("bucket:la*", true),
        ("bucket:lake", true),
        ("bucket:lake/*", true),
        ("bucket:lake/raw/*", true),
        ("bucket:lake/raw/2026/*", true),
        ("bucket:lake/raw-private/*", false),
        ("bucket:lake2/raw/*", false),
        ("bucket:lake2*", false),
        ("bucket:lak", false),
        ("table:*", false),
    ] {
        let other: ResourcePattern = other.parse().unwrap();
        assert_eq!([folder.overlaps(&other), other.overlaps(&folder)], [expected; 2], "{other}");
    }
}

#[test]
fn folder_grant_needs_level_5_even_after_its_revocation() {
    for level in [Some(Read), None] {
        let policy = change(&AccessPolicy::default(), "bucket:lake/raw/*", level, 1);
        assert_eq!(policy.format_level().number(), 5);
        // The folder is part of the pattern's text, which the parser of an older release refuses.
        assert!(policy.to_record().starts_with(b"\x01\x04shop\x11bucket:lake/raw/*"));
        assert_eq!(AccessPolicy::from_record(&policy.to_record()).unwrap(), policy);
    }
}

#[test]
fn folder_grant_never_covers_a_whole_bucket_or_a_table() {
    let index = index(&[("bucket:lake/*", Admin), ("bucket:lake/raw/*", Admin)]);
    assert_eq!(highest(&index, Resource::Object { bucket: "lake", key: "any" }), Some(Admin));
    for resource in [
        Resource::Bucket("lake"),
        Resource::Bucket("lake/"),
        Resource::Bucket("lake/raw/"),
        Resource::Table(b"lake"),
        Resource::Table(b"quorate.object-chunks"),
        Resource::DynamoDb("lake"),
        Resource::ALL_DYNAMODB,
        Resource::Everything,
        Resource::Metrics,
    ] {
        assert_eq!(highest(&index, resource), None, "{resource:?}");
    }
}

/// Returns whether the text of a pattern covers a resource, without an index.
fn covers(pattern: &str, resource: Resource<'_>) -> bool {
    let matches =
        |pattern: &str, text: &str| pattern.strip_suffix('*').map_or(pattern == text, |start| text.starts_with(start));
    let bucket = resource.bucket_name().unwrap();
    match (pattern.split_once('/'), resource) {
        (None, _) => matches(pattern, bucket),
        (Some(_), Resource::Object { key: path, .. } | Resource::Listing { prefix: path, .. }) => {
            matches(pattern, &format!("{bucket}/{path}"))
        }
        (Some((name, _)), Resource::BucketPart(_)) => name == bucket,
        (Some(_), _) => false,
    }
}

#[test]
fn index_of_folders_agrees_with_a_scan_of_all_grants() {
    let patterns = "lake lake2* lake/* lake//* lake/raw/* lake/raw/a/* lake/raw//* lake/raw-private/* lake/raw/../* \
                    lake/\u{e9}/* lake/\u{20ac}/* lake2/raw/*";
    let patterns: Vec<_> = patterns.split(' ').collect();
    let paths = ",/,raw,raw/,raw/k,raw/a/k,raw/ab,raw//k,/raw/k,raw-private/k,raw/../k,x/../raw/k,RAW/k,\u{e9}/k,\
                 \u{e9}\u{e9}\u{e9}/k,a\u{20ac}/k,\u{20ac}/\u{20ac}";
    let mut resources = Vec::new();
    for bucket in ["lake", "lake2", "lak"] {
        resources.extend([Resource::Bucket(bucket), Resource::BucketPart(bucket)]);
        for key in paths.split(',') {
            resources
                .extend([Resource::Object { bucket, key }, Resource::Listing { bucket, prefix: key, delimiter: "/" }]);
        }
    }
    for seed in 0..100 {
        let mut policy = AccessPolicy::default();
        let mut grants = BTreeMap::new();
        for step in 0..8 {
            let [principal, pattern, level, ..] = xxh3_64_with_seed(&[step], seed).to_le_bytes().map(usize::from);
            let principal = ["shop", "shop", "*", "other"][principal % 4];
            let pattern = patterns[pattern % patterns.len()];
            let level = [None, Some(Read), Some(Write), Some(Admin)][level % 4];
            let parsed: ResourcePattern = format!("bucket:{pattern}").parse().unwrap();
            let change = policy.grant_change(&principal.parse().unwrap(), &[parsed], level, WallTime::default());
            policy = policy.join(change);
            grants.insert((principal, pattern), level);
        }
        grants.retain(|(principal, _), _| *principal != "other");
        let index = GrantIndex::new(&policy);
        for resource in resources.iter().copied() {
            let covering = grants.iter().filter(|((_, pattern), _)| covers(pattern, resource));
            let expected = covering.filter_map(|(_, level)| *level).max();
            assert_eq!(highest(&index, resource), expected, "seed {seed}: {resource:?} with {grants:?}");
        }
    }
}

#[test]
fn denial_suggests_a_folder_only_to_a_confined_principal_and_has_no_key() {
    let object = Resource::Object { bucket: "lake", key: "salaries/k" };
    let listing = Resource::Listing { bucket: "lake", prefix: "salaries", delimiter: "salaries" };
    for (granted, suggested) in [
        ("bucket:lake/raw/*", "shop write 'bucket:lake/FOLDER/*'"),
        ("bucket:lake", "shop write bucket:lake"),
        ("bucket:other/raw/*", "shop write bucket:lake"),
    ] {
        for resource in [object, listing] {
            let message = index(&[(granted, Read)]).describe_denial("shop", resource, Write);
            assert!(message.ends_with(suggested) && !message.contains("salaries"), "{message}");
        }
    }
}
