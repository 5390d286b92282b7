//! Renders the API's cluster overview into lines.

use std::collections::BTreeSet;

use ratatui::text::Line;
use shoal_api_types::v1::{Overview, Problem, ServiceOverview};
use shoal_model::units::format_metric;

use super::nodes;
use super::tasks::Tasks;
use super::text::{BAD, BOLD, FAINT, GOOD, PLAIN, WARNING, column_width, fit, service_style, span, wrap};
use crate::output::counted;

/// Maximum number of rows per problem.
const PROBLEM_ROWS_MAX: usize = 3;

/// Renders the whole view. The first line is the cluster summary.
pub(super) fn lines(overview: &Overview, columns: usize) -> Vec<Line<'static>> {
    let mut lines = vec![summary(overview)];
    let sections =
        [problems(overview, columns), nodes::lines(overview, columns), services(&overview.services)];
    for section in sections.into_iter().filter(|section| !section.is_empty()) {
        lines.push(Line::default());
        lines.extend(section);
    }
    lines
}

/// Renders the whole view of `shoal top` without styles.
pub fn plain_text(overview: &Overview, columns: usize) -> String {
    let plain = |line: &Line<'_>| format!("{}\n", fit(&line.to_string(), columns).trim_end());
    lines(overview, columns).iter().map(plain).collect()
}

fn summary(overview: &Overview) -> Line<'static> {
    let Overview { nodes, services, .. } = overview;
    let ready = nodes.iter().filter(|node| node.state == "ready").count();
    let slots = nodes.iter().map(|node| &node.tasks).chain([&overview.pending_tasks]);
    let (running, all) =
        slots.map(|slots| Tasks::of(slots).counts()).fold((0, 0), |a, b| (a.0 + b.0, a.1 + b.1));
    let style = |is_complete| if is_complete { GOOD } else { WARNING };
    let mut line = Line::from(vec![
        span(style(ready == nodes.len()), format!("{ready} of {} ready", counted(nodes.len(), "node"))),
        span(PLAIN, " · "),
        span(style(running == all), format!("{running} of {} running", counted(all, "task"))),
        span(PLAIN, format!(" · {}", counted(services.len(), "service"))),
    ]);
    // `sum` would return -0 if no service has a value yet.
    let cpu = services.iter().filter_map(|service| service.cpu).fold(0.0, |sum, cpu| sum + cpu);
    let memory: f64 = services.iter().filter_map(|service| service.memory).sum();
    if memory > 0.0 {
        let (cpu, memory) = (format_metric("cpu", cpu), format_metric("memory", memory));
        line.push_span(span(PLAIN, format!(" · {cpu} CPUs, {memory} in use")));
    }
    line.push_span(match &overview.leader {
        Some(leader) => span(PLAIN, format!(" · leader {leader}")),
        None => span(BAD, " · no leader"),
    });
    line
}

fn problems(overview: &Overview, columns: usize) -> Vec<Line<'static>> {
    if overview.problems.is_empty() {
        return Vec::new();
    }
    let mut lines = vec![span(BOLD, "PROBLEMS").into()];

    // Many services often have the same problem, so each remedy is shown once.
    let mut remedies = BTreeSet::new();
    for entry in &overview.problems {
        lines.extend(problem(entry, columns));
        if !entry.remedy.is_empty() && remedies.insert(&entry.remedy) {
            lines.extend(remedy(&entry.remedy, columns));
        }
    }

    if overview.omitted_problems > 0 {
        lines.push(span(PLAIN, format!("  … and {} more", overview.omitted_problems)).into());
    }
    lines
}

fn problem(problem: &Problem, columns: usize) -> Vec<Line<'static>> {
    let (sign, style) = match problem.severity.as_str() {
        "critical" => ("✕", BAD),
        "warning" => ("!", WARNING),
        _ => ("○", PLAIN),
    };
    let subject = match problem.kind.as_str() {
        "cluster" => "the cluster".to_owned(),
        "service" if !problem.message.starts_with('–') => format!("{}:", problem.name),
        _ => problem.name.clone(),
    };
    let words = problem.message.split_whitespace().map(|word| span(PLAIN, word));
    let words = [span(BOLD, subject)].into_iter().chain(words).map(Line::from).collect();
    wrap(span(style, format!("{sign} {:<8} ", problem.severity)), words, 1, columns, PROBLEM_ROWS_MAX)
}

fn remedy(text: &str, columns: usize) -> Vec<Line<'static>> {
    let words = text.split_whitespace().map(|word| Line::from(span(FAINT, word))).collect();
    wrap(span(FAINT, "  remedy   "), words, 1, columns, PROBLEM_ROWS_MAX)
}

fn services(services: &[ServiceOverview]) -> Vec<Line<'static>> {
    if services.is_empty() {
        return Vec::new();
    }
    let name = column_width(services.iter().map(|service| &service.name)).max("SERVICES".len());
    let replicas = column_width(services.iter().map(|service| &service.replicas)).max("RUNNING".len());
    let heading = format!("  {:<name$}  {:<replicas$}  CPU         MEMORY", "SERVICES", "RUNNING");
    let row = |service: &ServiceOverview| {
        let (sign, style) = if service.degraded { ("! ", WARNING) } else { ("● ", GOOD) };
        let usage =
            |metric, value: Option<f64>| value.map(|value| format_metric(metric, value)).unwrap_or_default();
        Line::from(vec![
            span(style, sign),
            span(service_style(&service.name), fit(&service.name, name)),
            span(style, format!("  {}", fit(&service.replicas, replicas))),
            span(
                PLAIN,
                format!("  {:<10}  {:<8}", usage("cpu", service.cpu), usage("memory", service.memory)),
            ),
            span(WARNING, service.status.as_deref().unwrap_or_default()),
        ])
    };
    [span(BOLD, heading).into()].into_iter().chain(services.iter().map(row)).collect()
}
