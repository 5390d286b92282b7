//! The reasons for which tenancy rejects a write. [`ApplyError`] is sent between nodes, so it has
//! only their text.

use std::collections::BTreeSet;

use super::check::Problem;
use crate::store::{ApplyError, State};
use crate::tables::tenancy::{Quota, Tenant, TenantGrant};

/// Maximum number of missing grants in an error.
const GRANTS_LISTED_MAX: usize = 16;

/// The reason why an object may not be written.
#[derive(Debug, thiserror::Error)]
pub(super) enum Denial {
    #[error(
        "Spec.Name: tenant {author} may change only its own objects, whose names start with {}",
        .prefixes.join(" or ")
    )]
    NotOwner { author: String, prefixes: Vec<String> },
    #[error(
        "{problem}: missing grant {grant} (an administrator can run `shoal tenant update {tenant}{}`)",
        allow_options(.all_missing)
    )]
    MissingGrant {
        tenant: String,
        problem: String,
        grant: TenantGrant,
        /// Asking an administrator for one grant at a time would take a deployment each.
        all_missing: BTreeSet<TenantGrant>,
    },
    /// No grant would allow the setting.
    #[error("{problem} (in tenant {tenant})")]
    Forbidden { tenant: String, problem: String },
    /// An object of the administrators uses something that a tenant has reserved.
    #[error("{problem}")]
    Reserved { problem: String },
    #[error(
        "quota {name} of tenant {tenant} exceeded: the limit is {}, the usage is {} and the request is {} \
         (an administrator can run `shoal tenant update {tenant} --quota {name}=LIMIT`)",
        .quota.format(*.limit),
        .quota.format(*.used),
        .quota.format(*.request),
        name = .quota.name()
    )]
    QuotaExceeded { tenant: String, quota: Quota, limit: u64, used: u64, request: u64 },
    #[error(
        "maximum number of previews of stack {parent} reached ({count_max}): remove one with `shoal preview rm \
         {parent} NAME` (an administrator can run `shoal preview enable {parent} --max COUNT`)"
    )]
    TooManyPreviews { parent: String, count_max: u32 },
}

impl Denial {
    pub(super) fn not_owner(state: &State, author: &str) -> Self {
        let tenant = state.tenants.get(author);
        let stacks = tenant.into_iter().flat_map(|tenant| &tenant.stacks);
        let of_previews = tenant.and_then(Tenant::preview_prefix).map(|prefix| format!("{prefix}NAME_"));
        let prefixes = stacks.map(|stack| format!("{stack}_")).chain(of_previews).collect();

        Self::NotOwner { author: author.to_owned(), prefixes }
    }

    /// Describes the first problem of an object of `owner`. Returns `None` if there is none.
    pub(super) fn of_problems(owner: Option<&Tenant>, problems: &[Problem]) -> Option<Self> {
        let first = problems.first()?;
        let problem = first.text.clone();
        let Some(owner) = owner else { return Some(Self::Reserved { problem }) };

        let tenant = owner.name.clone();
        let Some(grant) = first.grant.clone() else { return Some(Self::Forbidden { tenant, problem }) };

        let all_missing = problems.iter().filter_map(|it| it.grant.clone()).collect();
        Some(Self::MissingGrant { tenant, problem, grant, all_missing })
    }
}

fn allow_options(grants: &BTreeSet<TenantGrant>) -> String {
    grants.iter().take(GRANTS_LISTED_MAX).map(|grant| format!(" --allow '{grant}'")).collect()
}

impl From<Denial> for ApplyError {
    fn from(denial: Denial) -> Self {
        Self::Denied(denial.to_string())
    }
}

/// A tenant that cannot be created, changed or removed.
#[derive(Debug, thiserror::Error)]
#[error("failed to change tenant {tenant}: {cause}")]
pub(crate) struct TenantConflict {
    pub(crate) tenant: String,
    pub(crate) cause: ConflictCause,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConflictCause {
    #[error("it was changed during the request, try again")]
    Outdated,
    #[error("it has users: run `shoal user rm {}` first", .users.join(" "))]
    HasUsers { users: Vec<String> },
    #[error("a tenant of previews cannot have other stacks")]
    MixedWithPreviews,
    #[error("it has previews: run `shoal preview rm {parent} {}` first", .names.join(" "))]
    HasPreviews { parent: String, names: Vec<String> },
    #[error(
        "volume {volume} of a removed preview is not deleted yet: check that its node is up, and try again"
    )]
    HasPreviewVolume { volume: String },
    #[error(
        "it has users ({}): run `shoal user update USER --tenant OTHER`, `shoal user rm` or `shoal source rm` first",
        .users.join(", ")
    )]
    HasPreviewUsers { users: Vec<String> },
    #[error("{problem}")]
    Obstacle { problem: String },
}

impl From<TenantConflict> for ApplyError {
    fn from(conflict: TenantConflict) -> Self {
        Self::TenantConflict(conflict.to_string())
    }
}
