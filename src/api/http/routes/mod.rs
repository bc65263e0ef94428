//! The route table, shared by the router, the per-route stats and the `OpenAPI` document.

pub(crate) mod batch;
pub(crate) mod bulk;
pub(crate) mod kv;
pub(crate) mod metrics;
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

/// Every route with its methods and paths. The first that matches a path serves it.
const ROUTES: [(Route, &str, &[&str]); 18] = [
    (Route::Items, "GET, HEAD, PUT, DELETE, POST, PATCH", &["/v1/kv/{table}/{key}", "/v1/kv/{table}/{key}/{sort}"]),
    (Route::Range, "GET, HEAD, DELETE", &["/v1/range/{table}/{key}"]),
    (Route::Keys, "GET, HEAD", &["/v1/keys/{table}"]),
    (Route::Scan, "GET, HEAD", &["/v1/scan/{table}"]),
    (Route::Rows, "GET, HEAD", &["/v1/rows/{table}"]),
    (Route::Watch, "GET", &["/v1/watch/{table}"]),
    (Route::Values, "GET, HEAD, POST", &["/v1/values/{table}/{key}"]),
    (Route::Record, "GET, HEAD, PUT, PATCH", &["/v1/record/{table}/{key}", "/v1/record/{table}/{key}/{sort}"]),
    (Route::Row, "GET, HEAD, DELETE", &["/v1/row/{table}/{key}", "/v1/row/{table}/{key}/{family}"]),
    (Route::Cell, "GET, HEAD, PUT, DELETE", &["/v1/cell/{table}/{key}/{family}/{column}"]),
    (Route::Batch, "POST", &["/v1/batch"]),
    (Route::Tables, "GET, HEAD", &["/v1/tables"]),
    (Route::Table, "GET, HEAD, PUT, PATCH, DELETE", &["/v1/tables/{table}"]),
    (Route::Status, "GET, HEAD", &["/v1/cluster/status"]),
    (Route::OpenApi, "GET, HEAD", &["/v1/openapi.json"]),
    (Route::Health, "GET, HEAD", &["/healthz"]),
    (Route::Readiness, "GET, HEAD", &["/readyz"]),
    (Route::Metrics, "GET, HEAD", &["/metrics"]),
];

impl Route {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        ROUTES.iter().map(|(route, ..)| *route)
    }

    /// Returns the methods that the route supports, in the format of the `Allow` header.
    pub(crate) fn methods(self) -> &'static str {
        ROUTES.iter().find(|(route, ..)| *route == self).map(|(_, methods, _)| *methods).expect("the route is listed")
    }

    /// Returns the route's path templates. Each `{placeholder}` is a percent-encoded byte string.
    pub(crate) fn paths(self) -> &'static [&'static str] {
        ROUTES.iter().find(|(route, ..)| *route == self).map(|(.., paths)| *paths).expect("the route is listed")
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
        Self::all().find(matches)
    }

    /// Returns a comma-separated list of all path templates, for the error about an unknown path.
    pub(crate) fn all_paths() -> String {
        Self::all().flat_map(Self::paths).copied().collect::<Vec<_>>().join(", ")
    }
}
