//! The routes of the door, in one table: for the router, for the counts by route, and for the API's own description.

pub(crate) mod batch;
pub(crate) mod keys;
pub(crate) mod kv;
pub(crate) mod range;
pub(crate) mod record;
pub(crate) mod row;
pub(crate) mod set;
pub(crate) mod status;

/// A place that requests go to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    Items,
    Range,
    Keys,
    Values,
    Record,
    Row,
    Cell,
    Batch,
    Status,
    OpenApi,
    Health,
    Readiness,
    Metrics,
}

impl Route {
    /// All that there is.
    pub(crate) const ALL: [Self; 13] = [
        Self::Items,
        Self::Range,
        Self::Keys,
        Self::Values,
        Self::Record,
        Self::Row,
        Self::Cell,
        Self::Batch,
        Self::Status,
        Self::OpenApi,
        Self::Health,
        Self::Readiness,
        Self::Metrics,
    ];

    /// Its paths as people write them. What stands in braces is bytes, percent-encoded.
    pub(crate) const fn paths(self) -> &'static [&'static str] {
        match self {
            Self::Items => &["/v1/kv/{table}/{key}", "/v1/kv/{table}/{key}/{sort}"],
            Self::Range => &["/v1/range/{table}/{key}"],
            Self::Keys => &["/v1/keys/{table}"],
            Self::Values => &["/v1/values/{table}/{key}"],
            Self::Record => &["/v1/record/{table}/{key}", "/v1/record/{table}/{key}/{sort}"],
            Self::Row => &["/v1/row/{table}/{key}", "/v1/row/{table}/{key}/{family}"],
            Self::Cell => &["/v1/cell/{table}/{key}/{family}/{column}"],
            Self::Batch => &["/v1/batch"],
            Self::Status => &["/v1/cluster/status"],
            Self::OpenApi => &["/v1/openapi.json"],
            Self::Health => &["/healthz"],
            Self::Readiness => &["/readyz"],
            Self::Metrics => &["/metrics"],
        }
    }

    /// What can be done there, as the header Allow says it.
    pub(crate) const fn methods(self) -> &'static str {
        match self {
            Self::Items | Self::Cell => "GET, HEAD, PUT, DELETE",
            Self::Record => "GET, HEAD, PUT, PATCH",
            Self::Row => "GET, HEAD, DELETE",
            Self::Values => "GET, HEAD, POST",
            Self::Batch => "POST",
            Self::Range
            | Self::Keys
            | Self::Status
            | Self::OpenApi
            | Self::Health
            | Self::Readiness
            | Self::Metrics => "GET, HEAD",
        }
    }

    /// The part of its paths that never changes. It names the route where requests are counted.
    pub(crate) fn name(self) -> &'static str {
        let path = self.paths().first().copied().unwrap_or_default();
        path.split_once("/{").map_or(path, |(name, _)| name)
    }

    /// Returns whether the route reads or writes items.
    pub(crate) const fn is_data(self) -> bool {
        !matches!(self, Self::Status | Self::OpenApi | Self::Health | Self::Readiness | Self::Metrics)
    }

    fn has_params(self) -> bool {
        self.paths().iter().any(|path| path.contains('{'))
    }

    /// What the router matches: all that begins with its name, where there are parts. What is wrong with them is said
    /// by the route itself.
    pub(crate) fn patterns(self) -> Vec<String> {
        let name = self.name();
        match self.has_params() {
            false => vec![name.to_owned()],
            true => vec![name.to_owned(), format!("{name}/"), format!("{name}/{{*parts}}")],
        }
    }

    /// The route that a path leads to.
    pub(crate) fn from_path(path: &str) -> Option<Self> {
        let matches = |route: &Self| match path.strip_prefix(route.name()) {
            Some("") => true,
            Some(rest) => route.has_params() && rest.starts_with('/'),
            None => false,
        };
        Self::ALL.into_iter().find(matches)
    }

    /// All paths, for somebody who asked for another one.
    pub(crate) fn all_paths() -> String {
        Self::ALL.into_iter().flat_map(Self::paths).copied().collect::<Vec<_>>().join(", ")
    }
}
