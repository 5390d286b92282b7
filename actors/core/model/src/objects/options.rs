//! Secrets, configs, security settings and predefined networks of a container.

use serde::{Deserialize, Serialize};

use super::{ContentId, ContentKind};

/// A reference to a secret or config that is mounted as a file in each task of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub kind: ContentKind,
    pub content: ContentId,
    /// Name of the secret or config at the time it was added.
    pub name: String,
    /// File name or absolute path in the container.
    pub target: String,
    /// User ID of the file's owner.
    pub uid: u32,
    /// Group ID of the file.
    pub gid: u32,
    /// File permission bits.
    pub mode: u32,
}

impl Grant {
    /// Returns the file's absolute path in the container.
    #[must_use]
    pub fn path(&self) -> String {
        match self.kind {
            _ if self.target.starts_with('/') => self.target.clone(),
            ContentKind::Secret => format!("/run/secrets/{}", self.target),
            ContentKind::Config => format!("/{}", self.target),
        }
    }
}

/// A container's seccomp profile.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Seccomp {
    /// Allows all system calls.
    Unconfined,
    /// A custom profile in the engine's JSON format.
    Custom(String),
}

/// A container's SELinux context. The engine chooses values for empty fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeLinux {
    /// Whether SELinux labeling is disabled.
    pub disable: bool,
    pub user: String,
    pub role: String,
    /// The SELinux type (`type` is a Rust keyword).
    pub kind: String,
    pub level: String,
}

/// A container's security settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Privileges {
    /// `None` uses the engine's default profile.
    pub seccomp: Option<Seccomp>,
    /// Whether AppArmor confinement is disabled.
    pub is_apparmor_off: bool,
    pub selinux: Option<SeLinux>,
    /// Whether processes are prevented from gaining privileges, for example through setuid
    /// binaries.
    pub no_new_privileges: bool,
}

/// One of the engine's predefined networks, used instead of cluster networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EngineNetwork {
    /// The host's network namespace.
    Host,
    /// The engine's default bridge, which is local to the host.
    Bridge,
    /// Loopback only.
    None,
}

impl EngineNetwork {
    pub const ALL: [Self; 3] = [Self::Host, Self::Bridge, Self::None];

    /// Returns the network's name, which clients also use as its ID.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Host => "host",
            Self::Bridge => "bridge",
            Self::None => "none",
        }
    }

    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|network| network.name() == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_secret_and_config_targets_use_default_directories() {
        let path = |kind, target: &str| {
            let content = ContentId::from_u128(1);
            let (name, target) = ("key".to_owned(), target.to_owned());
            Grant { kind, content, name, target, uid: 0, gid: 0, mode: 0o444 }.path()
        };
        assert_eq!(path(ContentKind::Secret, "tls/key"), "/run/secrets/tls/key");
        assert_eq!(path(ContentKind::Config, "site.conf"), "/site.conf");
        assert_eq!(path(ContentKind::Secret, "/etc/key"), "/etc/key");
    }

    #[test]
    fn predefined_engine_networks_are_found_by_name() {
        for network in EngineNetwork::ALL {
            assert_eq!(EngineNetwork::named(network.name()), Some(network));
        }
        assert_eq!(EngineNetwork::named("back"), None);
    }
}
