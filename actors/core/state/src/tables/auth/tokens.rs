//! The API tokens and users in the cluster state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use shoal_model::Timestamp;
use shoal_model::grants::Grants;

use super::{Role, Token, User};
use crate::difference::Difference;

/// Maximum number of tokens in a cluster.
const TOKENS_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 64;
/// How long before a user's credentials expire the warnings begin.
const EXPIRY_WARNING: Duration = Duration::from_secs(14 * 86_400);

/// A change to the tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenWrite {
    Create(Box<Token>),
    /// Revokes the tokens with this name, and removes their user.
    Remove(String),
    /// Creates a token together with its user.
    CreateUser(Box<Token>, Box<User>),
    /// Changes a user, unless it has changed since it was `base`.
    UpdateUser {
        base: Box<User>,
        role: Role,
        grants: Arc<Grants>,
        at: Timestamp,
    },
    /// Gives a user new credentials, unless it has changed since it was `base`. The earlier ones
    /// expire at `overlap_end`, if not before.
    RenewUser {
        base: Box<User>,
        token: Box<Token>,
        certificate: [u8; 32],
        overlap_end: Timestamp,
    },
}

impl TokenWrite {
    /// Returns the role that a user gets.
    pub(crate) fn role(&self) -> Option<&Role> {
        match self {
            Self::CreateUser(_, user) => Some(&user.role),
            Self::UpdateUser { role, .. } => Some(role),
            Self::Create(_) | Self::Remove(_) | Self::RenewUser { .. } => None,
        }
    }
}

/// The reason that a [`TokenWrite`] was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TokenError {
    #[error("a token or user named {0} already exists")]
    NameTaken(String),
    #[error("token {0} not found")]
    NotFound(String),
    #[error("failed to create the token: the cluster has {TOKENS_MAX} tokens and users; remove unused ones")]
    TooMany,
    #[error("failed to create the token: another token has the same secret")]
    SecretTaken,
    #[error("user {0} was changed or removed during the request: try again")]
    UserChanged(String),
}

/// All tokens, including expired ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tokens {
    by_digest: OrdMap<[u8; 32], Arc<Token>>,
    /// Users by the digest of their token.
    users: OrdMap<[u8; 32], Arc<User>>,
    /// Token digests by the digest of their user's certificate.
    by_certificate: OrdMap<[u8; 32], [u8; 32]>,
}

/// A token or user in a snapshot. New variants must be appended.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum TokenRecord {
    Token(Arc<Token>),
    User(Arc<User>),
}

impl Tokens {
    /// Returns the records that are missing or different in `other`.
    pub(crate) fn records_not_in<'a>(&'a self, other: &'a Self) -> Difference<'a, TokenRecord> {
        let Self { by_digest, users, by_certificate: _ } = self;
        let mut list = Difference::new();
        list.map(by_digest, &other.by_digest, |_, it| TokenRecord::Token(it.clone()));
        list.map(users, &other.users, |_, it| TokenRecord::User(it.clone()));
        list
    }

    /// Adds a record from a snapshot.
    pub(crate) fn restore(&mut self, record: TokenRecord) {
        match record {
            TokenRecord::Token(token) => self.insert(token),
            TokenRecord::User(user) => self.insert_user(user),
        }
    }

    fn current(&self) -> impl Iterator<Item = &Arc<Token>> {
        self.by_digest.values().filter(|token| self.user(&token.digest).is_none_or(|user| !user.is_replaced))
    }

