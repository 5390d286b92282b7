//! The API tokens in the cluster state.

use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::Token;

/// Maximum number of tokens in a cluster.
const TOKENS_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 64;

/// A change to the tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenWrite {
    Create(Box<Token>),
    /// Revokes the token with this name.
    Remove(String),
}

/// The reason that a [`TokenWrite`] was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TokenError {
    #[error("token {0} already exists")]
    NameTaken(String),
    #[error("token {0} not found")]
    NotFound(String),
    #[error("failed to create the token: the cluster has {TOKENS_MAX} tokens; remove unused ones")]
    TooMany,
    #[error("failed to create the token: another token has the same secret")]
    SecretTaken,
}

/// All tokens, including expired ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tokens {
    by_digest: OrdMap<[u8; 32], Arc<Token>>,
}

impl Tokens {
    /// Returns the tokens, sorted by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<Token>> {
        let mut tokens: Vec<_> = self.by_digest.values().collect();
        tokens.sort_by_key(|token| &token.name);
        tokens.into_iter()
    }

    #[must_use]
    pub fn named(&self, name: &str) -> Option<&Arc<Token>> {
        self.by_digest.values().find(|token| token.name == name)
    }

    /// Returns the token whose secret has this digest. The lookup's duration can reveal only parts
    /// of a digest, which do not help to guess the secret.
    pub(super) fn with_digest(&self, digest: &[u8; 32]) -> Option<&Arc<Token>> {
        self.by_digest.get(digest)
    }

    /// Returns whether a token of `old` was removed or replaced.
    pub(super) fn revokes_any_of(&self, old: &Self) -> bool {
        !self.by_digest.ptr_eq(&old.by_digest)
            && old.by_digest.iter().any(|(digest, token)| self.with_digest(digest) != Some(token))
    }

    /// Returns the [`Token::short_digest`] of each token.
    pub(crate) fn short_digests(&self) -> impl Iterator<Item = u64> {
        self.by_digest.values().map(|token| token.short_digest())
    }

    pub(crate) fn retain(&mut self, keeps: impl Fn(&Token) -> bool) {
        let kept = self.by_digest.values().filter(|token| keeps(token));
        self.by_digest = kept.map(|token| (token.digest, Arc::clone(token))).collect();
    }

    pub(crate) fn insert(&mut self, token: Arc<Token>) {
        self.by_digest.insert(token.digest, token);
    }

    pub(crate) fn apply(&mut self, write: TokenWrite) -> Result<(), TokenError> {
        match write {
            TokenWrite::Create(token) if self.named(&token.name).is_some() => {
                return Err(TokenError::NameTaken(token.name));
            }
            TokenWrite::Create(token) if self.by_digest.contains_key(&token.digest) => {
                return Err(TokenError::SecretTaken);
            }
            TokenWrite::Create(_) if self.by_digest.len() >= TOKENS_MAX => return Err(TokenError::TooMany),
            TokenWrite::Create(token) => self.insert(token.into()),
            TokenWrite::Remove(name) => {
                let digest = self.named(&name).map(|token| token.digest);
                self.by_digest.remove(&digest.ok_or(TokenError::NotFound(name))?);
            }
        }
        Ok(())
    }
}

/// Validates the name of a new token.
///
/// # Errors
/// Returns a message that describes the valid names.
pub fn check_token_name(name: &str) -> Result<(), String> {
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
    if is_valid {
        return Ok(());
    }
    Err(format!(
        "invalid token name {name:?}: expected at most {NAME_BYTES_MAX} letters, digits, dots, hyphens \
         and underscores, starting with a letter or digit"
    ))
}
