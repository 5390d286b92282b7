//! Warnings about DNS names that services of different stacks share.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::labels::stack_of;
use shoal_model::{NetworkId, ObjectId, ServiceSpec};
use shoal_state::store::State;
use shoal_state::tenancy::Tenant;

/// Maximum number of warnings for one service.
const WARNINGS_MAX: usize = 3;

/// The services that have a name, each with the network in which it does.
type Holders<'a> = Vec<(NetworkId, &'a ServiceSpec)>;

/// Returns warnings about the ambiguous names that `spec` has or can resolve. Only services of the
/// same owner count, so that a tenant learns nothing about others.
pub(super) fn warnings(state: &State, owner: Option<&Tenant>, spec: &ServiceSpec) -> Vec<String> {
    let is_overlay = |id: NetworkId| state.network(id).is_some_and(|it| it.spec.kind.is_overlay());
    let owner = owner.map(|it| &it.name);
    let members = |ids: BTreeSet<NetworkId>| {
        let services: BTreeMap<&str, &ServiceSpec> = ids
            .into_iter()
            .filter(|id| is_overlay(*id))
            .flat_map(|id| state.services_of_network(id))
            .filter(|it| it.one_off.is_none() && it.spec.name != spec.name)
            .filter(|it| state.tenants().owner(ObjectId::Service(it.id)).map(|it| &it.name) == owner)
            .map(|it| (it.spec.name.as_str(), &it.spec))
            .collect();
        Vec::from_iter(services.into_values())
    };

    let clients = members(networks(spec).collect());
    let others = members(clients.into_iter().flat_map(networks).collect());

    let conflicts = conflicts(spec, &others, is_overlay).into_iter();
    conflicts.map(|(name, services)| describe(&name, services)).collect()
}

fn describe(name: &str, [one, other]: [&str; 2]) -> String {
    let advice = if one.eq_ignore_ascii_case(name) || other.eq_ignore_ascii_case(name) {
        "can reach either, so rename one of them"
    } else {
        "should use the full name"
    };

    format!(
        "the name {name:?} is ambiguous, because services {one} and {other} both have it: tasks prefer \
         their own stack's service, and other clients {advice}"
    )
}

/// Returns the names that some service finds in several stacks, each with two of its services.
#[must_use]
pub fn all_ambiguous_names(state: &State) -> Vec<(String, [&str; 2])> {
    let specs: Vec<&ServiceSpec> = state.regular_services().map(|it| &it.spec).collect();
    let overlays = state.networks().filter(|it| it.spec.kind.is_overlay()).map(|it| it.id).collect();
    all_conflicts(&specs, &overlays)
}

