//! Authentication and authorization. The router calls [`authorize`] before a handler runs or a body is read.
//!
//! The principal of a request is that of its bearer token or, if it has no `Authorization` header, that of the
//! connection's client certificate. Tokens and grants are looked up for every request, so expiry and revocation apply
//! to open connections. A client can delay its body, so [`read_body`] repeats the check once the body has arrived. A
//! watch repeats it before each write.
//!
//! A denial depends only on the request and the access policy, and therefore reveals nothing about the data.

use axum::body::Body;
use axum::http::header::{AUTHORIZATION, CONTENT_ENCODING, CONTENT_RANGE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};
use quorate_frontend::audit::{Action, AuditOutcome, PendingActions};
use quorate_frontend::body::BufferedBody;
use quorate_frontend::request_record::ResourceAccess;
use quorate_frontend::{ClientIdentity, HttpPeer, request_record};
use quorate_pki::Role;
use quorate_protocol::access::{AccessLevel, QuotaSubject, Resource};
use quorate_protocol::types::TableName;
use quorate_protocol::wire::FailureCode;

use crate::error::{ApiError, ErrorCode, bad_input};
use crate::path;
use crate::routes::Route;
use crate::state::AppState;

/// The `WWW-Authenticate` challenge for a request without credentials.
const CHALLENGE: &str = "Bearer realm=\"quorate\"";
/// The `WWW-Authenticate` challenge for a request with an invalid token.
const CHALLENGE_INVALID_TOKEN: &str = "Bearer realm=\"quorate\", error=\"invalid_token\"";

/// The kind of an HTTP listener, which determines the credentials that it accepts and requires.
#[derive(Debug)]
pub(crate) enum ListenerKind {
    /// `http.listen`, which serves the monitoring routes without credentials. It is not encrypted, so it accepts tokens
    /// only over loopback. A request without a token has the `default_principal`, if there is one. If the listener
    /// `is_exposed`, its metrics name all tables and buckets.
    Plain { default_principal: Option<Role>, is_exposed: bool },
    /// A TLS listener or Unix socket from `[http.data]`.
    Data,
}

/// The requirement that a request must meet to use a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AccessRule {
    /// No credentials are needed.
    Public,
    /// No credentials are needed on `http.listen`. On the other listeners, any principal is accepted.
    Monitoring,
    /// The principal needs a grant on the table in the path: `read` for GET and HEAD, and otherwise `write`.
    Table,
    /// Like `Table`, but with `admin` in place of `write`. A denied change is audited.
    TableAdmin,
    /// Any principal is accepted, and the handler checks its grant for each operation or table.
    EachOperation,
}

impl AccessRule {
    pub(crate) const fn for_route(route: Route) -> Self {
        match route {
            Route::Items
            | Route::Range
            | Route::Keys
            | Route::Scan
            | Route::Rows
            | Route::Watch
            | Route::Values
            | Route::Record
            | Route::Row
            | Route::Cell => Self::Table,
            Route::Table => Self::TableAdmin,
            Route::Batch | Route::Tables => Self::EachOperation,
            Route::Status | Route::Metrics => Self::Monitoring,
            Route::OpenApi | Route::Health | Route::Readiness => Self::Public,
        }
    }
}

/// The request extension that records a successful access check. Handlers cannot reach the node without it.
#[derive(Debug, Clone)]
struct Authorization {
    client: ClientIdentity,
    grant: Option<(TableName, AccessLevel)>,
}

