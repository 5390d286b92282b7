//! Styles and text helpers. Untrusted text must reach the terminal through [`span`], which
//! sanitizes it.

use ratatui::style::{Color, Style};
use ratatui::text::{Line, Span};

use crate::output::sanitize;

pub(super) const PLAIN: Style = Style::new();
pub(super) const BOLD: Style = Style::new().bold();
pub(super) const FAINT: Style = Style::new().dim();
pub(super) const GOOD: Style = Style::new().green();
pub(super) const WARNING: Style = Style::new().yellow();
pub(super) const BAD: Style = Style::new().red().bold();

/// 256-color codes for services. They are legible on dark and light backgrounds and differ from the
/// task state colors.
const SERVICE_COLORS: [u8; 12] = [33, 208, 135, 37, 170, 136, 69, 174, 30, 99, 173, 67];
/// Names are truncated to this width, to leave space for the following columns.
const NAME_WIDTH_MAX: usize = 28;

/// Picks a color by hashing the name, so that a service always has the same color.
pub(super) fn service_style(name: &str) -> Style {
    let hash = name.bytes().fold(7usize, |hash, byte| hash.wrapping_mul(31).wrapping_add(usize::from(byte)));
    Style::new().fg(Color::Indexed(SERVICE_COLORS[hash % SERVICE_COLORS.len()]))
}

/// Creates a span of sanitized text.
pub(super) fn span(style: Style, text: impl AsRef<str>) -> Span<'static> {
    Span::styled(sanitize(text.as_ref()), style)
}

/// Sanitizes the text and truncates or pads it to `width` characters.
pub(super) fn fit(text: &str, width: usize) -> String {
    let text = sanitize(text);
    if text.chars().count() <= width {
        return format!("{text:<width$}");
    }
    text.chars().take(width.saturating_sub(1)).chain((width > 0).then_some('…')).collect()
}

/// Returns the width of a column of names.
pub(super) fn column_width<'a>(names: impl Iterator<Item = &'a String>) -> usize {
    names.map(|name| name.chars().count()).max().unwrap_or_default().min(NAME_WIDTH_MAX)
}

/// Lays out `cells` after `prefix`, `gap` spaces apart, in rows with a hanging indent. Cells beyond
/// `rows_max` are replaced by `…`. Unlike ratatui's word wrapping, this never splits a cell.
pub(super) fn wrap(
    prefix: Span<'static>,
    cells: Vec<Line<'static>>,
    gap: usize,
    columns: usize,
    rows_max: usize,
) -> Vec<Line<'static>> {
    if cells.is_empty() {
        return Vec::new();
    }
    let spaces = |count| Span::raw(" ".repeat(count));
    let indent = prefix.width();
    let (mut rows, mut row) = (Vec::new(), Line::from(prefix));
    for (index, cell) in cells.into_iter().enumerate() {
        let is_last_row = rows.len() + 1 == rows_max;
        // Reserve space for the ellipsis in the last row.
        let available = if is_last_row { columns.saturating_sub(gap + 1) } else { columns };
        if index > 0 {
            if row.width() + gap + cell.width() <= available {
                row.push_span(spaces(gap));
            } else if is_last_row {
                row.extend([spaces(gap), Span::raw("…")]);
                break;
            } else {
                rows.push(std::mem::replace(&mut row, spaces(indent).into()));
            }
        }
        row.extend(cell);
    }
    rows.push(row);
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_truncated_with_an_ellipsis() {
        assert_eq!(
            [8, 7, 4, 1, 0].map(|width| fit("● web.1", width)),
            ["● web.1 ", "● web.1", "● w…", "…", ""]
        );
    }

    #[test]
    fn control_characters_are_stripped() {
        assert_eq!(sanitize("a\x1b[2Jb\nc\u{9b}31m\u{202e}d\u{200b}"), "a[2Jb c31md");
        assert_eq!(fit("a\tlong\x07 name", 6), "a lon…");
    }
}
