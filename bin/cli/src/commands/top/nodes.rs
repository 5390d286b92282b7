//! The nodes section of `shoal top`, with each node's resource usage and tasks. In large clusters,
//! most nodes are shown in compact form.

use ratatui::style::Style;
use ratatui::text::{Line, Span};
use shoal_api_types::v1::{Gauge, NodeOverview, Overview};

use super::tasks::Tasks;
use super::text::{BAD, BOLD, FAINT, GOOD, PLAIN, WARNING, column_width, fit, span, wrap};

/// Maximum number of nodes shown with their tasks.
const DETAILED_MAX: usize = 40;
/// Width of a gauge without its bar: label, percentage and spacing.
const GAUGE_CHARS: usize = 13;
const BAR_CHARS_MAX: usize = 16;
/// Minimum useful bar width. Narrower bars are omitted.
const BAR_CHARS_MIN: usize = 3;

pub(super) fn lines(overview: &Overview, columns: usize) -> Vec<Line<'static>> {
    let legend = "   tasks: ● running  ○ starting  ✕ failed  ! unhealthy  ◌ stopping  ✓ done";
    let mut lines = vec![span(BOLD, "NODES") + span(FAINT, legend)];
    let pending = Tasks::of(&overview.pending_tasks);
    if pending.counts().1 > 0 {
        lines.push(span(WARNING, "○ ") + span(BOLD, "waiting for a node"));
        lines.extend(pending.lines(columns));
    }
    let nodes = &overview.nodes;
    let name = column_width(nodes.iter().map(|node| &node.name));
    let state = column_width(nodes.iter().map(|node| &node.state));
    let before = name + state + 13;
    let bar = (columns.saturating_sub(before) / 3).saturating_sub(GAUGE_CHARS).min(BAR_CHARS_MAX);
    let (mut detailed, mut cells) = (0, Vec::new());
    for node in nodes {
        let tasks = Tasks::of(&node.tasks);
        let (running, all) = tasks.counts();
        let needs_attention = node.state != "ready" || running < all;
        if nodes.len() > DETAILED_MAX && (!needs_attention || detailed == DETAILED_MAX) {
            cells.push(cell(node, name, all));
            continue;
        }
        detailed += 1;
        let (sign, style) = sign(node);
        let mut line = Line::from(vec![
            span(style, sign),
            span(BOLD, fit(&node.name, name)),
            span(style, format!("  {}", fit(&node.state, state))),
            span(PLAIN, format!("  {:<7}", node.role)),
        ]);
        line.extend(node.gauges.iter().flat_map(|value| gauge(value, bar)));
        lines.push(line);
        lines.extend(tasks.lines(columns));
        if !node.containers.is_empty() {
            let counts = node.containers.iter().map(|(state, count)| span(PLAIN, format!("{count} {state}")));
            let counts = counts.map(Line::from).collect();
            lines.extend(wrap(span(FAINT, "    containers: "), counts, 2, columns, usize::MAX));
        }
    }
    if !cells.is_empty() {
        lines.push(span(FAINT, "CPU usage, memory usage and task count per node:").into());
        lines.extend(wrap(Span::default(), cells, 3, columns, usize::MAX));
    }
    lines
}

fn sign(node: &NodeOverview) -> (&'static str, Style) {
    match node.state.as_str() {
        "ready" => ("● ", GOOD),
        "down" => ("✕ ", BAD),
        "drained" | "paused" => ("◌ ", PLAIN),
        _ => ("! ", WARNING),
    }
}

/// Renders a node in compact form. All cells have the same width, so they form columns.
fn cell(node: &NodeOverview, name: usize, tasks: usize) -> Line<'static> {
    let (sign, style) = sign(node);
    let mut line = span(style, sign) + span(PLAIN, fit(&node.name, name));
    for resource in ["CPU", "memory"] {
        let percent = node.gauges.iter().find(|gauge| gauge.name.starts_with(resource)).map(percent);
        let shown = percent.map(|percent| format!("{percent}%")).unwrap_or_default();
        line.push_span(span(percent.map_or(PLAIN, usage_style), format!(" {shown:>4}")));
    }
    line + span(PLAIN, format!(" {tasks:>4}"))
}

fn percent(gauge: &Gauge) -> usize {
    gauge.percent.min(100) as usize
}

const fn usage_style(percent: usize) -> Style {
    match percent {
        0..80 => GOOD,
        80..95 => WARNING,
        _ => BAD,
    }
}

fn gauge(gauge: &Gauge, bar: usize) -> Line<'static> {
    let percent = percent(gauge);
    let label = match gauge.name.split(' ').next() {
        Some("CPU") => "cpu",
        Some("memory") => "mem",
        _ => "disk",
    };
    let mut line = Line::from(span(PLAIN, format!("  {label:<4} ")));
    if bar >= BAR_CHARS_MIN {
        let full = (percent * bar / 100).max(usize::from(percent > 0));
        // Use a different pattern for reserved resources than for measured usage.
        let pattern = if gauge.name.ends_with("reserved") { "▒" } else { "█" };
        line.extend([span(usage_style(percent), pattern.repeat(full)), span(FAINT, "░".repeat(bar - full))]);
    }
    line + span(PLAIN, format!(" {percent:>3}%"))
}
