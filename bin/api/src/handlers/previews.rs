//! Enables and lists the previews of stacks.

use std::ops::RangeInclusive;
use std::time::Duration;

use shoal_api_types::v1;
use shoal_api_types::v1::operations::{EnablePreviews, ListPreviews};
use shoal_model::units::parse_duration_with_days;
use shoal_model::{Quoted, parse_host, preview};
use shoal_state::tenancy::{PreviewSettings, Quota, Tenant};

use super::tenant_change::new_tenant;
use super::tenants;
use crate::context::Context;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};
use crate::status::previews::describe;

const COUNT_DEFAULT: u32 = 10;
const COUNT_MAX: u32 = 100;
const LIFETIME_DEFAULT: Duration = Duration::from_secs(3 * 86_400);
const LIFETIMES: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(365 * 86_400);
/// Maximum length of a parent's name. It leaves room for a preview and a service in a DNS label.
const PARENT_BYTES_MAX: usize = 36;

pub(crate) async fn list(context: &Context, _: ListPreviews) -> Handled<Vec<v1::StackPreviews>> {
    let snapshot = context.read().await?;
    let state = &snapshot.state;

    let mut stacks: Vec<_> = state.tenants().iter().filter_map(|tenant| describe(state, tenant)).collect();
    for previews in &mut stacks {
        previews.routes = context.routes_for_previews(&previews.stack)?;
        previews.middlewares = context.middlewares_for_previews(&previews.stack)?;
    }
    Ok(snapshot.mark(Reply::list(stacks.into_iter())))
}

pub(crate) async fn enable(
    context: &Context,
    EnablePreviews { name, request }: EnablePreviews,
) -> Handled<v1::TenantResponse> {
    if name.len() > PARENT_BYTES_MAX {
        let problem =
            format!("invalid stack {}: expected at most {PARENT_BYTES_MAX} characters", Quoted(&name));
        return Err(HttpError::field("Name", problem));
    }

    let state = context.read().await?.state;
    let old = state.tenants().of_previews(&name);
    let settings = settings(&name, old.and_then(|tenant| tenant.previews.as_ref()), &request)?;
    let mut base = match old {
        Some(old) => old.clone().with_previews(settings),
        None => {
            new_tenant(&state, &preview::tenant_name(&name))?;
            Tenant::for_previews(settings)
        }
    };
    scale_quotas(&mut base, old);

    let v1::EnablePreviewsRequest { grants_add, quotas, dry_run, .. } = request;
    let request = v1::TenantRequest { grants_add, quotas, dry_run, ..Default::default() };
    tenants::change(context, &state, &base, request).await
}

/// Scales the default limits of counts with the maximum number of previews. Other limits are kept.
fn scale_quotas(tenant: &mut Tenant, old: Option<&Tenant>) {
    for quota in [Quota::Tasks, Quota::Networks, Quota::Routes, Quota::Volumes, Quota::Changes] {
        let limit = default_limit(tenant, quota);
        let is_default = old.is_none_or(|old| old.limit(quota) == default_limit(old, quota));
        if is_default && limit != tenant.limit(quota) {
            tenant.limits.insert(quota, limit);
        }
    }
}

fn default_limit(tenant: &Tenant, quota: Quota) -> u64 {
    let count = tenant.previews.as_ref().map_or(0, |it| it.count_max).max(COUNT_DEFAULT);
    quota.default_limit() * u64::from(count) / u64::from(COUNT_DEFAULT)
}

/// Applies a request to the current settings, or to the defaults.
fn settings(
    parent: &str,
    old: Option<&PreviewSettings>,
    request: &v1::EnablePreviewsRequest,
) -> Result<PreviewSettings, HttpError> {
    let domain = match (&request.domain, old) {
        (Some(text), _) => parse_host(text).map_err(|error| HttpError::field("Domain", error.to_string()))?,
        (None, Some(old)) => old.domain.clone(),
        (None, None) => {
            return Err(HttpError::field(
                "Domain",
                "missing value: pass one such as --domain preview.example.com",
            ));
        }
    };

    let count_max = request.maximum.unwrap_or_else(|| old.map_or(COUNT_DEFAULT, |old| old.count_max));
    if !(1..=COUNT_MAX).contains(&count_max) {
        return Err(HttpError::field(
            "Maximum",
            format!("invalid maximum {count_max}: expected 1 to {COUNT_MAX}"),
        ));
    }

    let lifetime = match &request.lifetime {
        Some(text) => parse_lifetime(text)?,
        None => old.map_or(LIFETIME_DEFAULT, |old| old.lifetime),
    };

    let domain = domain.trim_start_matches("*.").to_owned();
    Ok(PreviewSettings { parent: parent.to_owned(), domain, count_max, lifetime })
}

fn parse_lifetime(text: &str) -> Result<Duration, HttpError> {
    parse_duration_with_days(text).filter(|lifetime| LIFETIMES.contains(lifetime)).ok_or_else(|| {
        HttpError::field("Lifetime", format!("invalid lifetime {}: expected 1s to 365d", Quoted(text)))
    })
}
