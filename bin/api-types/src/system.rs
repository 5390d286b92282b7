//! Responses of `/info` and `/version`. Only the fields that Shoal reads are declared.

use super::{SwarmInfo, object};

object! {
    /// Response to `GET /info`.
    SystemInfo {
        /// The hostname.
        name: String,
        /// The version of the container engine.
        server_version: String,
        swarm: SwarmInfo,
    }
}

object! {
    /// Response to `GET /version`.
    SystemVersion {
        api_version: String,
        components: Vec<ComponentVersion>,
    }
}

object! {
    /// The version of a server component, such as `Engine` or `Shoal`.
    ComponentVersion {
        name: String,
        version: String,
    }
}
