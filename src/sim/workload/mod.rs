//! Simulated clients and administrators: the requests they send and the responses they check.

pub(crate) mod layout_changes;
pub(crate) mod objects;
pub(crate) mod range;
pub(crate) mod requests;
pub(crate) mod responses;
pub(crate) mod sessions;
