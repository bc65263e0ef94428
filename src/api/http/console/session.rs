//! Login sessions, which exchange a bearer token for a cookie.
//!
//! Browsers send a cookie to every port of a host, so it holds a random ID and never the token. The listener keeps the
//! token in memory and checks it on every request, so expiry and revocation apply at once.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{COOKIE, LOCATION, ORIGIN, SET_COOKIE};
use axum::http::request::Parts;
use axum::response::Response;
use parking_lot::{Mutex, MutexGuard};
use quorate_frontend::ClientIdentity;
use quorate_frontend::system::random;
use quorate_pki::Role;
use quorate_protocol::wire::FailureCode;

use super::page::{Element, Page, Panel};
use super::query::Query;
use super::{ROOT, bad_input};
use crate::access;
use crate::error::{ApiError, ErrorCode};
use crate::response::header_value;
use crate::state::AppState;

/// The time after which a user must log in again: a long working day.
const LIFETIME: Duration = Duration::from_hours(12);
/// Maximum number of sessions of one principal. A further login ends the oldest, but never that of another principal.
const PRINCIPAL_SESSIONS_MAX: usize = 64;
/// Maximum size of the login form. It fits a token and the link to an item with the longest keys.
const FORM_BYTES_MAX: usize = 16 * 1024;

/// The sessions of one listener, by ID.
#[derive(Default)]
pub(super) struct Sessions(Mutex<HashMap<u128, Session>>);

struct Session {
    principal: Role,
    token: String,
    expires: Instant,
}

impl std::fmt::Debug for Sessions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sessions").finish_non_exhaustive()
    }
}

impl Sessions {
    fn start(&self, principal: Role, token: String, now: Instant) -> u128 {
        let mut sessions = self.lock();
        sessions.retain(|_, session| now < session.expires);
        let own: Vec<_> = sessions
            .iter()
            .filter(|(_, session)| session.principal == principal)
            .map(|(id, session)| (session.expires, *id))
            .collect();
        if let Some((_, oldest)) = own.iter().min().filter(|_| own.len() >= PRINCIPAL_SESSIONS_MAX) {
            sessions.remove(oldest);
        }
        let id = u128::from_be_bytes(random());
        sessions.insert(id, Session { principal, token, expires: now + LIFETIME });
        id
    }

    fn token(&self, id: u128, now: Instant) -> Option<String> {
        self.lock().get(&id).filter(|session| now < session.expires).map(|session| session.token.clone())
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u128, Session>> {
        self.0.lock()
    }
}

/// Returns the ID and the token of the request's session, if it has one.
pub(super) fn find(state: &AppState, parts: &Parts) -> Option<(u128, String)> {
    let prefix = cookie_name(state) + "=";
    let headers = parts.headers.get_all(COOKIE).into_iter();
    headers.flat_map(|header| header.as_bytes().split(|byte| *byte == b';')).find_map(|cookie| {
        let id = u128::from_str_radix(str::from_utf8(cookie).ok()?.trim().strip_prefix(&prefix)?, 16).ok()?;
        Some((id, state.console.sessions.token(id, Instant::now())?))
    })
}

/// Returns the principal of the request's bearer token, session or client certificate, in that order.
pub(super) fn principal(state: &AppState, parts: &Parts) -> Result<Role, ApiError> {
    let bearer = access::bearer_token(&parts.headers)?;
    let (None, Some((id, token))) = (bearer, find(state, parts)) else {
        return access::resolve_principal(state, parts, bearer);
    };
    access::resolve_principal(state, parts, Some(&token)).inspect_err(|error| {
        if matches!(error.code, ErrorCode::NotAuthenticated(_)) {
            state.console.sessions.lock().remove(&id);
        }
    })
}

/// Returns the form that leads to the page `next`.
pub(super) fn login_page(next: &str, error: Option<&ApiError>) -> Page {
    let mut elements: Vec<_> = error.map(Element::error).into_iter().collect();
    elements.extend([
        Element::Login(next.to_owned()),
        Element::note("An administrator can create a token:"),
        Element::Command("quorate access token add NAME".to_owned()),
    ]);
    Page::new(
        "",
        "Log in",
        "The console shows what your token may read.",
        &[Panel::new("", elements).with_class("small")],
    )
}

/// Handles the login form.
pub(super) async fn login(state: &AppState, parts: &Parts, body: Body) -> Result<Response, ApiError> {
    require_origin(parts)?;
    let body = state.read_body(body, FORM_BYTES_MAX, &ClientIdentity::Anonymous).await?;
    let form = Query::parse(str::from_utf8(&body.value).map_err(bad_input)?, &["token", "next"])?;
    let token = form.text("token")?.trim().to_owned();
    let next = form.text("next")?;
    let path = next.split('?').next().unwrap_or_default();
    let is_page = super::matches(path) && path.bytes().all(|byte| byte == b'/' || byte.is_ascii_lowercase());
    if !is_page || !next.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(bad_input("invalid field next; use a path under /console"));
    }
    let principal = match access::resolve_principal(state, parts, Some(&token)) {
        Ok(principal) => principal,
        Err(error) => {
            let page = login_page(&next, Some(&error));
            return Ok(super::render_into(error.into_response(None), state, parts, None, page));
        }
    };
    end(state, parts);
    let id = state.console.sessions.start(principal, token, Instant::now());
    Ok(redirect(state, next, &format!("{id:032x}")))
}

/// Ends the request's session and removes its cookie.
pub(super) fn logout(state: &AppState, parts: &Parts) -> Result<Response, ApiError> {
    require_origin(parts)?;
    end(state, parts);
    Ok(redirect(state, format!("{ROOT}/login"), "; Max-Age=0"))
}

fn end(state: &AppState, parts: &Parts) {
    if let Some((id, _)) = find(state, parts) {
        state.console.sessions.lock().remove(&id);
    }
}

/// Prevents cross-site request forgery. The router has rejected any foreign `Origin`, but accepts a missing one.
fn require_origin(parts: &Parts) -> Result<(), ApiError> {
    let text = "the form has no Origin header; submit it from the console, or send Authorization: Bearer TOKEN instead";
    parts.headers.get(ORIGIN).map(drop).ok_or_else(|| ApiError::failed(FailureCode::NotAllowed, text))
}

/// Returns a name that differs between the nodes and listeners of one host.
fn cookie_name(state: &AppState) -> String {
    format!("{}quorate-{}", if state.origin.is_https() { "__Secure-" } else { "" }, state.monitor.status().node)
}

fn redirect(state: &AppState, location: String, cookie: &str) -> Response {
    let secure = if state.origin.is_https() { "; Secure" } else { "" };
    let cookie = format!("{}={cookie}; Path={ROOT}; HttpOnly; SameSite=Strict{secure}", cookie_name(state));
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SEE_OTHER;
    response.headers_mut().extend([(LOCATION, header_value(location)), (SET_COOKIE, header_value(cookie))]);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_expire_and_are_limited_per_principal() {
        let sessions = Sessions::default();
        let now = Instant::now();
        let start = |name, at| sessions.start(Role::client(name).unwrap(), String::new(), at);
        let ann = start("ann", now);
        let bob = start("bob", now);
        for _ in 0..PRINCIPAL_SESSIONS_MAX {
            start("bob", now + Duration::from_secs(1));
        }
        assert!(sessions.token(ann, now).is_some() && sessions.token(bob, now).is_none());
        assert!(sessions.token(ann, now + LIFETIME).is_none());
    }
}
