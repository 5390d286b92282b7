//! The tasks of one node: each by its name where there is room, else how many of a service do what.

use serde_json::Value;

use super::line::{Ink, Line};
use crate::cli::output::items;

/// Rows that the tasks of one node may take.
const ROWS_MAX: usize = 2;

/// Tasks of a service that do the same.
struct Group<'a> {
    service: &'a str,
    word: &'a str,
    slots: &'a [Value],
}

#[derive(Default)]
pub(super) struct Tasks<'a>(Vec<Group<'a>>);

fn sign(word: &str) -> (&'static str, Ink) {
    match word {
        "running" => ("●", Ink::Good),
        "failed" => ("✕", Ink::Bad),
        "unhealthy" => ("!", Ink::Bad),
        "unreachable" => ("?", Ink::Bad),
        "done" => ("✓", Ink::Good),
        "stopping" | "ended" => ("◌", Ink::Plain),
        _ => ("○", Ink::Warning),
    }
}

impl<'a> Tasks<'a> {
    /// Of an object such as `{"web": {"running": [1, 2]}}`.
    pub(super) fn of(value: &'a Value) -> Self {
        let services = value.as_object().into_iter().flatten();
        let groups = services.flat_map(|(service, words)| {
            let words = words.as_object().into_iter().flatten();
            words.map(move |(word, slots)| Group { service, word, slots: items(slots) })
        });
        Self(groups.filter(|group| !group.slots.is_empty()).collect())
    }

    /// How many run, and how many there are.
    pub(super) fn counts(&self) -> (usize, usize) {
        let count =
            |groups: &mut dyn Iterator<Item = &Group<'_>>| groups.map(|group| group.slots.len()).sum();
        (count(&mut self.0.iter().filter(|group| group.word == "running")), count(&mut self.0.iter()))
    }

    pub(super) fn lines(&self, columns: usize) -> Vec<Line> {
        let indent = || Line::new(Ink::Plain, "    ");
        let cells = |cell: &dyn Fn(&Group<'_>) -> Vec<Line>| self.0.iter().flat_map(cell).collect::<Vec<_>>();
        // A name has three characters at least; there is no use in writing out thousands.
        if self.counts().1 <= columns * ROWS_MAX / 3 {
            let names = cells(&|group| group.slots.iter().map(|slot| group.name(slot)).collect());
            let lines = wrap(indent(), names, 2, columns, usize::MAX);
            if lines.len() <= ROWS_MAX {
                return lines;
            }
        }
        let mut groups: Vec<&Group<'_>> = self.0.iter().collect();
        // What does not run must not be what is left out.
        groups.sort_by_key(|group| (group.word == "running", std::cmp::Reverse(group.slots.len())));
        let sums = groups.into_iter().map(Group::sum).collect();
        wrap(indent(), sums, 2, columns, ROWS_MAX)
    }
}

impl Group<'_> {
    fn name(&self, slot: &Value) -> Line {
        let (sign, ink) = sign(self.word);
        let number = slot.as_u64().filter(|number| *number > 0);
        let number = number.map(|number| format!(".{number}")).unwrap_or_default();
        Line::new(ink, sign).and(Ink::of_service(self.service), &format!("{}{number}", self.service))
    }

    fn sum(&self) -> Line {
        let (sign, ink) = sign(self.word);
        Line::new(ink, sign)
            .and(Ink::of_service(self.service), self.service)
            .and(Ink::Plain, &format!("×{}", self.slots.len()))
    }
}

/// Cells one after the other, so many blanks apart, in rows that begin below each other. What has no room ends in `…`.
pub(super) fn wrap(first: Line, cells: Vec<Line>, gap: usize, columns: usize, rows_max: usize) -> Vec<Line> {
    if cells.is_empty() {
        return Vec::new();
    }
    let (indent, gap) = (first.width, " ".repeat(gap));
    let (mut rows, mut row) = (Vec::new(), first);
    for cell in cells {
        let is_first = row.width == indent;
        // The last row keeps room for the sign that more would follow.
        let room = if rows.len() + 1 == rows_max { columns.saturating_sub(gap.len() + 1) } else { columns };
        if !is_first && row.width + gap.len() + cell.width > room {
            if rows.len() + 1 == rows_max {
                row.add(Ink::Plain, &format!("{gap}…"));
                break;
            }
            rows.push(std::mem::replace(&mut row, Line::new(Ink::Plain, &" ".repeat(indent))));
        } else if !is_first {
            row.add(Ink::Plain, &gap);
        }
        row.join(cell);
    }
    rows.push(row);
    rows
}
