//! Users, their roles, and the permissions that each role has.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use shoal_model::fields::ManagersSince;
use shoal_model::grants::{Access, Grant, Grants, NamePattern, Resource};
use shoal_model::{Task, Timestamp};

/// Replaces a value that a user may not see.
pub const HIDDEN: &str = "<hidden>";

/// A user's set of permissions. New variants must be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// Reads the cluster's objects and all logs, but no confidential values.
    Viewer,
    /// Sees and manages only the objects of its tenants.
    Deployer {
        tenant: String,
        #[serde(with = "ManagersSince::<4>")]
        other_tenants: BTreeSet<String>,
    },
    Administrator,
}

/// The right to perform a class of requests, on the objects that the user can see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    /// Reading logs, and objects without their confidential values.
    View,
    /// Changing stacks, reading their confidential values, and running commands in their tasks.
    Deploy,
    Administer,
}

impl Permission {
    /// Returns the permission that running any command in a task needs. A task from before the
    /// adoption of its stack is not isolated from its host.
    #[must_use]
    pub fn for_exec(task: &Task) -> Self {
        if task.spec.confinement.is_some() { Self::Deploy } else { Self::Administer }
    }
}

impl Role {
    /// Returns the role of a deployer with one tenant.
    #[must_use]
    pub const fn deployer(tenant: String) -> Self {
        Self::Deployer { tenant, other_tenants: BTreeSet::new() }
    }

    #[must_use]
    pub const fn allows(&self, permission: Permission) -> bool {
        matches!(
            (self, permission),
            (Self::Administrator, _) | (_, Permission::View) | (Self::Deployer { .. }, Permission::Deploy)
        )
    }

    /// Returns the tenants of a deployer, which has at least one.
    pub fn tenants(&self) -> impl Iterator<Item = &str> {
        let names = match self {
            Self::Deployer { tenant, other_tenants } => Some([tenant].into_iter().chain(other_tenants)),
            Self::Viewer | Self::Administrator => None,
        };
        names.into_iter().flatten().map(String::as_str)
    }

    #[must_use]
    pub fn has_tenant(&self, name: &str) -> bool {
        self.tenants().any(|own| own == name)
    }

    /// Returns the role's grants in the Consul API. Only administrators have keys, because values
    /// may be confidential. A deployer also gets its tenants' services when it authenticates.
    #[must_use]
    pub fn grants(&self) -> Grants {
        if *self == Self::Administrator {
            return Grants::all();
        }
        let read = |kind: fn(NamePattern) -> Resource| Grant {
            resource: kind(NamePattern::Prefix(String::new())),
            access: Access::Read,
        };
        let services = (*self == Self::Viewer).then(|| read(Resource::Service));
        Grants(services.into_iter().chain([read(Resource::Node)]).collect())
    }
}

/// A person or CI job. Its expiry and Consul grants are those of its [`Token`](super::Token), which
/// has the same name. A renewal adds another pair with that name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub name: String,
    pub role: Role,
    /// SHA-256 digest of the token's secret.
    pub token: [u8; 32],
    /// SHA-256 digest of the client certificate in DER format. No other certificate is accepted, so
    /// the key of the CA that signed it is not enough to impersonate the user.
    pub certificate: [u8; 32],
    /// Increases with each update or renewal, even if the clock does not.
    pub changed_at: Timestamp,
    /// Whether a renewal has replaced these credentials. They work until their token expires.
    pub is_replaced: bool,
}

impl User {
    /// Creates a user from the digests of its token and its certificate.
    #[must_use]
    pub const fn new(name: String, role: Role, token: [u8; 32], certificate: [u8; 32]) -> Self {
        Self { name, role, token, certificate, changed_at: Timestamp(0), is_replaced: false }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Viewer => "viewer",
            Self::Deployer { .. } => "deployer",
            Self::Administrator => "administrator",
        })
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::View => "view",
            Self::Deploy => "deploy",
            Self::Administer => "administer",
        })
    }
}
