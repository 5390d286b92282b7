//! The method, path and access rule of an operation, and the requests that match them.

use serde::de::DeserializeOwned;

/// The facts about an operation that do not depend on its types.
#[derive(Debug)]
pub struct Declaration {
    pub method: Method,
    /// The path, with parameters in braces, such as `/shoal/v1/volumes/{name}`.
    pub path: &'static str,
    pub access: Access,
    /// Whether a request may change something that belongs in the audit log. By default, all
    /// methods but `GET` do.
    pub is_change: bool,
    /// Whether a quorum must confirm that the user has not been revoked, before the handler runs.
    /// By default, it must for all methods but `GET`, and for [`Access::Confidential`].
    pub needs_quorum: bool,
    /// Whether the operation has query parameters.
    pub has_query: bool,
    /// The errors that the OpenAPI description lists.
    pub errors: &'static [Failure],
}

/// An error status of an operation, and when it is returned.
#[derive(Debug, Clone, Copy)]
pub struct Failure {
    pub status: u16,
    pub description: &'static str,
}

impl Declaration {
    pub(super) const fn new(method: Method, path: &'static str, access: Access) -> Self {
        let is_change = !matches!(method, Method::Get);
        let needs_quorum = is_change || matches!(access, Access::Confidential);

        Self { method, path, access, is_change, needs_quorum, has_query: false, errors: &[] }
    }

    /// Returns whether a request is for this operation. `segments` is its decoded path, without the
    /// API version.
    #[must_use]
    pub fn matches(&self, method: &str, segments: &[&str]) -> bool {
        let fits = |(pattern, segment): (&str, &&str)| pattern.starts_with('{') || pattern == *segment;

        self.method.as_str() == method
            && self.segments().count() == segments.len()
            && self.segments().zip(segments).all(fits)
    }

    /// Returns the index of the path segment that holds the parameter `name`.
    #[must_use]
    pub fn position_of(&self, name: &str) -> Option<usize> {
        self.segments().position(|it| it.strip_prefix('{').and_then(|it| it.strip_suffix('}')) == Some(name))
    }

    pub(super) fn segments(&self) -> impl Iterator<Item = &'static str> {
        self.path.split('/').skip(1)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    Get,
    Post,
    Put,
    Delete,
}

impl Method {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::Post => "POST",
            Self::Put => "PUT",
            Self::Delete => "DELETE",
        }
    }
}

/// The roles that may call an operation. The server checks them before it runs the handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Every user. For a deployer, the handler gets only the tenant's part of the state.
    View,
    /// Viewers and administrators, because the response cannot be limited to one tenant.
    ViewCluster,
    /// Deployers and administrators.
    Deploy,
    /// Administrators.
    Administer,
    /// Administrators. Each successful request is audited, because the response is confidential.
    Confidential,
}

/// A request that a server has received. Values are percent-decoded.
pub trait Source {
    type Error;

    /// Returns the path parameter with this name.
    fn segment(&self, name: &str) -> &str;
    /// Returns a header's value, or an empty string if it is absent.
    fn header(&self, name: &str) -> &str;
    /// Returns a query parameter, or `None` if it is absent or empty.
    fn query(&self, name: &str) -> Option<&str>;
    /// Returns whether a Boolean query parameter is set.
    fn flag(&self, name: &str) -> bool;

    /// Decodes the JSON body.
    ///
    /// # Errors
    /// If it is not a valid `T`.
    fn body<T: DeserializeOwned>(&self) -> Result<T, Self::Error>;
}
