//! Renders a node's tasks: by name if they fit, otherwise as counts per service and state.

use ratatui::style::Style;
use ratatui::text::Line;
use shoal_api_types::v1::TaskSlots;

use super::text::{BAD, GOOD, PLAIN, WARNING, service_style, span, wrap};

/// Maximum number of rows for one node's tasks.
const ROWS_MAX: usize = 2;

/// Tasks of one service that are in the same state.
struct Group<'a> {
    service: &'a str,
    status: &'a str,
    slots: &'a [u64],
}

pub(super) struct Tasks<'a>(Vec<Group<'a>>);

fn sign(status: &str) -> (&'static str, Style) {
    match status {
        "running" => ("●", GOOD),
        "failed" => ("✕", BAD),
        "unhealthy" => ("!", BAD),
        "unreachable" => ("?", BAD),
        "done" => ("✓", GOOD),
        "stopping" | "ended" => ("◌", PLAIN),
        _ => ("○", WARNING),
    }
}

impl<'a> Tasks<'a> {
    pub(super) fn of(slots: &'a TaskSlots) -> Self {
        let groups = slots.0.iter().flat_map(|(service, words)| {
            words.iter().map(move |(status, slots)| Group { service, status, slots })
        });
        Self(groups.filter(|group| !group.slots.is_empty()).collect())
    }

    /// Returns the number of running tasks and the number of those that have not completed.
    pub(super) fn counts(&self) -> (usize, usize) {
        let count =
            |groups: &mut dyn Iterator<Item = &Group<'_>>| groups.map(|group| group.slots.len()).sum();
        (
            count(&mut self.0.iter().filter(|group| group.status == "running")),
            count(&mut self.0.iter().filter(|group| group.status != "done")),
        )
    }

    pub(super) fn lines(&self, columns: usize) -> Vec<Line<'static>> {
        let indent = || span(PLAIN, "    ");
        // Each name needs at least three columns. Skip rendering the names if they cannot all fit.
        if self.counts().1 <= columns * ROWS_MAX / 3 {
            let names =
                self.0.iter().flat_map(|group| group.slots.iter().map(|slot| group.name(*slot))).collect();
            let lines = wrap(indent(), names, 2, columns, usize::MAX);
            if lines.len() <= ROWS_MAX {
                return lines;
            }
        }
        let mut groups: Vec<&Group<'_>> = self.0.iter().collect();
        // List tasks that are not running first, so that they are not truncated.
        groups.sort_by_key(|group| (group.status == "running", std::cmp::Reverse(group.slots.len())));
        let sums = groups.into_iter().map(Group::sum).collect();
        wrap(indent(), sums, 2, columns, ROWS_MAX)
    }
}

impl Group<'_> {
    fn name(&self, slot: u64) -> Line<'static> {
        let (sign, style) = sign(self.status);
        let name = if slot > 0 { format!("{}.{slot}", self.service) } else { self.service.to_owned() };
        span(style, sign) + span(service_style(self.service), name)
    }

    fn sum(&self) -> Line<'static> {
        let (sign, style) = sign(self.status);
        let count = format!("×{}", self.slots.len());
        span(style, sign) + span(service_style(self.service), self.service) + span(PLAIN, count)
    }
}
