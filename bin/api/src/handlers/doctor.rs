//! `/shoal/v1/doctor`: the cluster's problems, and probes of the hosts and their connections.

use std::collections::BTreeMap;

use shoal_agent::doctor::{Finding, NodeReport, Status};
use shoal_agent::public_names::PublicNames;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::Diagnose;
use shoal_control::problems::advice;
use shoal_control::public_names::names_of_routes;
use shoal_model::Timestamp;
use shoal_model::problems::{Form, Problem, ProblemKind, Severity, Source, Subject};
use shoal_model::units::format_duration;
use shoal_state::store::State;
use shoal_state::{ingress, protection};

use crate::clock;
use crate::context::Context;
use crate::convert::root_warnings;
use crate::http::reply::{Handled, Reply};

/// Maximum number of problems of one kind in a response. They are the most severe ones.
const PROBLEMS_PER_KIND_MAX: usize = 100;

/// Checks this node and, on a manager without `local`, all others.
pub(crate) async fn run(context: &Context, Diagnose { local: is_local }: Diagnose) -> Handled<v1::Diagnosis> {
    let state = context.api.state().ok();
    let whole_cluster = state.as_ref().filter(|_| !is_local);

    let mut reports = context.api.diagnose(is_local).await;
    let cache = context.api.node_metrics();

    let mut problems =
        state.as_ref().map(|state| context.api.problems(state, clock::now())).unwrap_or_default();
    problems.retain(|problem| !is_checked_again(&reports, problem));
    merge_stale_entries(&mut problems);
    if let Some(state) = &state {
        name_expiring_users(&mut problems, state, clock::now());
    }
    if is_local {
        problems
            .retain(|problem| problem.subject == Subject::Cluster || report_of(&reports, problem).is_some());
    }
    if let Some(state) = whole_cluster {
        problems.extend(advice(state, &cache));
        problems.extend(pending_key_rotations(state));
    }

    if let Some((own, state)) = reports.first_mut().zip(whole_cluster) {
        own.findings.extend(summaries(state, cache.public_names()));
    }
    Ok(Reply::json(&diagnosis(&reports, &limit_each_kind(problems))))
}

/// Returns a notice for each key that a former manager knows, and for a rotation that is stalled.
fn pending_key_rotations(state: &State) -> Vec<Problem> {
    let problem = |warning: String| {
        let (cause, remedy) = warning.split_once(": ").unwrap_or((warning.as_str(), ""));
        Problem::new(ProblemKind::KeyRotationPending, Subject::Cluster, cause).with_remedy(remedy)
    };

    root_warnings(state).into_iter().map(problem).collect()
}

/// Returns whether `problem` comes from a check that a node has just repeated, with a newer result.
fn is_checked_again(reports: &[NodeReport], problem: &Problem) -> bool {
    let declaration = problem.kind.declaration();
    let index =
        if matches!(problem.subject, Subject::Node { .. }) { report_of(reports, problem) } else { Some(0) };
    let Some(report) = index.and_then(|index| reports.get(index)) else { return false };

    declaration.source != Source::State
        && report.findings.iter().any(|it| it.check == declaration.check && it.status != Status::Skipped)
}

/// Lists a node that is down only as stale if it is both, so that adding its host again succeeds.
fn merge_stale_entries(problems: &mut Vec<Problem>) {
    let stale = problems.iter().filter(|problem| problem.kind == ProblemKind::NodeStale);
    let stale: Vec<_> = stale.map(|problem| problem.subject.clone()).collect();

    problems.retain(|problem| problem.kind != ProblemKind::NodeDown || !stale.contains(&problem.subject));
}

/// Replaces the problem that every role sees with one for each user. Only administrators may list the
/// users, or run the checks.
fn name_expiring_users(problems: &mut Vec<Problem>, state: &State, now: Timestamp) {
    let mut named = Vec::new();
    for (name, expiry) in state.tokens().expiring_users(now) {
        let left = format_duration(expiry.since(now));
        let cause = format!("has the user {name}, whose credentials expire in {left}");
        let remedy = format!("Run `shoal user renew {name}`, or remove the user");
        named.push(Problem::new(ProblemKind::UserExpiring, Subject::Cluster, cause).with_remedy(remedy));
    }

    if !named.is_empty() {
        problems.retain(|problem| problem.kind != ProblemKind::UserExpiring);
        problems.extend(named);
        problems.sort();
    }
}

