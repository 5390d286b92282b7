//! The image that a service revision runs, identified by its content.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{ContainerSpec, NodeId, Reference, TaskSpec};

const SHA256_PREFIX: &str = "sha256:";

/// A SHA-256 content digest. Its text form is `sha256:` and 64 lowercase hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Digest(pub [u8; 32]);

/// Error returned when text is not a valid [`Digest`]. The message omits the text, because it may
/// come from an untrusted node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid digest: expected sha256: and 64 hexadecimal digits")]
pub struct ParseDigestError;

impl FromStr for Digest {
    type Err = ParseDigestError;

    fn from_str(text: &str) -> Result<Self, ParseDigestError> {
        let is_hex =
            |hex: &&str| hex.len() == 64 && hex.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'));
        let hex = text.strip_prefix(SHA256_PREFIX).filter(is_hex).ok_or(ParseDigestError)?;
        let mut bytes = [0; 32];
        for (index, byte) in bytes.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&hex[2 * index..2 * index + 2], 16).map_err(|_| ParseDigestError)?;
        }
        Ok(Self(bytes))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(SHA256_PREFIX)?;
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// An image in the engine of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineImage {
    pub node: NodeId,
    /// The digest of the configuration (classic image store), or of the manifest or index
    /// (containerd image store). Each of them determines the whole content.
    pub id: Digest,
    /// The digest under which a registry may have the image.
    pub digest: Option<Digest>,
    /// Size in bytes, as the engine reports it.
    pub size: u64,
}

/// The result of resolving an image name. It is recorded once per service revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResolvedImage {
    /// The digest of a manifest or index in the registry.
    Registry(Digest),
    /// An image in the engine of a manager, or of a node that the user selected as the source.
    Engine(EngineImage),
    /// No trusted source has the image, so each node resolves the name itself.
    Unresolved,
}

impl ResolvedImage {
    /// Returns the digest by which the image can be pulled.
    #[must_use]
    pub fn digest(self) -> Option<Digest> {
        match self {
            Self::Registry(digest) => Some(digest),
            Self::Engine(image) => image.digest,
            Self::Unresolved => None,
        }
    }

    /// Returns whether both identify the same content, regardless of their source.
    #[must_use]
    pub fn is_same(self, other: Self) -> bool {
        match (self, other) {
            (Self::Unresolved, Self::Unresolved) => true,
            (Self::Engine(a), Self::Engine(b)) if a.id == b.id || a.node == b.node => a.id == b.id,
            _ => self.digest().is_some() && self.digest() == other.digest(),
        }
    }
}

/// The party for which a node gets or runs an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageUser {
    /// May use every image.
    #[default]
    Administrator,
    /// A tenant with these stacks. A preview has only its own.
    Tenant(BTreeSet<String>),
}

impl ImageUser {
    /// Returns the user of a task's images.
    #[must_use]
    pub fn of(spec: &TaskSpec) -> Self {
        spec.confinement.as_ref().map_or(Self::Administrator, |it| Self::Tenant(it.stacks.clone()))
    }
}

/// Returns the recorded image of a container, or else the digest in its name.
#[must_use]
pub fn resolved_image(container: &ContainerSpec) -> Option<ResolvedImage> {
    container
        .resolved_image
        .or_else(|| Reference::parse(&container.image).sha256().map(ResolvedImage::Registry))
}

/// Returns whether two containers run the same image.
///
/// Docker's client appends the digest to the name, while other clients leave that to the manager.
/// This difference alone must not restart tasks.
#[must_use]
pub fn is_same_image(a: &ContainerSpec, b: &ContainerSpec) -> bool {
    if !a.uploaded_image.is_empty() || !b.uploaded_image.is_empty() {
        return a.uploaded_image == b.uploaded_image;
    }

    match (resolved_image(a), resolved_image(b)) {
        (Some(first), Some(second)) => {
            first.is_same(second) && Reference::parse(&a.image).has_tag_of(&Reference::parse(&b.image))
        }
        (None, None) => a.image == b.image,
        _ => false,
    }
}
