//! `ContainerSpec` and its nested types.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::Value;

use super::{Map, object};

object! {
    /// The configuration of a task's container.
    ContainerSpec {
        image: String,
        /// Shoal's extension: the uploads of the image, by architecture.
        uploaded_image: BTreeMap<String, UploadRef>,
        labels: Map,
        command: Vec<String>,
        args: Vec<String>,
        hostname: String,
        env: Vec<String>,
        dir: String,
        user: String,
        groups: Vec<String>,
        init: bool,
        stop_signal: String,
        #[serde(rename = "TTY")]
        tty: bool,
        open_stdin: bool,
        read_only: bool,
        mounts: Vec<Mount>,
        stop_grace_period: i64,
        healthcheck: Healthcheck,
        hosts: Vec<String>,
        #[serde(rename = "DNSConfig")]
        dns_config: DnsConfig,
        isolation: String,
        sysctls: Map,
        capability_add: Vec<String>,
        capability_drop: Vec<String>,
        ulimits: Vec<Ulimit>,
        privileges: Privileges,
        secrets: Vec<GrantedSecret>,
        configs: Vec<GrantedConfig>,
        oom_score_adj: i64,
    }
}

/// Security options of a container. As in Swarm, `CredentialSpec` and `SELinuxContext` are
/// serialized as `null` if they are unset.
#[derive(Debug, Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Privileges {
    pub credential_spec: Option<Value>,
    #[serde(rename = "SELinuxContext")]
    pub selinux_context: Option<SeLinuxContext>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seccomp: Option<Seccomp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app_armor: Option<AppArmor>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub no_new_privileges: Option<bool>,
}

object! {
    SeLinuxContext {
        disable: bool,
        user: String,
        role: String,
        #[serde(rename = "Type")]
        kind: String,
        level: String,
    }
}

object! {
    Seccomp {
        mode: String,
        /// The profile, base64-encoded.
        profile: String,
    }
}

object! {
    AppArmor {
        mode: String,
    }
}

object! {
    /// A reference to a secret that is mounted in each task.
    GrantedSecret {
        file: GrantedFile,
        #[serde(rename = "SecretID")]
        secret_id: String,
        secret_name: String,
    }
}

object! {
    /// A reference to a config that is mounted in each task.
    GrantedConfig {
        file: GrantedFile,
        runtime: Value,
        #[serde(rename = "ConfigID")]
        config_id: String,
        config_name: String,
    }
}

object! {
    /// The path, owner and mode of a secret or config file in the container.
    GrantedFile {
        name: String,
        #[serde(rename = "UID")]
        uid: String,
        #[serde(rename = "GID")]
        gid: String,
        mode: u32,
    }
}

object! {
    Healthcheck {
        test: Vec<String>,
        interval: i64,
        timeout: i64,
        start_period: i64,
        start_interval: i64,
        retries: i64,
    }
}

object! {
    /// DNS resolver settings for the container.
    DnsConfig {
        nameservers: Vec<String>,
        search: Vec<String>,
        options: Vec<String>,
    }
}

object! {
    /// A process resource limit (`ulimit`).
    Ulimit {
        name: String,
        soft: i64,
        hard: i64,
    }
}

object! {
    Mount {
        #[serde(rename = "Type")]
        kind: String,
        source: String,
        target: String,
        read_only: bool,
        consistency: String,
        bind_options: BindOptions,
        volume_options: VolumeOptions,
        tmpfs_options: TmpfsOptions,
        image_options: Value,
        cluster_options: Value,
        /// Shoal's extension: the project files of which each node mounts a copy.
        files: ProjectFiles,
        /// Shoal's extension: the project files that the volume follows, next to its data.
        checkout: Checkout,
    }
}

object! {
    /// A file or directory of a Compose project.
    ProjectFiles {
        upload: UploadRef,
        path: String,
        is_file: bool,
        is_disposable: bool,
    }
}

object! {
    /// A file or directory of a Compose project that a volume follows.
    Checkout {
        upload: UploadRef,
        path: String,
        is_file: bool,
    }
}

/// Identifies an upload of a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, rename_all = "PascalCase")]
pub struct UploadRef {
    /// The digest of the image's configuration.
    #[serde(rename = "ID")]
    pub id: String,
    /// The digest of the manifest that the manager has generated.
    pub manifest: String,
}

impl UploadRef {
    /// Returns the placeholder that a dry run accepts for an upload that does not exist yet.
    #[must_use]
    pub fn pending() -> Self {
        let zero = format!("sha256:{:064}", 0);
        Self { id: zero.clone(), manifest: zero }
    }
}

object! {
    BindOptions {
        propagation: String,
        non_recursive: bool,
        create_mountpoint: bool,
        read_only_non_recursive: bool,
        read_only_force_recursive: bool,
    }
}

object! {
    VolumeOptions {
        no_copy: bool,
        labels: Map,
        subpath: String,
        driver_config: Driver,
    }
}

object! {
    TmpfsOptions {
        size_bytes: i64,
        mode: u32,
        options: Vec<Vec<String>>,
    }
}

object! {
    /// A driver and its options.
    Driver {
        name: String,
        options: Map,
    }
}

impl fmt::Display for Mount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.target.as_deref().unwrap_or_default())
    }
}
