use super::{Limits, Map, Platform, Version, object};

object! {
    Node {
        #[serde(rename = "ID")]
        id: String,
        version: Version,
        created_at: String,
        updated_at: String,
        spec: NodeSpec,
        description: NodeDescription,
        status: NodeStatus,
        manager_status: ManagerStatus,
    }
}

impl Node {
    /// Returns whether the node's desired role is that of a manager.
    #[must_use]
    pub fn is_manager(&self) -> bool {
        self.role() == "manager"
    }

    /// Returns the deadline of the node's maintenance window, if it has one.
    #[must_use]
    pub fn maintenance_until(&self) -> Option<&str> {
        self.status.as_ref()?.maintenance_until.as_deref()
    }
}

object! {
    /// The user-configurable settings of a node.
    NodeSpec {
        name: String,
        labels: Map,
        role: String,
        availability: String,
    }
}

object! {
    /// The properties that a node reports about itself.
    NodeDescription {
        hostname: String,
        platform: Platform,
        resources: Limits,
        engine: EngineDescription,
        #[serde(rename = "TLSInfo")]
        tls_info: TlsInfo,
    }
}

object! {
    /// The engine that runs a node's containers.
    EngineDescription {
        engine_version: String,
        labels: Map,
        plugins: Vec<Plugin>,
    }
}

object! {
    /// A plugin of the engine.
    Plugin {
        #[serde(rename = "Type")]
        kind: String,
        name: String,
    }
}

object! {
    /// The CA that a node trusts. The issuer's subject and public key are base64-encoded.
    TlsInfo {
        trust_root: String,
        cert_issuer_subject: String,
        cert_issuer_public_key: String,
    }
}

object! {
    NodeStatus {
        state: String,
        message: String,
        addr: String,
        conditions: Vec<NodeCondition>,
        /// The deadline of the node's maintenance window. A Shoal extension.
        maintenance_until: String,
    }
}

object! {
    /// A reason why a node is not ready. A Shoal extension.
    NodeCondition {
        #[serde(rename = "Type")]
        kind: String,
        message: String,
        remedy: String,
    }
}

object! {
    /// A manager's Raft status.
    ManagerStatus {
        leader: bool,
        reachability: String,
        addr: String,
    }
}
