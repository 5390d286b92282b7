//! Grants of access to the catalog and the key-value store, and their text form.

use std::fmt;
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

use crate::objects::parse_range;

/// Maximum number of grants in a list. Every object in a result is compared with all of them.
const GRANTS_MAX: usize = 64;
/// Maximum length of a grant's text form, in bytes.
const GRANT_BYTES_MAX: usize = 512;

/// A level of access. `Write` includes `Read`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    Read,
    Write,
}

/// A name such as `web`, or a prefix such as `web-*`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NamePattern {
    Exact(String),
    Prefix(String),
}

/// The objects that a grant covers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Resource {
    /// Catalog services, with their instances and checks.
    Service(NamePattern),
    /// Keys of the key-value store. Write access also allows creating sessions.
    Key(NamePattern),
    /// Catalog nodes. Write access allows registering external nodes, node-level checks and
    /// maintenance mode.
    Node(NamePattern),
    /// Addresses other than the caller's own, in registrations and as targets of checks.
    Address(IpNet),
}

/// Access to a resource, written as `KIND:PATTERN:ACCESS`, for example `key:app/*:write`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Grant {
    pub resource: Resource,
    pub access: Access,
}

/// A list of grants, written with commas between them.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Grants(pub Vec<Grant>);

/// The reason why a text is not a [`Grant`] or a list of [`Grants`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseGrantError {
    #[error("invalid grant: expected at most {GRANT_BYTES_MAX} bytes")]
    TooLong,
    #[error("invalid grants: expected at most {GRANTS_MAX}")]
    TooMany,
    #[error("invalid grant {text:?}: {cause}")]
    Malformed { text: String, cause: GrantSyntaxError },
}

/// The part of a grant's text that is malformed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum GrantSyntaxError {
    #[error("expected KIND:PATTERN:ACCESS, such as key:app/*:write")]
    Form,
    #[error("expected the kind service, key, node or address")]
    Kind,
    #[error("expected a name, or a prefix followed by *")]
    Pattern,
    #[error("expected an IP address, or a range such as 10.0.0.0/8")]
    Address,
    #[error("expected the access read or write")]
    Access,
    #[error("expected the access write for an address")]
    AddressAccess,
}

impl NamePattern {
    #[must_use]
    pub fn matches(&self, name: &str) -> bool {
        match self {
            Self::Exact(exact) => name == exact,
            Self::Prefix(prefix) => name.starts_with(prefix),
        }
    }

    /// Matches the name of a service or node. Names that differ only in case are the same object.
    fn matches_ignoring_case(&self, name: &str) -> bool {
        match self {
            Self::Exact(exact) => name.eq_ignore_ascii_case(exact),
            Self::Prefix(prefix) => {
                name.get(..prefix.len()).is_some_and(|it| it.eq_ignore_ascii_case(prefix))
            }
        }
    }

    /// Returns whether the pattern matches every name that starts with `prefix`.
    #[must_use]
    pub fn covers(&self, prefix: &str) -> bool {
        matches!(self, Self::Prefix(own) if prefix.starts_with(own))
    }

    fn parse(text: &str) -> Result<Self, GrantSyntaxError> {
        let name = text.strip_suffix('*').unwrap_or(text);
        if text.is_empty() || name.contains(|c: char| c == '*' || c.is_control()) {
            return Err(GrantSyntaxError::Pattern);
        }

        Ok(if name == text { Self::Exact(name.into()) } else { Self::Prefix(name.into()) })
    }
}

impl Grants {
    /// Returns write access to everything.
    #[must_use]
    pub fn all() -> Self {
        let any = || NamePattern::Prefix(String::new());
        let resources = [
            Resource::Service(any()),
            Resource::Key(any()),
            Resource::Node(any()),
            Resource::Address(Ipv4Net::default().into()),
            Resource::Address(Ipv6Net::default().into()),
        ];

        Self(resources.map(|resource| Grant { resource, access: Access::Write }).into())
    }

    /// Returns the resources that are granted with at least this access.
    pub fn resources(&self, access: Access) -> impl Iterator<Item = &Resource> {
        self.0.iter().filter(move |grant| grant.access >= access).map(|grant| &grant.resource)
    }