/// Checks a request against the [`AccessRule`] of its route, and attaches its principal for [`client_identity`].
pub(crate) fn authorize(state: &AppState, route: Route, parts: &mut Parts) -> Result<(), ApiError> {
    let rule = AccessRule::for_route(route);
    let has_table = match (rule, &state.kind) {
        (AccessRule::Public, _) | (AccessRule::Monitoring, ListenerKind::Plain { .. }) => return Ok(()),
        (AccessRule::Monitoring, ListenerKind::Data) | (AccessRule::EachOperation, _) => false,
        (AccessRule::Table | AccessRule::TableAdmin, _) => true,
    };
    let client = ClientIdentity::Principal(authenticate(state, parts)?);
    if rule != AccessRule::Monitoring {
        parts.extensions.get::<HttpPeer>().ok_or_else(missing_identity)?.admit_connection(&client)?;
    }
    let level = match (&parts.method, rule) {
        (&Method::GET | &Method::HEAD, _) => AccessLevel::Read,
        (_, AccessRule::TableAdmin) => AccessLevel::Admin,
        _ => AccessLevel::Write,
    };
    let grant = if has_table { Some((path::table_of(route, parts.uri.path())?, level)) } else { None };
    if let Some((table, level)) = &grant
        && let Err(error) = admit_operation(state, &client, table, *level)
    {
        // A node that lacks a majority reports a denial as `Unreadable`.
        let is_denial = matches!(error.code, ErrorCode::Failed(FailureCode::NotAllowed | FailureCode::Unreadable));
        if *level == AccessLevel::Admin && is_denial {
            let action = Action::new("table.change", table.as_str());
            start_action(state, parts, principal(&client)?, action).finish(AuditOutcome::Denied, None);
        }
        return Err(error);
    }
    parts.extensions.insert(Authorization { client, grant });
    Ok(())
}

/// Checks that the principal `client` has at least `level` on `table`.
pub(crate) fn check_table(
    state: &AppState,
    client: &ClientIdentity,
    table: &TableName,
    level: AccessLevel,
) -> Result<(), ApiError> {
    Ok(state.backend.authorize(principal(client)?, Resource::table(table), level)?)
}

/// Like [`check_table`], and counts the operation toward the principal's rate quota.
pub(crate) fn admit_operation(
    state: &AppState,
    client: &ClientIdentity,
    table: &TableName,
    level: AccessLevel,
) -> Result<(), ApiError> {
    let check = check_table(state, client, table, level);
    request_record::update(|record| record.add_resource(table.as_bytes(), ResourceAccess::of(&check)));
    check?;
    Ok(state.backend.admit_request(principal(client)?)?)
}

/// Returns the role of a client that [`authorize`] has accepted.
pub(crate) fn principal(client: &ClientIdentity) -> Result<&Role, ApiError> {
    if let ClientIdentity::Principal(principal) = client { Ok(principal) } else { Err(missing_identity()) }
}

/// Returns the origin of a request's connection, as the audit log shows it.
pub(crate) fn source(parts: &Parts) -> String {
    parts.extensions.get::<HttpPeer>().map_or_else(|| "-".to_owned(), |peer| peer.identity().to_string())
}

/// Starts an administrative action of a request, for the audit log.
pub(crate) fn start_action(state: &AppState, parts: &Parts, principal: &Role, action: Action) -> PendingActions {
    PendingActions::start(state.backend.clone(), principal, source(parts), vec![action])
}

/// Returns whether `principal` may see the limit and the usage of a quota.
pub(crate) fn may_see_quota(state: &AppState, principal: &Role, subject: &QuotaSubject) -> bool {
    match subject {
        QuotaSubject::Table(name) => state.backend.may_read(principal, Resource::Table(name.as_bytes())),
        QuotaSubject::Bucket(name) => state.backend.may_read(principal, Resource::Bucket(name)),
        // The sum reveals the sizes of all these buckets. No bucket has `*` in its name, so only a grant on the same or
        // a shorter prefix matches.
        QuotaSubject::BucketPattern(prefix) => {
            state.backend.may_read(principal, Resource::Bucket(&format!("{prefix}*")))
        }
        QuotaSubject::DynamoDb(name) => state.backend.may_read(principal, Resource::DynamoDb(name)),
        QuotaSubject::Principal(name) => !matches!(principal, Role::Client(own) if **own != **name),
    }
}

/// Returns the principal that [`authorize`] attached to a request.
pub(crate) fn client_identity(parts: &Parts) -> Result<&ClientIdentity, ApiError> {
    Ok(&parts.extensions.get::<Authorization>().ok_or_else(missing_identity)?.client)
}

