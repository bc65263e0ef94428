//! The sender of a signed request, its session, and the decision whether it may run the request.
//!
//! **A request is allowed if a current grant of its principal allows it, and so does its session policy, if it has
//! one.** [`Signer`] makes that decision. Only the [`Verifier`](crate::sigv4::Verifier) creates one, and the front ends
//! that accept signatures reach the grants only through it, so no check can forget a session.
//!
//! A *session* is a temporary access key that STS derives from its *parent*, which is a stored access key or a trust
//! rule. Its token holds all of its state, so it works on every node and after restarts, and nothing is stored.
//!
//! | Module | Contents |
//! |---|---|
//! | `signer` | The decision |
//! | `session` | The verification of a session, and its cache |
//! | `session_token` | The format of tokens, and the derivation of secrets |
//! | `session_policy`, `actions` | The subset of AWS's policies with which a session is narrowed |
//! | [`policy_document`] | The grammar that those share with bucket policies |

mod actions;
pub mod policy_document;
mod session;
mod session_policy;
mod session_token;
mod signer;
#[cfg(test)]
mod tests;

pub use self::actions::{S3Action, S3Actions};
pub use self::session::{Session, SessionCache};
pub use self::session_policy::SessionPolicy;
pub(crate) use self::session_token::TOKEN_PREFIX;
pub use self::session_token::{Chaining, SessionClaims, SessionCredentials, SessionOrigin};
pub use self::signer::{Access, Signer};
