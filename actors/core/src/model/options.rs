//! What a container may have beyond what the first version of the state holds.
//!
//! Stored where that version has the credentials of a registry: what has nothing else is written as it always was.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{ContentId, ContentKind, RegistryAuth};

/// A secret or a config that each task of a service is given as a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub kind: ContentKind,
    pub content: ContentId,
    /// The secret's or config's name, as it was when it was granted.
    pub name: String,
    /// The file's name; an absolute one is used as it is.
    pub target: String,
    /// The file's owner.
    pub uid: u32,
    /// The file's group.
    pub gid: u32,
    /// The file's permissions.
    pub mode: u32,
}

impl Grant {
    /// Where the file is in the container.
    #[must_use]
    pub fn path(&self) -> String {
        match self.kind {
            _ if self.target.starts_with('/') => self.target.clone(),
            ContentKind::Secret => format!("/run/secrets/{}", self.target),
            ContentKind::Config => format!("/{}", self.target),
        }
    }
}

/// Which system calls a container may make.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Seccomp {
    /// All.
    Unconfined,
    /// As this profile says, in the engine's JSON.
    Custom(String),
}

/// A container's SELinux context; empty parts are the engine's choice.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeLinux {
    /// Whether it has none at all.
    pub disable: bool,
    pub user: String,
    pub role: String,
    /// The type, a word that Rust keeps for itself.
    pub kind: String,
    pub level: String,
}

/// One of the networks that every engine has, in place of the cluster's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EngineNetwork {
    /// The host's own interfaces and ports.
    Host,
    /// The engine's default one, which ends at the host.
    Bridge,
    /// None but the loopback.
    None,
}

impl EngineNetwork {
    pub const ALL: [Self; 3] = [Self::Host, Self::Bridge, Self::None];

    /// Its name, which is also its id for clients.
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

/// What a mount may have beside the settings of [`super::Mount`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountOptions {
    /// As the client sent it: on Linux it changes nothing.
    pub consistency: String,
    /// Of a bind: leave out what is mounted beneath the source.
    pub non_recursive: bool,
    /// Of a bind: make the source if it is not there.
    pub create_source: bool,
    /// Of a read-only bind: what is mounted beneath the source stays writable.
    pub read_only_non_recursive: bool,
    /// Of a read-only bind: fail where what is mounted beneath the source cannot be made read-only.
    pub read_only_force_recursive: bool,
    /// Of a volume: the folder of it that is mounted; all of it if empty.
    pub subpath: String,
    /// Of a tmpfs: options of the kernel, each a name and perhaps a value.
    pub tmpfs: Vec<Vec<String>>,
}

/// What a container may have beyond what the first version of the state holds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
pub struct ContainerOptions {
    pub registry_auth: Option<RegistryAuth>,
    /// Secrets and configs that it is given.
    pub grants: Vec<Grant>,
    /// How likely the kernel is to end it when memory runs out, from -1000 to 1000.
    pub oom_score_adj: i32,
    /// Between two health checks until the first success; zero means as often as later.
    pub start_interval: Duration,
    pub engine_network: Option<EngineNetwork>,
    /// The engine's own profile if none.
    pub seccomp: Option<Seccomp>,
    /// Whether AppArmor leaves it alone.
    pub is_apparmor_off: bool,
    pub selinux: Option<SeLinux>,
    /// Whether its processes can never gain privileges, by a set-user-id program for example.
    pub no_new_privileges: bool,
    /// By the path in the container.
    pub mounts: BTreeMap<String, MountOptions>,
    /// Whether the client named the window of the restart policy: some compare what they sent with what they get.
    pub names_restart_window: bool,
    /// At-most-one execution: the node stops the task this long after its last lease renewal. Set by
    /// `apply` from the service's labels.
    pub lease: Option<Duration>,
}

impl ContainerOptions {
    /// What of it a container shows: credentials only matter while an image is pulled.
    pub(crate) fn of_runtime(&self) -> Self {
        Self { registry_auth: None, names_restart_window: false, ..self.clone() }
    }
}

/// One option as it is stored. Variants are only ever appended.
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
    NamesRestartWindow,
    Lease(Duration),
}

/// The first two are what an `Option` of credentials was written as.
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
            names_restart_window,
            lease,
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
        settings.extend(names_restart_window.then_some(Setting::NamesRestartWindow));
        settings.extend(lease.map(Setting::Lease));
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
                Setting::NamesRestartWindow => options.names_restart_window = true,
                Setting::Lease(lease) => options.lease = Some(lease),
            }
        }
        options
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_where_its_kind_has_it_unless_its_name_says_more() {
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
    fn engine_networks_are_found_by_their_names() {
        for network in EngineNetwork::ALL {
            assert_eq!(EngineNetwork::named(network.name()), Some(network));
        }
        assert_eq!(EngineNetwork::named("back"), None);
    }
}
