//! The subjects of problems.

use std::collections::BTreeSet;
use std::fmt;

use crate::objects::{ContainerId, NodeId, Service, ServiceId};

/// The object that a problem concerns.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    Cluster,
    Node {
        name: String,
        id: NodeId,
    },
    Service {
        name: String,
        id: ServiceId,
    },
    /// A cluster container.
    Container {
        name: String,
        id: ContainerId,
    },
    /// Volumes that are protected together, and a service that uses them.
    Volumes {
        names: BTreeSet<String>,
        service: Option<String>,
    },
    /// A certificate of the ingress. If its name is a tenant's, `service` is one that needs it.
    Certificate {
        name: String,
        service: Option<String>,
    },
    /// A stack, and the service under which its problem is shown.
    Stack {
        name: String,
        service: String,
    },
}

/// The object under which a problem is shown. `Display` formats it as in `node h2`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Object<'a> {
    Cluster,
    Node { name: &'a str, id: NodeId },
    Service(&'a str),
    Container(&'a str),
}

impl Subject {
    #[must_use]
    pub fn service(service: &Service) -> Self {
        Self::Service { name: service.spec.name.clone(), id: service.id }
    }

    /// Returns the object itself. For volumes and certificates, returns their service, or else the
    /// cluster.
    #[must_use]
    pub fn object(&self) -> Object<'_> {
        match self {
            Self::Cluster => Object::Cluster,
            Self::Node { name, id } => Object::Node { name, id: *id },
            Self::Service { name, .. } | Self::Stack { service: name, .. } => Object::Service(name),
            Self::Container { name, .. } => Object::Container(name),
            Self::Volumes { service, .. } | Self::Certificate { service, .. } => {
                service.as_deref().map_or(Object::Cluster, Object::Service)
            }
        }
    }

    /// Returns the words of a remedy for which the subject has a name. An unknown name is empty.
    pub(super) fn placeholders(&self) -> Vec<(&'static str, &str)> {
        match self {
            Self::Cluster | Self::Container { .. } => Vec::new(),
            Self::Node { name, .. } => vec![("NODE", name)],
            Self::Service { name, .. } => vec![("SERVICE", name)],
            Self::Volumes { names, service } => vec![
                ("VOLUME", names.first().map_or("", String::as_str)),
                ("SERVICE", service.as_deref().unwrap_or_default()),
            ],
            Self::Certificate { name, .. } => vec![("CERTIFICATE", name)],
            Self::Stack { name, service } => vec![("STACK", name), ("SERVICE", service)],
        }
    }

    /// Returns the subject's part of a problem's key, or `None` for the cluster.
    pub(super) fn id(&self) -> Option<String> {
        match self {
            Self::Cluster => None,
            Self::Node { id, .. } => Some(id.to_string()),
            Self::Service { id, .. } => Some(id.to_string()),
            Self::Container { id, .. } => Some(id.to_string()),
            Self::Volumes { names, .. } => names.first().cloned(),
            Self::Certificate { name, .. } | Self::Stack { name, .. } => Some(name.clone()),
        }
    }
}

impl<'a> Object<'a> {
    /// Returns `cluster`, `node`, `service` or `container`.
    #[must_use]
    pub const fn kind(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Node { .. } => "node",
            Self::Service(_) => "service",
            Self::Container(_) => "container",
        }
    }

    /// Returns the name, which is empty for the cluster.
    #[must_use]
    pub const fn name(self) -> &'a str {
        match self {
            Self::Cluster => "",
            Self::Node { name, .. } | Self::Service(name) | Self::Container(name) => name,
        }
    }
}

impl fmt::Display for Object<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("the cluster"),
            _ => write!(f, "{} {}", self.kind(), self.name()),
        }
    }
}