fn all_conflicts<'a>(
    specs: &[&'a ServiceSpec],
    overlays: &BTreeSet<NetworkId>,
) -> Vec<(String, [&'a str; 2])> {
    let scopes: BTreeSet<BTreeSet<NetworkId>> = specs.iter().map(|spec| networks(spec).collect()).collect();
    let mut names = holders_by_name(specs.iter().copied(), overlays);
    names.retain(|_, holders| of_different_stacks(holders).is_some());

    let mut found = Vec::new();
    for (name, holders) in names {
        let conflict = scopes.iter().find_map(|scope| {
            let visible: Holders<'a> = holders.iter().filter(|(id, _)| scope.contains(id)).copied().collect();
            of_different_stacks(&visible)
        });
        found.extend(conflict.map(|services| (name, services)));
    }
    found
}

/// Returns ambiguous names, each with two of its services. Those of `spec` itself come first.
fn conflicts<'a>(
    spec: &'a ServiceSpec,
    others: &[&'a ServiceSpec],
    is_overlay: impl Fn(NetworkId) -> bool,
) -> Vec<(String, [&'a str; 2])> {
    let own: BTreeSet<NetworkId> = networks(spec).filter(|id| is_overlay(*id)).collect();
    // The clients of `spec` also search their other networks.
    let clients = others.iter().copied().filter(|it| networks(it).any(|id| own.contains(&id)));
    let searched: BTreeSet<NetworkId> =
        clients.chain([spec]).flat_map(networks).filter(|id| is_overlay(*id)).collect();

    let mut found = Vec::new();
    for (name, mut holders) in holders_by_name(std::iter::once(spec).chain(others.iter().copied()), &searched)
    {
        if holders.iter().all(|(_, it)| it.name != spec.name) {
            holders.retain(|(network, _)| own.contains(network));
        }
        found.extend(of_different_stacks(&holders).map(|services| (name, services)));
    }

    found.sort_by_key(|(_, [first, _])| *first != spec.name.as_str());
    found.truncate(WARNINGS_MAX);
    found
}

fn networks(spec: &ServiceSpec) -> impl Iterator<Item = NetworkId> {
    spec.task.networks.iter().map(|it| it.network)
}

fn holders_by_name<'a>(
    specs: impl Iterator<Item = &'a ServiceSpec>,
    networks: &BTreeSet<NetworkId>,
) -> BTreeMap<String, Holders<'a>> {
    let mut names: BTreeMap<String, Holders<'a>> = BTreeMap::new();
    for spec in specs {
        for attachment in spec.task.networks.iter().filter(|it| networks.contains(&it.network)) {
            for name in std::iter::once(&spec.name).chain(&attachment.aliases) {
                names.entry(name.to_ascii_lowercase()).or_default().push((attachment.network, spec));
            }
        }
    }
    names
}

/// Returns the first holder and one of another stack. Within a stack, a shared alias is deliberate.
fn of_different_stacks<'a>(holders: &[(NetworkId, &'a ServiceSpec)]) -> Option<[&'a str; 2]> {
    let &(_, first) = holders.first()?;
    let &(_, other) = holders.iter().find(|(_, it)| stack_of(&it.labels) != stack_of(&first.labels))?;
    Some([first.name.as_str(), other.name.as_str()])
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_model::NetworkAttachment;
    use shoal_model::labels::STACK_LABEL;
    use shoal_state::testkit;

    use super::*;

    fn service(stack: &str, name: &str, networks: &[u128]) -> ServiceSpec {
        let attach = |id: &u128| NetworkAttachment::new(NetworkId::from_u128(*id), vec![name.to_owned()]);
        let mut spec = testkit::service(1, &format!("{stack}_{name}")).spec;
        spec.labels.insert(STACK_LABEL.into(), stack.into());
        Arc::make_mut(&mut spec.task).networks = networks.iter().map(attach).collect();
        spec
    }

    #[test]
    fn name_is_ambiguous_once_a_client_sees_both_stacks() {
        let (shop, blog) = (service("shop", "db", &[1]), service("blog", "DB", &[2]));
        let client = service("shop", "app", &[1, 2]);
        let expected = [("db".to_owned(), ["shop_db", "blog_DB"])];

        assert!(conflicts(&shop, &[&blog], |_| true).is_empty());
        assert_eq!(conflicts(&shop, &[&blog, &client], |_| true), expected);
        assert_eq!(conflicts(&client, &[&shop, &blog], |_| true), expected);
        assert!(conflicts(&client, &[&shop, &blog], |_| false).is_empty());

        let overlays = BTreeSet::from([1, 2].map(NetworkId::from_u128));
        assert!(all_conflicts(&[&shop, &blog], &overlays).is_empty());
        assert_eq!(all_conflicts(&[&shop, &blog, &client], &overlays), expected);
    }

    #[test]
    fn ambiguous_full_name_needs_renaming() {
        assert!(describe("db", ["shop_db", "blog_db"]).ends_with("use the full name"));
        assert!(describe("db", ["shop_db", "DB"]).ends_with("rename one of them"));
    }

    #[test]
    fn alias_within_one_stack_is_not_ambiguous() {
        let db = service("shop", "db", &[1]);
        let replica = ServiceSpec { name: "shop_replica".into(), ..db.clone() };

        assert!(conflicts(&db, &[&replica], |_| true).is_empty());
    }
}
