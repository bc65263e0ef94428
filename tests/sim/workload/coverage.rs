//! The kinds of requests that simulated clients have sent, for the test that the workload omits none.

use std::collections::BTreeSet;

use quorate_protocol::access::TableOperation;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::wire::{AccessRule, Frame, Kind, PutRequest, UpdateRequest, WriteMode};

/// Defines a function that names the pattern that a value matches, and the list of those names. The match is
/// exhaustive, so a new variant does not compile until it is in the list.
macro_rules! variants {
    ($all:ident, $name_of:ident($input:ty): $($pattern:pat),+) => {
        const $all: &[&str] = &[$(stringify!($pattern)),+];

        const fn $name_of(input: &$input) -> &'static str {
            match input {
                $($pattern => stringify!($pattern),)+
            }
        }
    };
}

variants! { MODES, mode_name(WriteMode):
    WriteMode::Put, WriteMode::Delete, WriteMode::DeleteCurrent, WriteMode::Replace, WriteMode::Patch, WriteMode::Touch
}
variants! { CHANGES, change_name(Change): Change::Put { .. }, Change::Delete, Change::Add { .. }, Change::Resolve }
variants! { CONDITIONS, condition_name(Condition):
    Condition::None, Condition::Absent, Condition::Present, Condition::Revision(_)
}

const RESTORING_PUT: &str = "restoring put";
const RESTORING_UPDATE: &str = "update with a revision floor";

/// The kinds of requests, and the variants of writes, that have reached a node in one run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestCoverage {
    kinds: BTreeSet<u8>,
    variants: BTreeSet<&'static str>,
}

impl RequestCoverage {
    pub(crate) fn record(&mut self, frame: &Frame) {
        self.kinds.insert(frame.header.kind);
        if frame.kind() == Some(Kind::Put) {
            let put = PutRequest::decode(frame.body.clone()).expect("clients send well-formed requests");
            self.variants.insert(put.write_id.restore_start().map_or_else(|| mode_name(&put.mode), |_| RESTORING_PUT));
        } else if frame.kind() == Some(Kind::Update) {
            let update = UpdateRequest::decode(frame.body.clone()).expect("clients send well-formed requests");
            self.variants.extend([change_name(&update.change), condition_name(&update.condition)]);
            self.variants.extend(update.revision_floor.map(|_| RESTORING_UPDATE));
        }
    }

    /// Returns the names of the data requests and of the variants of writes that none of `runs` has sent.
    #[must_use]
    pub fn missing(runs: &[&Self]) -> Vec<String> {
        let kinds = Kind::ALL.iter().filter(|kind| is_data_request(**kind));
        let kinds = kinds.filter(|kind| !runs.iter().any(|run| run.kinds.contains(&kind.as_u8())));
        let mut variants = [MODES, CHANGES, CONDITIONS, &[RESTORING_PUT, RESTORING_UPDATE]].concat();
        variants.retain(|name| !runs.iter().any(|run| run.variants.contains(name)));
        kinds.map(|kind| format!("{kind:?}")).chain(variants.into_iter().map(str::to_owned)).collect()
    }
}

/// Returns whether clients read or write items with `kind`. An inspection shows only the metadata of one node.
fn is_data_request(kind: Kind) -> bool {
    let needs_grant = matches!(kind.access_rule(), AccessRule::Table(it) if it != TableOperation::Administer);
    needs_grant && kind != Kind::Inspect
}
