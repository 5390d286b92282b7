//! Image names of the form `[registry/]path[:tag][@digest]`.
//!
//! The grammar and the defaults are those of <https://github.com/distribution/reference>.

use crate::objects::Digest;

const DEFAULT_TAG: &str = "latest";
/// Number of digits in the short form of an image ID.
const SHORT_ID_DIGITS: usize = 12;

/// The parts of an image name. Parsing does not validate them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reference<'a> {
    text: &'a str,
    /// The name without tag and digest.
    pub repository: &'a str,
    tag: Option<&'a str>,
    pub digest: Option<&'a str>,
}

impl<'a> Reference<'a> {
    #[must_use]
    pub fn parse(text: &'a str) -> Self {
        let (name, digest) = text.split_once('@').map_or((text, None), |(name, digest)| (name, Some(digest)));
        // A colon before a slash belongs to the registry's port.
        let tagged = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
        let (repository, tag) = tagged.map_or((name, None), |(repository, tag)| (repository, Some(tag)));
        Self { text, repository, tag, digest }
    }

    /// Returns the digest if there is one, otherwise the tag or `latest`.
    #[must_use]
    pub fn version(&self) -> &'a str {
        self.digest.or(self.tag).unwrap_or(DEFAULT_TAG)
    }

    /// Returns the name in a form that matches only one image. An engine treats a bare name as
    /// every tag of the repository, or as the prefix of an image ID.
    #[must_use]
    pub fn exact(&self) -> String {
        if self.tag.is_some() || self.digest.is_some() || self.is_id() {
            self.text.to_owned()
        } else {
            format!("{}:{DEFAULT_TAG}", self.text)
        }
    }

    /// Returns the name that Swarm gives to a task's container: the [exact](Self::exact) one,
    /// without `docker.io/` and `library/`.
    #[must_use]
    pub fn familiar(&self) -> String {
        let exact = self.exact();
        let short = &exact[self.repository.len() - self.short_repository().len()..];
        // The rest of the name must not be mistaken for another registry, or for an ID.
        let rest = Reference::parse(short);
        if rest.registry().is_some() || rest.is_id() { exact } else { short.to_owned() }
    }

    /// Returns the name pinned to `digest`, replacing any existing digest.
    #[must_use]
    pub fn pinned(&self, digest: Digest) -> String {
        format!("{}@{digest}", self.text.split_once('@').map_or(self.text, |(name, _)| name))
    }

    /// Returns whether this is an image ID, which cannot be looked up in a registry.
    #[must_use]
    pub fn is_id(&self) -> bool {
        let digits = self.text.strip_prefix("sha256:").unwrap_or(self.text);
        digits.len() >= SHORT_ID_DIGITS && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
    }

    /// Returns the registry's host and port, if the name contains them.
    #[must_use]
    pub fn registry(&self) -> Option<&'a str> {
        let (first, _) = self.repository.split_once('/')?;
        // As in Docker, an uppercase letter also marks a host, since repositories are lowercase.
        let is_host = first.contains(|c: char| matches!(c, '.' | ':') || c.is_ascii_uppercase());
        (is_host || first == "localhost").then_some(first)
    }

    #[must_use]
    pub fn sha256(&self) -> Option<Digest> {
        self.digest?.parse().ok()
    }

    /// Returns whether both name the same repository, such as `nginx` and
    /// `docker.io/library/nginx`.
    #[must_use]
    pub fn has_repository_of(&self, other: &Reference<'_>) -> bool {
        self.short_repository() == other.short_repository()
    }

    /// Returns whether both name the same tag of the same repository. Digests are not compared.
    pub fn has_tag_of(&self, other: &Reference<'_>) -> bool {
        self.has_repository_of(other) && self.effective_tag() == other.effective_tag()
    }

    fn effective_tag(&self) -> Option<&'a str> {
        self.tag.or_else(|| self.digest.is_none().then_some(DEFAULT_TAG))
    }

    fn short_repository(&self) -> &'a str {
        let hosts = ["docker.io/", "index.docker.io/"];
        let path =
            hosts.iter().find_map(|host| self.repository.strip_prefix(host)).unwrap_or(self.repository);
        path.strip_prefix("library/").filter(|name| !name.contains('/')).unwrap_or(path)
    }
}