/// Keeps the first problems of each kind. With one limit for all, a flood would make other checks pass.
fn limit_each_kind(problems: Vec<Problem>) -> Vec<Problem> {
    let mut by_kind = BTreeMap::<ProblemKind, Vec<Problem>>::new();
    for problem in problems {
        by_kind.entry(problem.kind).or_default().push(problem);
    }

    let mut kept = Vec::new();
    for mut of_kind in by_kind.into_values() {
        let omitted = of_kind.len().saturating_sub(PROBLEMS_PER_KIND_MAX);
        of_kind.truncate(PROBLEMS_PER_KIND_MAX);
        if let Some(last) = of_kind.last_mut().filter(|_| omitted > 0) {
            last.cause = format!("{} ({omitted} more not shown)", last.cause);
        }
        kept.extend(of_kind);
    }

    kept.sort();
    kept
}

/// Returns the results of the checks that consist only of problems, for the case that they have none.
fn summaries(state: &State, names: &PublicNames) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut add = |check: &str, message| {
        findings.push(Finding {
            check: check.to_owned(),
            status: Status::Ok,
            message,
            remedy: String::new(),
        });
    };

    if let Some(settings) = state.ingress().enabled() {
        add("ingress", format!("ingress nodes: {}", state.nodes().filter(|it| settings.runs_on(it)).count()));
        add("routes", format!("valid routes: {}", ingress::routes(state).len()));
        add("https", "no failed order or approaching expiry".to_owned());

        let summary = match names_of_routes(state).len() {
            0 => "no public name to check".to_owned(),
            all => format!("names that reach this cluster: {} of {all}", names.names.len()),
        };
        add("host-names", summary);
    }
    if !protection::groups(state).is_empty() {
        add("volumes", "all pinned volumes are protected".to_owned());
    }
    add("redundancy", "no further single point of failure".to_owned());

    findings
}

/// Returns the position of the report of the node that `problem` concerns.
fn report_of(reports: &[NodeReport], problem: &Problem) -> Option<usize> {
    let Subject::Node { id, .. } = problem.subject else { return None };
    reports.iter().position(|report| report.id == Some(id))
}

/// Adds each problem to the report of its node, or else to that of this manager.
fn diagnosis(reports: &[NodeReport], problems: &[Problem]) -> v1::Diagnosis {
    let mut nodes: Vec<_> = reports.iter().map(node_json).collect();

    for problem in problems {
        let position = report_of(reports, problem);
        let Some(node) = nodes.get_mut(position.unwrap_or(0)) else { continue };

        let check = problem.kind.declaration().check;
        let passed = [Status::Ok.name(), Status::Skipped.name()];
        node.findings.retain(|it| it.check != check || !passed.contains(&it.status.as_str()));
        node.findings.push(problem_json(problem, position.is_some()));
    }

    v1::Diagnosis { nodes }
}

fn node_json(report: &NodeReport) -> v1::NodeDiagnosis {
    let findings = report.findings.iter().map(|finding| v1::Finding {
        check: finding.check.clone(),
        status: finding.status.name().to_owned(),
        message: finding.message.clone(),
        remedy: finding.remedy.clone(),
    });
    v1::NodeDiagnosis { name: report.name.clone(), findings: findings.collect() }
}

/// `is_under_subject` is whether the finding is listed under the node that it concerns.
fn problem_json(problem: &Problem, is_under_subject: bool) -> v1::Finding {
    let declaration = problem.kind.declaration();
    let status = match problem.severity {
        Severity::Critical => Status::Error.name(),
        Severity::Warning => Status::Warning.name(),
        Severity::Notice => Severity::Notice.as_str(),
    };
    let needs_no_subject = is_under_subject && declaration.form == Form::Sentence;

    v1::Finding {
        check: declaration.check.to_owned(),
        status: status.to_owned(),
        message: if needs_no_subject { problem.cause.clone() } else { problem.sentence() },
        remedy: problem.remedy(),
    }
}
