//! Summarizes a stack for lists.

use shoal_api_types::v1;
use shoal_state::store::State;
use shoal_state::tenancy::previews;

use crate::convert::changes::Audience;
use crate::convert::release::drift;
use crate::convert::source::source_json;

#[must_use]
pub fn describe_stack(state: &State, name: &str, services: u64) -> v1::StackSummary {
    let latest = state.releases().latest(name);

    v1::StackSummary {
        name: name.to_owned(),
        services,
        release: latest.map(|it| it.number),
        phase: latest.map_or("", |it| it.status.phase_name()).to_owned(),
        commit: state.releases().last_successful(name).and_then(|it| it.commit.clone()).unwrap_or_default(),
        drift: drift(state, name, Audience::Everyone).into_iter().map(|it| it.name).collect(),
        source: state.sources().of_stack(name).map(|it| source_json(state, it, Audience::Everyone)),
        previews: state.tenants().of_previews(name).map(|tenant| previews(state, tenant).len() as u64),
    }
}
