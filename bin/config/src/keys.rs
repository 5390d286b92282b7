//! The table of daemon settings. Flag and environment variable names are derived from the key in
//! the configuration file.

/// The value type of a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    Text,
    /// `true` or `false`; as a flag, its presence means `true`.
    Switch,
    /// A list of strings: a repeated flag, a comma-separated variable or a TOML array.
    List,
    /// `K=V` pairs, written as a list or as a TOML table.
    Table,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Key {
    /// Key in the file, and the flag's name without the leading dashes.
    pub(super) name: &'static str,
    pub(super) shape: Shape,
}

const fn key(name: &'static str, shape: Shape) -> Key {
    Key { name, shape }
}

/// All settings. Each can be set by a flag, a variable or the file.
pub(super) const KEYS: [Key; 32] = [
    key("data-dir", Shape::Text),
    key("listen", Shape::Text),
    key("advertise", Shape::Text),
    key("api", Shape::List),
    key("cluster-api", Shape::List),
    key("api-ca", Shape::Text),
    key("api-cert", Shape::Text),
    key("api-key", Shape::Text),
    key("ui", Shape::Text),
    key("engine", Shape::Text),
    key("image-cleanup", Shape::Text),
    key("task-log-retention", Shape::Text),
    key("task-log-size", Shape::Text),
    key("loki-url", Shape::Text),
    key("metrics", Shape::Text),
    key("publish-address", Shape::List),
    key("names-address", Shape::Text),
    key("consul-listen", Shape::List),
    key("consul-dns", Shape::List),
    key("init", Shape::Switch),
    key("join", Shape::Text),
    key("force-new-cluster", Shape::Switch),
    key("backup-dir", Shape::Text),
    key("backup-interval", Shape::Text),
    key("backup-keep", Shape::Text),
    key("default-addr-pool", Shape::List),
    key("default-addr-pool-mask-length", Shape::Text),
    key("availability", Shape::Text),
    key("name", Shape::Text),
    key("label", Shape::Table),
    key("log-format", Shape::Text),
    key("log-level", Shape::Text),
];

impl Key {
    /// Looks up a setting by its name in the file.
    pub(super) fn by_name(name: &str) -> Option<Self> {
        KEYS.into_iter().find(|key| key.name == name)
    }

    /// Returns the environment variable, such as `SHOAL_DATA_DIR` for `data-dir`.
    pub(super) fn variable(self) -> String {
        format!("{PREFIX}{}", self.name.to_ascii_uppercase().replace('-', "_"))
    }
}

/// Prefix of all Shoal environment variables.
pub(super) const PREFIX: &str = "SHOAL_";
/// Variable that holds the path of the configuration file.
pub(super) const CONFIG_VARIABLE: &str = "SHOAL_CONFIG";
/// Variables of the `shoal` CLI, which the daemon ignores.
pub(super) const CLIENT_VARIABLES: [&str; 8] = [
    "SHOAL_HOST",
    "SHOAL_CONTEXT",
    "SHOAL_TOKEN",
    "SHOAL_TLS_CA",
    "SHOAL_TLS_CERT",
    "SHOAL_TLS_KEY",
    "SHOAL_DIR",
    "SHOAL_JOIN_TOKEN",
];
