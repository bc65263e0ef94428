//! Certificates, the cluster's private certificate authority (CA), and the TLS configurations built from them.
//!
//! Connections are authenticated by mutual TLS, without passwords or shared keys. A cluster is a trust domain with one
//! CA. Every node, client and administrator presents a certificate that this CA issued:
//!
//! ```text
//! ca.crt        spiffe://<cluster>                    signs the others; valid for ten years
//!   n1.crt      spiffe://<cluster>/node/<NodeId>      clientAuth, serverAuth
//!   app.crt     spiffe://<cluster>/client/app         clientAuth
//!   ops.crt     spiffe://<cluster>/admin/ops          clientAuth
//! ```
//!
//! As in SPIFFE, the identity is the single URI in the certificate's subject alternative name. Common names, DNS names
//! and IP addresses are ignored. A node therefore keeps its identity when its address changes, and no name service has
//! to be trusted.
//!
//! The TLS handshake only authenticates the peer. The layers that know the roster decide for each frame whether a node
//! is a member and whether a role may send that request.
//!
//! # Limitations
//!
//! - A client accepts any node certificate of the cluster until a node has sent it the revocations.
//! - webpki does not check the validity period of a trust anchor, so an expired CA still verifies. This is harmless
//!   because [`authority`] never issues a leaf certificate that outlives its CA.
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | [`identity`] | Parsed SPIFFE URIs and roles |
//! | [`time`] | Certificate timestamps and validity periods |
//! | [`pem`] | Reading and writing of PEM files, with file modes and protection against overwriting |
//! | [`authority`] | Creation and loading of the CA, and issuing of leaf certificates |
//! | [`credentials`], `credentials_error` | The chain, key and roots of one process, validated on load |
//! | [`reloadable`] | Credentials that can be renewed while the process runs |
//! | [`verifier`], `chain` | Verification of a peer's certificate and its chain |
//! | [`revocation`], `serial` | Revoked certificates, revocation lists, and the serial numbers that they contain |
//! | [`files`] | Creation of private files, for keys and for everything else that a command writes |
//! | [`text`] | Decoding of the text files that users write |
//! | [`secrets`] | Generation of bearer tokens and S3 access keys |
//! | [`summary`] | Human-readable summaries of certificates and revocation lists |
//! | [`tls`] | Configurations for rustls and quinn |
//! | `provider` | The cryptography provider, AWS-LC |

pub mod authority;
mod chain;
pub mod credentials;
mod credentials_error;
pub mod files;
pub mod identity;
pub mod pem;
mod provider;
pub mod reloadable;
pub mod revocation;
pub mod secrets;
mod serial;
pub mod summary;
pub mod text;
pub mod time;
pub mod tls;
pub mod verifier;

pub use authority::{Authority, AuthorityError, Leaf};
pub use credentials::{CredentialFiles, Credentials, CredentialsError};
pub use identity::{Identity, IdentityError, Role};
pub use pem::PemError;
pub use reloadable::{CredentialsWatch, ReloadableCredentials};
pub use revocation::RevocationSet;
pub use serial::Issuance;
pub use time::{CertTime, Validity};
pub use tls::{TlsError, chain_identity};
pub use verifier::{ExpectedNode, PeerError};
