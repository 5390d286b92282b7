//! State of a root CA rotation, for the cluster and for each node.

use serde::{Deserialize, Serialize};

use super::{JoinTokens, RootCa, Timestamp};

/// SHA-256 of a root certificate.
pub type RootDigest = [u8; 32];

/// A node's certificate issuer and trusted roots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeTrust {
    /// The root that issued the node's certificate.
    pub issuer: RootDigest,
    /// The roots that the node trusts, with the cluster's current root first.
    pub roots: Vec<RootDigest>,
}

impl NodeTrust {
    /// Returns the trust state of a node whose certificate was issued by `root` and that trusts
    /// only `root`.
    #[must_use]
    pub fn of(root: RootDigest) -> Self {
        Self { issuer: root, roots: vec![root] }
    }
}

/// The root CA that will replace the current one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextRoot {
    pub digest: RootDigest,
    pub ca: RootCa,
    /// This root cross-signed by the current root, in DER format. Lets nodes that trust only the
    /// current root verify certificates issued by this one.
    pub cross_signed: Vec<u8>,
    /// Join tokens that pin this root. They take effect when it becomes the current root.
    pub tokens: JoinTokens,
}

/// A previous root that some nodes may still trust or have a certificate from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerRoot {
    pub digest: RootDigest,
    /// The root certificate in DER format.
    pub cert_der: Vec<u8>,
}

/// The most recent root CA rotation. It is kept after it completes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootRotation {
    /// The current root, which every node trusts.
    pub present: RootDigest,
    /// Becomes the current root once every node has a certificate from it.
    pub next: Option<NextRoot>,
    /// Previous roots and those of aborted rotations, oldest first. Cleared once no node uses them.
    pub former: Vec<FormerRoot>,
    pub started_at: Timestamp,
    /// The last value of Docker's `ForceRotate`. A different value requests a new root.
    pub forced: u64,
}

/// The progress of a CA rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RotationStage {
    /// Nodes are getting certificates from the next root, and trust both roots.
    Reissuing,
    /// All nodes have certificates from the current root and are dropping the former roots.
    DroppingOldRoots,
    Finished,
}

impl RootRotation {
    /// Returns the trust state that every node should have at this stage.
    #[must_use]
    pub fn wanted(&self) -> NodeTrust {
        match &self.next {
            Some(next) => NodeTrust { issuer: next.digest, roots: vec![self.present, next.digest] },
            None => NodeTrust::of(self.present),
        }
    }

    #[must_use]
    pub fn stage(&self) -> RotationStage {
        match &self.next {
            Some(_) => RotationStage::Reissuing,
            None if !self.former.is_empty() => RotationStage::DroppingOldRoots,
            None => RotationStage::Finished,
        }
    }
}
