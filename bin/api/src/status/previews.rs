//! Describes the previews of a stack.

use std::collections::BTreeMap;

use shoal_api_types::v1;
use shoal_model::units::format_duration;
use shoal_state::store::State;
use shoal_state::tenancy::{Preview, Tenant, previews};

use super::ingress::urls_of;
use crate::clock;

/// Describes a tenant's previews, without the routes of their parent. Returns `None` for an ordinary
/// tenant.
#[must_use]
pub fn describe(state: &State, tenant: &Tenant) -> Option<v1::StackPreviews> {
    let settings = tenant.previews.as_ref()?;

    let mut urls: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for service in state.services() {
        if let Some(stack) = tenant.preview_of(&service.spec.name) {
            urls.entry(stack).or_default().extend(urls_of(state, service.id));
        }
    }
    urls.values_mut().for_each(|urls| urls.sort());

    let describe_one = |Preview { name, stack, expires_at }: Preview| v1::Preview {
        name,
        urls: urls.remove(stack.as_str()).unwrap_or_default(),
        commit: state.releases().last_successful(&stack).and_then(|release| release.commit.clone()),
        expires_at: clock::text(expires_at),
        stack,
    };

    Some(v1::StackPreviews {
        stack: settings.parent.clone(),
        tenant: tenant.name.clone(),
        domain: settings.domain.clone(),
        maximum: settings.count_max,
        lifetime: format_duration(settings.lifetime),
        routes: BTreeMap::new(),
        middlewares: BTreeMap::new(),
        previews: previews(state, tenant).into_iter().map(describe_one).collect(),
    })
}