    /// Returns the key patterns that are granted with at least this access.
    pub fn keys(&self, access: Access) -> impl Iterator<Item = &NamePattern> {
        self.resources(access).filter_map(|resource| match resource {
            Resource::Key(pattern) => Some(pattern),
            _ => None,
        })
    }

    /// Returns the address ranges that may be registered and checked.
    pub fn address_ranges(&self) -> impl Iterator<Item = IpNet> {
        self.resources(Access::Write).filter_map(|resource| match resource {
            Resource::Address(range) => Some(*range),
            _ => None,
        })
    }

    #[must_use]
    pub fn allows_service(&self, name: &str, access: Access) -> bool {
        self.resources(access)
            .any(|it| matches!(it, Resource::Service(pattern) if pattern.matches_ignoring_case(name)))
    }

    #[must_use]
    pub fn allows_node(&self, name: &str, access: Access) -> bool {
        self.resources(access)
            .any(|it| matches!(it, Resource::Node(pattern) if pattern.matches_ignoring_case(name)))
    }

    #[must_use]
    pub fn allows_key(&self, key: &str, access: Access) -> bool {
        self.keys(access).any(|pattern| pattern.matches(key))
    }

    /// Returns whether every key that starts with `prefix` is allowed.
    #[must_use]
    pub fn allows_tree(&self, prefix: &str, access: Access) -> bool {
        self.keys(access).any(|pattern| pattern.covers(prefix))
    }
}

impl FromStr for Grant {
    type Err = ParseGrantError;

    fn from_str(text: &str) -> Result<Self, ParseGrantError> {
        if text.len() > GRANT_BYTES_MAX {
            return Err(ParseGrantError::TooLong);
        }

        parse_grant(text).map_err(|cause| ParseGrantError::Malformed { text: text.to_owned(), cause })
    }
}

fn parse_grant(text: &str) -> Result<Grant, GrantSyntaxError> {
    if text.contains(',') {
        return Err(GrantSyntaxError::Form);
    }

    // Keys and IPv6 addresses may contain colons.
    let (kind, rest) = text.split_once(':').ok_or(GrantSyntaxError::Form)?;
    let (pattern, access) = rest.rsplit_once(':').ok_or(GrantSyntaxError::Form)?;

    let access = match access {
        "read" => Access::Read,
        "write" => Access::Write,
        _ => return Err(GrantSyntaxError::Access),
    };
    let resource = match kind {
        "service" => Resource::Service(NamePattern::parse(pattern)?),
        "key" => Resource::Key(NamePattern::parse(pattern)?),
        "node" => Resource::Node(NamePattern::parse(pattern)?),
        "address" if access == Access::Read => return Err(GrantSyntaxError::AddressAccess),
        "address" => Resource::Address(parse_range(pattern).ok_or(GrantSyntaxError::Address)?),
        _ => return Err(GrantSyntaxError::Kind),
    };

    Ok(Grant { resource, access })
}

impl FromStr for Grants {
    type Err = ParseGrantError;

    fn from_str(text: &str) -> Result<Self, ParseGrantError> {
        let grants = text.split(',').map(str::trim).filter(|grant| !grant.is_empty());
        if grants.clone().count() > GRANTS_MAX {
            return Err(ParseGrantError::TooMany);
        }

        grants.map(str::parse).collect::<Result<_, _>>().map(Self)
    }
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
        })
    }
}

impl fmt::Display for NamePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(name) => f.write_str(name),
            Self::Prefix(prefix) => write!(f, "{prefix}*"),
        }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let access = self.access;
        match &self.resource {
            Resource::Service(pattern) => write!(f, "service:{pattern}:{access}"),
            Resource::Key(pattern) => write!(f, "key:{pattern}:{access}"),
            Resource::Node(pattern) => write!(f, "node:{pattern}:{access}"),
            Resource::Address(range) => write!(f, "address:{range}:{access}"),
        }
    }
}

impl fmt::Display for Grants {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(Grant::to_string).collect::<Vec<_>>().join(","))
    }
}