    /// Returns the tokens that no renewal has replaced, sorted by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<Token>> {
        let mut tokens: Vec<_> = self.current().collect();
        tokens.sort_by_key(|token| &token.name);
        tokens.into_iter()
    }

    /// Returns the newest token with this name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&Arc<Token>> {
        self.current().find(|token| token.name == name)
    }

    /// Returns the users that need a renewal soon, with their expiry, sorted by name.
    pub fn expiring_users(&self, now: Timestamp) -> impl Iterator<Item = (&str, Timestamp)> {
        let users = self.iter().filter(|token| self.user(&token.digest).is_some());
        users.filter_map(move |token| Some((token.name.as_str(), self.imminent_expiry(&token.digest, now)?)))
    }

    /// Returns the expiry of the token with this digest, if it is within the next 14 days.
    #[must_use]
    pub fn imminent_expiry(&self, digest: &[u8; 32], now: Timestamp) -> Option<Timestamp> {
        self.with_digest(digest)?.expires_at.filter(|at| now < *at && at.since(now) < EXPIRY_WARNING)
    }

    /// Returns the token whose secret has this digest. The lookup's duration can reveal only parts
    /// of a digest, which do not help to guess the secret.
    #[must_use]
    pub fn with_digest(&self, digest: &[u8; 32]) -> Option<&Arc<Token>> {
        self.by_digest.get(digest)
    }

    /// Returns the users, once for each set of credentials, in no particular order.
    pub fn users(&self) -> impl ExactSizeIterator<Item = &Arc<User>> {
        self.users.values()
    }

    /// Returns the user whose token has this digest.
    #[must_use]
    pub fn user(&self, token: &[u8; 32]) -> Option<&Arc<User>> {
        self.users.get(token)
    }

    /// Returns the user whose client certificate has this digest.
    #[must_use]
    pub fn user_with_certificate(&self, certificate: &[u8; 32]) -> Option<&Arc<User>> {
        self.user(self.by_certificate.get(certificate)?)
    }

    /// Returns whether a token of `old` was removed or replaced.
    pub(crate) fn revokes_any_of(&self, old: &Self) -> bool {
        !self.by_digest.ptr_eq(&old.by_digest)
            && old.by_digest.iter().any(|(digest, token)| self.with_digest(digest) != Some(token))
    }

    fn changed_at(&self, token: &Token) -> Timestamp {
        self.user(&token.digest).map(|user| user.changed_at).unwrap_or_default()
    }

    /// Returns the [`Token::short_digest`] of each token, with the last change of its user.
    pub(crate) fn versions(&self) -> impl Iterator<Item = (u64, Timestamp)> {
        self.by_digest.values().map(|token| (token.short_digest(), self.changed_at(token)))
    }

    /// Removes the tokens from before `restored_at` that were removed or changed in the `versions`
    /// of a later state, and returns the names that no longer exist. A change may have been a
    /// demotion or a revocation.
    pub(crate) fn revoke(
        &mut self,
        versions: &[(u64, Timestamp)],
        restored_at: Timestamp,
    ) -> BTreeSet<String> {
        let is_kept = |token: &Token| {
            let is_same = |(id, at): &_| *id == token.short_digest() && *at <= self.changed_at(token);
            token.created_at >= restored_at || versions.iter().any(is_same)
        };
        let revoked: Vec<_> = self.by_digest.values().filter(|token| !is_kept(token)).cloned().collect();
        revoked.iter().for_each(|token| self.remove(&token.digest));
        let names = revoked.iter().map(|token| token.name.clone());
        let gone: BTreeSet<_> = names.filter(|name| self.named(name).is_none()).collect();
        gone.iter().for_each(|name| self.remove_where(|token| token.name == *name));
        gone
    }

    fn remove_where(&mut self, matches: impl Fn(&Token) -> bool) {
        for token in self.by_digest.clone().values().filter(|token| matches(token)) {
            self.remove(&token.digest);
        }
    }

    /// Changes all credentials of a user, and returns its new [`User::changed_at`].
    fn change_user(
        &mut self,
        base: &User,
        at: Timestamp,
        change: impl Fn(&mut User, &mut Token),
    ) -> Result<Timestamp, TokenError> {
        if base.is_replaced || self.user(&base.token).is_none_or(|user| **user != *base) {
            return Err(TokenError::UserChanged(base.name.clone()));
        }
        let changed_at = at.max(base.changed_at.plus(Duration::from_millis(1)));
        for user in self.users.clone().values().filter(|user| user.name == base.name) {
            let Some(token) = self.with_digest(&user.token) else { continue };
            let (mut user, mut token) = (User { changed_at, ..User::clone(user) }, Token::clone(token));
            change(&mut user, &mut token);
            self.insert(token.into());
            self.insert_user(user.into());
        }
        Ok(changed_at)
    }

    fn remove(&mut self, digest: &[u8; 32]) {
        self.by_digest.remove(digest);
        if let Some(user) = self.users.remove(digest) {
            self.by_certificate.remove(&user.certificate);
        }
    }

    pub(crate) fn insert_user(&mut self, user: Arc<User>) {
        self.by_certificate.insert(user.certificate, user.token);
        self.users.insert(user.token, user);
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
                self.named(&name).ok_or_else(|| TokenError::NotFound(name.clone()))?;
                self.remove_where(|token| token.name == name);
            }
            TokenWrite::CreateUser(token, user) => {
                let users = self.users.clone();
                let is_replaced = |old: &Token| users.get(&old.digest).is_some_and(|it| it.is_replaced);
                self.remove_where(|old| is_replaced(old) && old.is_expired(token.created_at));
                let user = User { name: token.name.clone(), token: token.digest, ..*user };
                self.apply(TokenWrite::Create(token))?;
                self.insert_user(user.into());
            }
            TokenWrite::UpdateUser { base, role, grants, at } => {
                self.change_user(&base, at, |user, token| {
                    (user.role, token.grants) = (role.clone(), Arc::clone(&grants));
                })?;
            }
            TokenWrite::RenewUser { base, token, certificate, overlap_end } => {
                let changed_at = self.change_user(&base, token.created_at, |user, old| {
                    user.is_replaced = true;
                    old.expires_at = Some(old.expires_at.map_or(overlap_end, |at| at.min(overlap_end)));
                })?;
                let token = Box::new(Token { name: base.name.clone(), ..*token });
                self.apply(TokenWrite::CreateUser(
                    token,
                    Box::new(User { certificate, changed_at, ..*base }),
                ))?;
            }
        }
        Ok(())
    }
}

/// A name that a token, user, tenant or tenant's stack cannot have.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid name {name:?}: expected at most {NAME_BYTES_MAX} letters, digits, dots, hyphens and \
     underscores, starting with a letter or digit"
)]
pub struct InvalidName {
    name: String,
}

/// Validates the name of a new token, user or tenant, or of a tenant's stack.
///
/// # Errors
/// The error describes the valid names.
pub fn check_token_name(name: &str) -> Result<(), InvalidName> {
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));

    if is_valid { Ok(()) } else { Err(InvalidName { name: name.to_owned() }) }
}
