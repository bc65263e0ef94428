//! Writes over HTTP that a test records, and must be able to read after a fault.

use std::collections::BTreeMap;
use std::ops::Range;

use super::http::{HttpClient, item_path};

/// The table of the recorded writes.
pub(crate) const TABLE: &str = "kept";

/// The acknowledged writes, as a map from key to value.
pub(crate) type Acknowledged = BTreeMap<String, String>;

/// Writes items through one node, asserts that each is acknowledged and records it in `acked`.
pub(crate) fn write(http: &HttpClient, keys: Range<usize>, acked: &mut Acknowledged) {
    for key in keys {
        let value = format!("value {key} by {}", http.address);
        let key = format!("key {key}");
        http.put(&item_path(TABLE, &key), None, value.as_bytes()).expect(200);
        acked.insert(key, value);
    }
}

/// Asserts that reads through one node return every acknowledged value without siblings.
pub(crate) fn assert_all_readable(http: &HttpClient, acked: &Acknowledged) {
    for (key, value) in acked {
        let response = http.get(&item_path(TABLE, key)).expect(200);
        assert_eq!(response.text(), *value, "{key} of {} at {}", acked.len(), http.address);
        assert_eq!(response.header("quorate-versions"), Some("1"), "{key} at {}", http.address);
    }
}
