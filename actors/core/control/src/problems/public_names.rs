//! Problems of the routes' DNS records, and of the entry name's delegation.

use std::collections::BTreeMap;

use shoal_agent::public_names::{AddressCheck, PublicNames};
use shoal_model::problems::{Problem, ProblemKind, Subject};
use shoal_state::store::State;

use crate::lists::listed;
use crate::public_names::{NAMES_MAX, NameFault, NameJudge, entry, name_servers};

pub(super) fn problems(state: &State, names: &PublicNames) -> Vec<Problem> {
    let judge = NameJudge::new(state);

    // One problem for each address keeps a thousand names from flooding the list.
    let mut by_address = BTreeMap::<String, (NameFault<'_>, Vec<&str>)>::new();
    for (name, watched) in &names.names {
        for fault in judge.faults(watched) {
            let instance = match fault {
                // A tenant controls its records, and must not be able to alert the administrators.
                _ if state.tenants().iter().any(|tenant| tenant.has_host(name)) => continue,
                NameFault::DownNode { address, .. } | NameFault::Unreachable { address, .. } => {
                    address.to_string()
                }
                NameFault::Unresolved { .. } => String::new(),
            };
            by_address.entry(instance).or_insert((fault, Vec::new())).1.push(name);
        }
    }

    let mut found = of_delegation(state, names, &judge);
    for (instance, (fault, names)) in by_address {
        let text = fault.describe(&listed(names, NAMES_MAX));
        let problem = match fault {
            NameFault::DownNode { node, .. } => {
                let problem = Problem::new(ProblemKind::RecordToDownNode, Subject::Cluster, text);
                if node.in_maintenance() { problem.planned() } else { problem }
            }
            NameFault::Unreachable { cause, .. } | NameFault::Unresolved { cause } => {
                Problem::new(ProblemKind::NameUnreachable, Subject::Cluster, format!("{text}: {cause}"))
            }
        };
        found.push(problem.with_instance(instance));
    }
    found
}

fn of_delegation(state: &State, names: &PublicNames, judge: &NameJudge<'_>) -> Vec<Problem> {
    let Some((entry, Some(delegation))) = entry(state, names) else { return Vec::new() };
    let mut found = Vec::new();

    for (server, addresses) in delegation.servers.iter().filter(|(_, addresses)| judge.is_stale(addresses)) {
        let target = match listed(
            addresses.iter().filter(|it| judge.is_foreign(**it)).map(ToString::to_string),
            NAMES_MAX,
        ) {
            text if text.is_empty() => "has no address".to_owned(),
            text => format!("leads to {text}, which does not belong to an ingress node"),
        };
        let cause = format!("the record \"{}. NS {server}.\" {target}", entry.name);
        found.push(Problem::new(ProblemKind::DelegationStale, Subject::Cluster, cause).with_instance(server));
    }

    // The nodes may reach each other although a firewall keeps the resolvers out.
    if delegation.is_unresolved && !delegation.servers.is_empty() {
        let cause = format!("resolvers get no answer for {}, so its sites are unreachable", entry.name);
        found.push(Problem::new(ProblemKind::EntryNameDown, Subject::Cluster, cause));
    }

    let missing = name_servers(state, Some(delegation)).into_iter().filter(|(_, server)| server.is_none());
    let missing = listed(missing.map(|(node, _)| node.name()), NAMES_MAX);
    if !missing.is_empty() {
        let cause = format!("{} has no NS record for {missing}", entry.name);
        found.push(Problem::new(ProblemKind::DelegationIncomplete, Subject::Cluster, cause));
    }
    found
}

/// Returns a warning for each name that fails a check, unless that is already a problem.
pub(super) fn advice(state: &State, names: &PublicNames) -> Vec<Problem> {
    let judge = NameJudge::new(state);
    let mut causes = Vec::new();

    for (name, watched) in &names.names {
        let is_tenants = state.tenants().iter().any(|tenant| tenant.has_host(name));
        if !is_tenants && !judge.faults(watched).is_empty() {
            continue;
        }

        let of_address = watched.last.addresses.iter().find_map(|(address, result)| match result {
            AddressCheck::Passed => None,
            AddressCheck::Failed(cause) => Some(format!("{name} resolves to {address}: {cause}")),
            AddressCheck::Skipped(reason) => {
                Some(format!("{name} resolves to {address}, which was not checked because {reason}"))
            }
        });
        let of_lookup =
            watched.last.failure.as_ref().map(|it| format!("failed to resolve {name}: {}", it.cause));
        causes.extend(of_lookup.or(of_address));
    }

    let unverified = |cause| Problem::new(ProblemKind::NameUnverified, Subject::Cluster, cause);
    let mut found = Vec::from_iter(causes.into_iter().map(unverified));

    match entry(state, names) {
        Some((entry, Some(delegation))) => {
            for address in delegation.silent.iter().filter(|address| judge.should_answer(**address)) {
                let cause = format!("{address} does not answer for {} over UDP or TCP", entry.name);
                found.push(unverified(cause).with_remedy("Open UDP and TCP port 53 to that address"));
            }
        }
        Some((entry, None)) => {
            let cause =
                format!("failed to read the delegation of {}: its parent zone does not respond", entry.name);
            found.push(unverified(cause).with_remedy("Check the name, and allow outbound UDP port 53"));
        }
        None => {}
    }
    found
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::time::Duration;

    use shoal_agent::public_names::{Delegation, NameCheck};
    use shoal_model::labels::PUBLIC_ADDRESS;
    use shoal_model::{Maintenance, NodeState, Timestamp};
    use shoal_state::ingress::{ENTRY_CACHE_TIME, EntryName, IngressSettings, IngressWrite};
    use shoal_state::store::Write;
    use shoal_state::testkit::{Cluster, create_node, node, node_id};

    use super::*;
    use crate::public_names::{changed_name_servers, delegation_records, remaining_cache_time};

    fn address(number: u8) -> IpAddr {
        [203, 0, 113, number].into()
    }

    /// Returns a cluster of three ingress nodes, of which the third is down.
    fn cluster() -> Cluster {
        let mut cluster = Cluster::at(Timestamp(1_000_000));
        for number in 1..=3_u8 {
            let mut node = node(number.into());
            node.spec.labels.insert(PUBLIC_ADDRESS.key.into(), address(number).to_string());
            node.status.state = if number == 3 { NodeState::Down } else { NodeState::Ready };
            cluster.write(create_node(node));
        }

        let entry = Some(EntryName { name: "entry.a.test".into(), name_servers: Vec::new() });
        let settings =
            IngressSettings { is_enabled: true, includes_workers: true, entry, ..Default::default() };
        cluster.write(IngressWrite::Settings(settings).into());
        cluster
    }

    /// Each round lists the addresses of a name, and whether they work.
    fn kinds_after(rounds: &[&[(u8, bool)]], is_delegated: bool) -> Vec<ProblemKind> {
        let (cluster, mut names) = (cluster(), PublicNames::default());
        for round in rounds {
            let result = |works| if works { AddressCheck::Passed } else { AddressCheck::Failed("x".into()) };
            let addresses = round.iter().map(|(number, works)| (address(*number), result(*works))).collect();
            names.record("a.test".into(), NameCheck { addresses, failure: None, is_delegated }, cluster.now);
        }
        problems(&cluster.state, &names).into_iter().map(|problem| problem.kind).collect()
    }

    #[test]
    fn record_of_a_down_node_is_a_problem_unless_the_name_is_delegated() {
        assert_eq!(kinds_after(&[&[(1, true), (3, true)]], false), [ProblemKind::RecordToDownNode]);
        assert_eq!(kinds_after(&[&[(3, true)], &[(3, false)]], true), []);
    }

    #[test]
    fn failing_address_is_a_problem_only_with_evidence_that_it_should_work() {
        assert_eq!(kinds_after(&[&[(9, false)]], false), [], "the manager may be behind NAT");
        assert_eq!(kinds_after(&[&[(1, false), (2, true)]], false), [], "it may be its own address");
        assert_eq!(kinds_after(&[&[(9, true)], &[(9, false)]], false), [ProblemKind::NameUnreachable]);
        assert_eq!(kinds_after(&[&[(1, true), (9, false)]], false), [ProblemKind::NameUnreachable]);
        assert_eq!(kinds_after(&[&[(1, true)], &[(9, false)]], false), [], "the name has moved to a CDN");
    }

    #[test]
    fn stale_name_server_is_reported_and_never_announced() {
        let cluster = cluster();
        let servers = [("dns.a.test", 1), ("entry-ns1.a.test", 9), ("other.a.test", 2)];
        let servers = servers.map(|(name, number)| (name.to_owned(), [address(number)].into())).into();
        let delegation = Some(Delegation { name: "entry.a.test".into(), servers, ..Delegation::default() });
        let names = PublicNames { delegation, ..PublicNames::default() };

        let kinds = Vec::from_iter(problems(&cluster.state, &names).into_iter().map(|problem| problem.kind));
        assert_eq!(kinds, [ProblemKind::DelegationStale, ProblemKind::DelegationIncomplete]);
        assert_eq!(changed_name_servers(&cluster.state, &names).unwrap(), ["dns.a.test", "other.a.test"]);
        assert_eq!(
            delegation_records(&cluster.state, &names)[4..],
            ["entry.a.test. NS entry-ns2.a.test.", "entry-ns2.a.test. A 203.0.113.3"]
        );
    }

    #[test]
    fn delegated_entry_name_is_down_if_the_resolver_gets_no_answer() {
        let is_down = |servers: &[u8], is_unresolved| {
            let servers =
                servers.iter().map(|number| (format!("ns{number}"), [address(*number)].into())).collect();
            let delegation =
                Delegation { name: "entry.a.test".into(), servers, is_unresolved, ..Default::default() };

            let names = PublicNames { delegation: Some(delegation), ..PublicNames::default() };
            problems(&cluster().state, &names)
                .iter()
                .any(|problem| problem.kind == ProblemKind::EntryNameDown)
        };

        assert_eq!([is_down(&[1], true), is_down(&[1], false), is_down(&[], true)], [true, false, false]);
    }

    #[test]
    fn node_in_maintenance_waits_for_caches_while_another_one_is_ready() {
        let mut cluster = cluster();
        let window =
            Some(Maintenance { started_at: cluster.now, until: cluster.now.plus(Duration::from_hours(1)) });
        let remaining = |cluster: &Cluster| {
            remaining_cache_time(&cluster.state, cluster.state.node(node_id(1)).unwrap(), cluster.now)
        };

        cluster.write(Write::NodeMaintenance(node_id(1), window));
        assert_eq!(remaining(&cluster), ENTRY_CACHE_TIME);

        cluster.label(node_id(2), "shoal.ingress", "false");
        assert_eq!(remaining(&cluster), Duration::ZERO);
    }
}
