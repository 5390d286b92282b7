use super::{Limits, Map, Version, object};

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

object! {
    /// What users set on a node.
    NodeSpec {
        name: String,
        labels: Map,
        role: String,
        availability: String,
    }
}

object! {
    /// What the node reports of itself.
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
    /// Operating system and processor.
    Platform {
        architecture: String,
        #[serde(rename = "OS")]
        os: String,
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
    /// The authority that a node trusts; the binary ones in base 64.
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
    /// A manager as a voter.
    ManagerStatus {
        leader: bool,
        reachability: String,
        addr: String,
    }
}
