//! The route table, shared by the router, the per-route stats and the `OpenAPI` document.

pub(crate) mod batch;
pub(crate) mod bulk;
pub(crate) mod kv;
pub(crate) mod range;
pub(crate) mod record;
pub(crate) mod register;
pub(crate) mod row;
pub(crate) mod scan;
pub(crate) mod set;
pub(crate) mod status;
pub(crate) mod tables;
pub(crate) mod touch;
pub(crate) mod watch;

/// An endpoint of the HTTP API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    Items,
    Range,
    Keys,
    Scan,
    Rows,
    Watch,
    Values,
    Record,
    Row,
    Cell,
    Batch,
    Tables,
    Table,
    Status,
    OpenApi,
    Health,
    Readiness,
    Metrics,
}

impl Route {
    pub(crate) const ALL: [Self; 18] = [
        Self::Items,
        Self::Range,
        Self::Keys,
        Self::Scan,
        Self::Rows,
        Self::Watch,
        Self::Values,
        Self::Record,
        Self::Row,
        Self::Cell,
        Self::Batch,
        Self::Tables,
        Self::Table,
        Self::Status,
        Self::OpenApi,
        Self::Health,
        Self::Readiness,
        Self::Metrics,
    ];

    /// Returns the route's path templates. Each `{placeholder}` is a percent-encoded byte string.
    pub(crate) const fn paths(self) -> &'static [&'static str] {
        match self {
            Self::Items => &["/v1/kv/{table}/{key}", "/v1/kv/{table}/{key}/{sort}"],
            Self::Range => &["/v1/range/{table}/{key}"],
            Self::Keys => &["/v1/keys/{table}"],
            Self::Scan => &["/v1/scan/{table}"],
            Self::Rows => &["/v1/rows/{table}"],
            Self::Watch => &["/v1/watch/{table}"],
            Self::Values => &["/v1/values/{table}/{key}"],
            Self::Record => &["/v1/record/{table}/{key}", "/v1/record/{table}/{key}/{sort}"],
            Self::Row => &["/v1/row/{table}/{key}", "/v1/row/{table}/{key}/{family}"],
            Self::Cell => &["/v1/cell/{table}/{key}/{family}/{column}"],
            Self::Batch => &["/v1/batch"],
            Self::Tables => &["/v1/tables"],
            Self::Table => &["/v1/tables/{table}"],
            Self::Status => &["/v1/cluster/status"],
            Self::OpenApi => &["/v1/openapi.json"],
            Self::Health => &["/healthz"],
            Self::Readiness => &["/readyz"],
            Self::Metrics => &["/metrics"],
        }
    }

    /// Returns the methods that the route supports, in the format of the `Allow` header.
    pub(crate) const fn methods(self) -> &'static str {
        match self {
            Self::Items => "GET, HEAD, PUT, DELETE, POST, PATCH",
            Self::Cell => "GET, HEAD, PUT, DELETE",
            Self::Record => "GET, HEAD, PUT, PATCH",
            Self::Table => "GET, HEAD, PUT, PATCH, DELETE",
            Self::Row | Self::Range => "GET, HEAD, DELETE",
            Self::Values => "GET, HEAD, POST",
            Self::Batch => "POST",
            Self::Watch => "GET",
            Self::Tables
            | Self::Keys
            | Self::Scan
            | Self::Rows
            | Self::Status
            | Self::OpenApi
            | Self::Health
            | Self::Readiness
            | Self::Metrics => "GET, HEAD",
        }
    }

    /// Returns the fixed prefix of the route's paths, which is also its name in stats.
    pub(crate) fn name(self) -> &'static str {
        let path = self.paths().first().copied().unwrap_or_default();
        path.split_once("/{").map_or(path, |(name, _)| name)
    }

    /// Returns whether the route reads or writes items or tables.
    pub(crate) const fn is_data(self) -> bool {
        !matches!(self, Self::Status | Self::OpenApi | Self::Health | Self::Readiness | Self::Metrics)
    }

    /// Returns whether the route's paths contain a key.
    pub(crate) const fn has_key(self) -> bool {
        matches!(self, Self::Items | Self::Range | Self::Values | Self::Record | Self::Row | Self::Cell)
    }

    fn has_params(self) -> bool {
        self.paths().iter().any(|path| path.contains('{'))
    }

    /// Returns the route that serves `path`, if any. A route with parameters matches everything under its prefix, so
    /// that its handler can explain what is wrong with a malformed path.
    pub(crate) fn from_path(path: &str) -> Option<Self> {
        let matches = |route: &Self| match path.strip_prefix(route.name()) {
            Some("") => true,
            Some(rest) => route.has_params() && rest.starts_with('/'),
            None => false,
        };
        Self::ALL.into_iter().find(matches)
    }

    /// Returns a comma-separated list of all path templates, for the error about an unknown path.
    pub(crate) fn all_paths() -> String {
        Self::ALL.into_iter().flat_map(Self::paths).copied().collect::<Vec<_>>().join(", ")
    }
}
