//! Container options that were added after the first version of the state format.
//!
//! They are stored in the field that originally held the registry credentials. A spec that uses
//! none of them keeps its original encoding.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{ContentId, ContentKind, NetworkId, Notation, RegistryAuth, ResolvedImage};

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

/// Mount settings in addition to those of [`super::Mount`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountOptions {
    /// Stored as the client sent it. Has no effect on Linux.
    pub consistency: String,
    /// Bind mounts: excludes submounts of the source.
    pub non_recursive: bool,
    /// Bind mounts: creates the source path if it does not exist.
    pub create_source: bool,
    /// Read-only bind mounts: leaves submounts writable.
    pub read_only_non_recursive: bool,
    /// Read-only bind mounts: fails if submounts cannot be made read-only.
    pub read_only_force_recursive: bool,
    /// Volumes: the subdirectory to mount, or empty for the whole volume.
    pub subpath: String,
    /// Tmpfs mounts: kernel mount options, each a name and an optional value.
    pub tmpfs: Vec<Vec<String>>,
}

/// Container options that were added after the first version of the state format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
pub struct ContainerOptions {
    pub registry_auth: Option<RegistryAuth>,
    /// Secrets and configs mounted into the container.
    pub grants: Vec<Grant>,
    /// OOM killer score adjustment, from -1000 to 1000.
    pub oom_score_adj: i32,
    /// Health check interval until the first success. Zero means the regular interval.
    pub start_interval: Duration,
    pub engine_network: Option<EngineNetwork>,
    /// `None` uses the engine's default profile.
    pub seccomp: Option<Seccomp>,
    /// Whether AppArmor confinement is disabled.
    pub is_apparmor_off: bool,
    pub selinux: Option<SeLinux>,
    /// Whether processes are prevented from gaining privileges, for example through setuid
    /// binaries.
    pub no_new_privileges: bool,
    /// Additional mount options, keyed by target path.
    pub mounts: BTreeMap<String, MountOptions>,
    /// Whether the client set the restart policy's window explicitly. Some clients compare the spec
    /// they sent with the one they read back.
    pub has_explicit_restart_window: bool,
    /// Lease duration for `shoal.failure.at-most-one`: the node stops the task this long after it
    /// last renewed its lease with the leader. Set by `State::apply` from the service's labels.
    pub lease: Option<Duration>,
    /// The resolved image, recorded by the manager that accepted the revision. `None` if the image
    /// name contains a digest, or if the manager has no engine to resolve it.
    pub image: Option<ResolvedImage>,
    /// How the client wrote the whole service spec. Stored here so that a rollback restores it.
    pub notation: Notation,
    /// Driver options of the container's endpoint in each network that has any.
    pub endpoint_options: BTreeMap<NetworkId, BTreeMap<String, String>>,
}

impl ContainerOptions {
    /// Returns only the options that affect a running container. Credentials, for example, matter
    /// only during the pull.
    pub(crate) fn runtime_options(&self) -> Self {
        Self { registry_auth: None, image: None, has_explicit_restart_window: false, ..self.clone() }
    }
}

/// The stored form of one option. New variants must be appended.
#[derive(Debug, Clone, Serialize, Deserialize)]
enum Setting {
    Grant(Grant),
    OomScoreAdj(i32),
    StartInterval(Duration),
    EngineNetwork(EngineNetwork),
    Seccomp(Seccomp),
    AppArmorOff,
    SeLinux(SeLinux),
    NoNewPrivileges,
    Mount(String, MountOptions),
    ExplicitRestartWindow,
    Lease(Duration),
    Image(ResolvedImage),
    Notation(Notation),
    EndpointOptions(NetworkId, BTreeMap<String, String>),
}

/// The stored form of the options. The first two variants encode like the original
/// `Option<RegistryAuth>`.
#[derive(Clone, Serialize, Deserialize)]
enum Stored {
    Nothing,
    Auth(RegistryAuth),
    More { auth: Option<RegistryAuth>, settings: Vec<Setting> },
}

impl From<ContainerOptions> for Stored {
    fn from(options: ContainerOptions) -> Self {
        let ContainerOptions {
            registry_auth: auth,
            grants,
            oom_score_adj,
            start_interval,
            engine_network,
            seccomp,
            is_apparmor_off,
            selinux,
            no_new_privileges,
            mounts,
            has_explicit_restart_window,
            lease,
            image,
            notation,
            endpoint_options,
        } = options;
        let mut settings: Vec<Setting> = grants.into_iter().map(Setting::Grant).collect();
        settings.extend((oom_score_adj != 0).then_some(Setting::OomScoreAdj(oom_score_adj)));
        settings.extend((!start_interval.is_zero()).then_some(Setting::StartInterval(start_interval)));
        settings.extend(engine_network.map(Setting::EngineNetwork));
        settings.extend(seccomp.map(Setting::Seccomp));
        settings.extend(is_apparmor_off.then_some(Setting::AppArmorOff));
        settings.extend(selinux.map(Setting::SeLinux));
        settings.extend(no_new_privileges.then_some(Setting::NoNewPrivileges));
        settings.extend(mounts.into_iter().map(|(target, options)| Setting::Mount(target, options)));
        settings.extend(has_explicit_restart_window.then_some(Setting::ExplicitRestartWindow));
        settings.extend(lease.map(Setting::Lease));
        settings.extend(image.map(Setting::Image));
        settings.extend((!notation.is_empty()).then_some(Setting::Notation(notation)));
        settings.extend(endpoint_options.into_iter().map(|(id, set)| Setting::EndpointOptions(id, set)));
        match auth {
            auth if !settings.is_empty() => Self::More { auth, settings },
            Some(auth) => Self::Auth(auth),
            None => Self::Nothing,
        }
    }
}

impl From<Stored> for ContainerOptions {
    fn from(stored: Stored) -> Self {
        let (registry_auth, settings) = match stored {
            Stored::Nothing => (None, Vec::new()),
            Stored::Auth(auth) => (Some(auth), Vec::new()),
            Stored::More { auth, settings } => (auth, settings),
        };
        let mut options = Self { registry_auth, ..Self::default() };
        for setting in settings {
            match setting {
                Setting::Grant(grant) => options.grants.push(grant),
                Setting::OomScoreAdj(score) => options.oom_score_adj = score,
                Setting::StartInterval(interval) => options.start_interval = interval,
                Setting::EngineNetwork(network) => options.engine_network = Some(network),
                Setting::Seccomp(profile) => options.seccomp = Some(profile),
                Setting::AppArmorOff => options.is_apparmor_off = true,
                Setting::SeLinux(context) => options.selinux = Some(context),
                Setting::NoNewPrivileges => options.no_new_privileges = true,
                Setting::Mount(target, mount) => drop(options.mounts.insert(target, mount)),
                Setting::ExplicitRestartWindow => options.has_explicit_restart_window = true,
                Setting::Lease(lease) => options.lease = Some(lease),
                Setting::Image(image) => options.image = Some(image),
                Setting::Notation(notation) => options.notation = notation,
                Setting::EndpointOptions(id, set) => drop(options.endpoint_options.insert(id, set)),
            }
        }
        options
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