/// Reads a request body of at most `limit` bytes, and then checks that the token and the grant are still valid.
pub(crate) async fn read_body(
    state: &AppState,
    parts: &Parts,
    body: Body,
    limit: usize,
) -> Result<BufferedBody, ApiError> {
    if parts.headers.contains_key(CONTENT_RANGE) {
        return Err(bad_input("partial writes are not supported; omit Content-Range"));
    }
    if parts.headers.get_all(CONTENT_ENCODING).iter().any(|encoding| encoding != "identity") {
        return Err(bad_input("a body is never decoded; send the bytes to store, and omit Content-Encoding"));
    }
    let buffered = state.read_body(body, limit, client_identity(parts)?).await?;
    reauthorize(state, parts)?;
    Ok(buffered)
}

/// Checks that the token and the grant of a request that [`authorize`] has accepted are still valid.
pub(crate) fn reauthorize(state: &AppState, parts: &Parts) -> Result<(), ApiError> {
    let Authorization { client, grant } = parts.extensions.get().ok_or_else(missing_identity)?;
    authenticate(state, parts)?;
    grant.as_ref().map_or(Ok(()), |(table, level)| check_table(state, client, table, *level))
}

/// Returns the principal of a request. An invalid token fails even if the connection has a certificate.
pub(crate) fn authenticate(state: &AppState, parts: &Parts) -> Result<Role, ApiError> {
    resolve_principal(state, parts, bearer_token(&parts.headers)?)
}

/// Returns the principal of `token` or else of the connection, provided that the listener may serve data to the client.
pub(crate) fn resolve_principal(state: &AppState, parts: &Parts, token: Option<&str>) -> Result<Role, ApiError> {
    let peer: &HttpPeer = parts.extensions.get().ok_or_else(missing_identity)?;
    let principal = match (&state.kind, peer.identity(), token) {
        (ListenerKind::Plain { default_principal: Some(principal), .. }, _, None) => principal.clone(),
        (ListenerKind::Plain { .. }, ClientIdentity::Address(address), _) if !address.is_loopback() => {
            let text = "this listener is not encrypted and serves data only over loopback; use https:// with the \
                address in http.data.listen, and replace any token that was sent here";
            return Err(ApiError::failed(FailureCode::NotAllowed, text));
        }
        (_, _, Some(token)) => state.backend.authenticate(token).map_err(|failure| match failure.code {
            FailureCode::NotAllowed => {
                ApiError::new(ErrorCode::NotAuthenticated(CHALLENGE_INVALID_TOKEN), failure.message)
            }
            _ => failure.into(),
        })?,
        (_, ClientIdentity::Principal(role @ Role::Admin(_)), None) => role.clone(),
        (_, ClientIdentity::Principal(role @ Role::Client(_)), None) => {
            state.backend.require_policy()?;
            role.clone()
        }
        // Members never use this API, and the certificate of a removed node stays valid until it expires.
        (
            _,
            ClientIdentity::Principal(Role::Node(_))
            | ClientIdentity::Address(_)
            | ClientIdentity::UnixUser(_)
            | ClientIdentity::Anonymous,
            None,
        ) => {
            let text = "this request needs credentials; send Authorization: Bearer TOKEN with a token from `quorate \
                access token add`, or use TLS with a client or administrator certificate";
            return Err(ApiError::new(ErrorCode::NotAuthenticated(CHALLENGE), text));
        }
    };
    peer.set_authenticated(&principal);
    Ok(principal)
}

/// Returns the token in the `Authorization` header, or `None` if there is no such header.
pub(crate) fn bearer_token(headers: &HeaderMap) -> Result<Option<&str>, ApiError> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let Some(value) = values.next() else { return Ok(None) };
    match (value.to_str().ok().and_then(|text| text.split_once(' ')), values.next()) {
        (Some((scheme, token)), None) if scheme.eq_ignore_ascii_case("bearer") => Ok(Some(token.trim_ascii())),
        _ => {
            let text = "invalid Authorization header; send exactly one, of the form Authorization: Bearer TOKEN";
            Err(ApiError::new(ErrorCode::NotAuthenticated(CHALLENGE_INVALID_TOKEN), text))
        }
    }
}

fn missing_identity() -> ApiError {
    ApiError::new(ErrorCode::Internal, "the request has no client identity; please report this bug")
}
