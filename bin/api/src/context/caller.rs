//! The client of a request, and its permissions.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;

use nix::unistd::Uid;
use rustls::pki_types::CertificateDer;
use shoal_actors::api::NodeApi;
use shoal_model::{AuditKind, AuditRecord, Author};
use shoal_net::pki::sha256;
use shoal_state::auth::{Permission, Role, User};
use shoal_state::store::Write;
use shoal_state::tenancy::{self, Tenant};
use x509_parser::x509::X509Name;

use super::Context;
use crate::http::error::HttpError;
use crate::http::tls::CA_NAME;

/// The identity of a client.
#[derive(Debug, Clone)]
pub(crate) enum Caller {
    /// A TLS client that has not been identified. Holds the digest of its certificate, if it has
    /// presented one.
    Unverified(Option<[u8; 32]>),
    /// A client of a Unix socket, with its UID. It is an administrator.
    Local(u32),
    /// A client with a certificate from `--api-ca`, with the name in it. It is an administrator.
    Certificate(String),
    User(Arc<User>),
}

/// A user's role and the stacks of its tenants. Its connections and exec instances end when these
/// change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rights(Role, BTreeSet<String>);

impl Rights {
    pub(crate) fn of(user: &User, node: &dyn NodeApi) -> Self {
        let stacks = |name| Some(node.state().ok()?.tenants().get(name)?.stacks.clone());
        Self(user.role.clone(), user.role.tenants().filter_map(stacks).flatten().collect())
    }
}

impl Caller {
    /// Identifies a client by its certificate. `is_verified` is true if the certificate is from the
    /// CA in [`TlsFiles`](crate::TlsFiles).
    pub(crate) fn of_certificate(certificate: Option<&CertificateDer<'_>>, is_verified: bool) -> Self {
        let Some(certificate) = certificate else { return Self::Unverified(None) };
        let name = |name: &X509Name<'_>| Some(name.iter_common_name().next()?.as_str().ok()?.to_owned());
        match x509_parser::parse_x509_certificate(certificate) {
            // Users must not become administrators if the API's own CA is passed as `--api-ca`.
            Ok((_, parsed)) if is_verified && name(parsed.issuer()).as_deref() != Some(CA_NAME) => {
                Self::Certificate(name(parsed.subject()).unwrap_or_default())
            }
            _ => Self::Unverified(Some(sha256(certificate))),
        }
    }

    /// Returns the name for audit records. May block, because looking up a UID can use the network.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Unverified(_) => "(anonymous)".to_owned(),
            Self::Local(id) => {
                let known = nix::unistd::User::from_uid(Uid::from_raw(*id)).ok().flatten();
                known.map_or_else(|| format!("user {id}"), |user| user.name)
            }
            Self::Certificate(name) => name.clone(),
            Self::User(user) => user.name.clone(),
        }
    }

    pub(crate) fn role(&self) -> Option<&Role> {
        match self {
            Self::Unverified(_) => None,
            Self::Local(_) | Self::Certificate(_) => Some(&Role::Administrator),
            Self::User(user) => Some(&user.role),
        }
    }
}

impl Context {
    /// Returns the client's user. `None` for local administrators, for certificates from
    /// `--api-ca`, and before login.
    #[must_use]
    pub fn user(&self) -> Option<&User> {
        if let Caller::User(user) = &self.identity.caller { Some(user) } else { None }
    }

    /// Returns the client's user if it is a viewer or a deployer.
    pub(crate) fn restricted_user(&self) -> Option<&User> {
        self.user().filter(|_| !self.allows(Permission::Administer))
    }

    /// Returns the token digest and the current rights of the client's user.
    pub(crate) fn exec_owner(&self) -> Option<([u8; 32], Rights)> {
        self.user().map(|user| (user.token, Rights::of(user, &*self.server.node)))
    }

    /// Returns the tenants of a deployer. Other clients have none.
    pub fn tenants(&self) -> impl Iterator<Item = &str> {
        self.user().into_iter().flat_map(|user| user.role.tenants())
    }

    #[must_use]
    pub fn is_deployer(&self) -> bool {
        self.tenants().next().is_some()
    }

    /// Returns whether the client is a deployer of `owner`.
    pub(crate) fn is_deployer_of(&self, owner: Option<&Tenant>) -> bool {
        owner.is_some_and(|owner| self.tenants().any(|name| name == owner.name))
    }

    /// Returns the tenant for which a deployer acts on an object of `owner`. For a foreign object, that
    /// is its first tenant, whose request is then denied.
    pub(crate) fn tenant_for(&self, owner: Option<&Tenant>) -> Option<&str> {
        let own = self.tenants().find(|name| owner.is_some_and(|owner| owner.name == *name));
        own.or_else(|| self.tenants().next())
    }

    /// Returns the tenant for which a deployer makes these writes.
    pub(super) fn author_of(&self, writes: &[Write]) -> Option<&str> {
        let tenants: Vec<_> = self.tenants().collect();
        let first = *tenants.first()?;

        let write = writes.first().filter(|_| tenants.len() > 1);
        let owner = write.and_then(|write| tenancy::author_of(&self.api.state().ok()?, &tenants, write));
        Some(owner.unwrap_or(first))
    }

    #[must_use]
    pub fn is_authenticated(&self) -> bool {
        self.identity.caller.role().is_some()
    }

    #[must_use]
    pub fn allows(&self, permission: Permission) -> bool {
        self.identity.caller.role().is_some_and(|role| role.allows(permission))
    }

    /// Requires a permission.
    ///
    /// # Errors
    /// 403 with the name of the permission. The denial is recorded in the audit log.
    pub fn require(&self, permission: Permission) -> Result<(), HttpError> {
        if self.allows(permission) { Ok(()) } else { Err(self.deny(permission, &self.identity.request_line)) }
    }

    /// Records a denial and returns its error. `reason` must not contain confidential values.
    pub(crate) fn deny(&self, permission: Permission, reason: impl Display) -> HttpError {
        let problem = format!("{reason}: missing permission {permission}");
        self.record_denial(problem.clone());
        HttpError::forbidden(match self.user() {
            Some(user) => format!("{problem} (user {} has the role {})", user.name, user.role),
            None => problem,
        })
    }

    /// Adds a denial to the audit log. If a user causes too many, only the daemon's log has them.
    pub(crate) fn record_denial(&self, description: String) {
        let user = self.user();
        if self.server.authenticator.allows_record(user) {
            self.spawn_record(AuditKind::Denial, None, description);
        } else if let Some(user) = user {
            let by = Author::Client { name: user.name.clone(), node: String::new() };
            shoal_actors::audit::log(&AuditRecord {
                kind: AuditKind::Denial,
                ..AuditRecord::new(by, description)
            });
            if self.server.authenticator.is_first_omission(user) {
                let notice = "too many denials: for up to a minute, only this manager's log has them";
                self.spawn_record(AuditKind::Denial, None, notice.to_owned());
            }
        }
    }
}
