//! Table and JSON output, and helpers for reading API responses.

use std::fmt::Write as _;
use std::io::{IsTerminal as _, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};

use shoal_api_types::v1::FieldChange;
pub(crate) use shoal_stack::json::{items, number, text};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::error::{CliError, Outcome};
pub(crate) use crate::platform::terminal_size;

/// Output format of a command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Human-readable table.
    #[default]
    Table,
    /// API objects as JSON.
    Json,
}

/// Removes control, bidirectional and invisible characters, so that text cannot control the
/// terminal. The result is a single line.
pub(crate) fn sanitize(text: &str) -> String {
    let is_hidden = |c: char| matches!(c, '\u{ad}' | '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{e0000}'..='\u{e0fff}');
    let chars = text.chars().map(|c| if c == '\n' || c == '\t' { ' ' } else { c });
    chars.filter(|c| !c.is_control() && !is_hidden(*c)).collect()
}

/// Removes all control characters except newlines and tabs. Messages and names can come from
/// containers and workers, which must not control the terminal.
pub(crate) fn strip_controls(text: &str) -> String {
    text.chars().filter(|c| !c.is_control() || matches!(c, '\n' | '\t')).collect()
}

/// Formats a count with its noun, such as `1 task` or `2 tasks`.
pub(crate) fn counted<T: std::fmt::Display + PartialEq + From<u8>>(count: T, noun: &str) -> String {
    format!("{count} {noun}{}", if count == T::from(1) { "" } else { "s" })
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Formats one line for each name and its value.
pub(crate) fn fields(lines: &[(&str, String)]) -> String {
    let width = lines.iter().map(|(name, _)| name.len() + 1).fold(12, usize::max);
    lines.iter().map(|(name, value)| format!("{name:<width$}{}\n", sanitize(value))).collect()
}

/// Formats a changed setting. Hidden values are equal.
pub(crate) fn field_change(FieldChange { field, from, to }: &FieldChange) -> String {
    let [from, to] = [from, to].map(|value| if value.is_empty() { "none" } else { value.as_str() });
    if from == to { format!("{field}: changed") } else { format!("{field}: {from} -> {to}") }
}

/// Number of spaces between columns.
const GAP: usize = 3;
/// Minimum width to which a column is truncated.
const COLUMN_MIN: usize = 8;

/// Formats a table. If it is wider than the terminal, the widest columns are truncated.
pub(crate) fn table(headings: &[&str], rows: &[Vec<String>]) -> String {
    // Ignore the terminal width in tests, so that results do not depend on it.
    let most =
        terminal_size(std::io::stdout()).filter(|_| !cfg!(test)).map(|(columns, _)| usize::from(columns));
    table_with_max_width(headings, rows, most.unwrap_or(usize::MAX))
}

/// Formats a table without truncating any cell.
pub(crate) fn untruncated_table(headings: &[&str], rows: &[Vec<String>]) -> String {
    table_with_max_width(headings, rows, usize::MAX)
}

fn table_with_max_width(headings: &[&str], rows: &[Vec<String>], most: usize) -> String {
    let rows: Vec<Vec<String>> =
        rows.iter().map(|row| row.iter().map(|cell| sanitize(cell)).collect()).collect();
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count());
        cells.chain([headings[column].len()]).max().unwrap_or_default()
    };
    let mut widths: Vec<usize> = (0..headings.len()).map(width).collect();
    while widths.iter().sum::<usize>() + GAP * widths.len().saturating_sub(1) > most {
        let Some(widest) = widths.iter_mut().max().filter(|widest| **widest > COLUMN_MIN) else { break };
        *widest -= 1;
    }
    let mut out = String::new();
    let mut line = |cells: &mut dyn Iterator<Item = &str>| {
        let mut text = String::new();
        for (cell, width) in cells.zip(&widths) {
            if cell.chars().count() > *width {
                let kept: String = cell.chars().take(width - 1).collect();
                let _ = write!(text, "{kept}…   ");
            } else {
                let _ = write!(text, "{cell:<width$}   ");
            }
        }
        out.push_str(text.trim_end());
        out.push('\n');
    };
    line(&mut headings.iter().copied());
    for row in &rows {
        line(&mut row.iter().map(String::as_str));
    }
    out
}

/// Formats a value as indented JSON.
pub(crate) fn json(value: &impl serde::Serialize) -> String {
    let text = serde_json::to_string_pretty(value).unwrap_or_default();
    // JSON allows DEL and C1 controls in strings. Escape them, or `print` would remove them.
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() && c != '\n' {
            let _ = write!(escaped, "\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Whether `print` is suppressed.
static IS_MUTED: AtomicBool = AtomicBool::new(false);

/// Suppresses or restores output. Dry runs use this, because commands report changes as if they had
/// been made.
pub(crate) fn mute(is_muted: bool) {
    IS_MUTED.store(is_muted, Ordering::Relaxed);
}

/// Prints to stdout with a trailing newline and without control characters, unless output is muted.
/// Ignores write errors, such as a closed pipe.
pub fn print(text: &str) {
    print_verbatim(&strip_controls(text));
}

/// Like [`print()`], but keeps control characters. Untrusted parts of `text` must be sanitized.
pub(crate) fn print_verbatim(text: &str) {
    use std::io::Write as _;
    if IS_MUTED.load(Ordering::Relaxed) {
        return;
    }
    let mut out = std::io::stdout().lock();
    let _ = out
        .write_all(text.as_bytes())
        .and_then(|()| if text.ends_with('\n') { Ok(()) } else { out.write_all(b"\n") });
}

/// Formats an RFC 3339 timestamp as an age such as `5 minutes ago`.
pub(crate) fn age(stamp: &str, now: OffsetDateTime) -> String {
    match OffsetDateTime::parse(stamp, &Rfc3339) {
        Ok(then) => {
            let seconds = (now - then).whole_seconds().max(0);
            if seconds < 1 { "just now".into() } else { format!("{} ago", span(seconds)) }
        }
        Err(_) => String::new(),
    }
}

/// Formats a future RFC 3339 timestamp as a time such as `in 5 minutes`.
pub(crate) fn time_until(stamp: &str, now: OffsetDateTime) -> String {
    let Ok(then) = OffsetDateTime::parse(stamp, &Rfc3339) else { return String::new() };
    let seconds = (then - now).whole_seconds().max(0);

    // Rounding down would turn a new period of 3 days into 2.
    let (size, unit) = time_unit(seconds);
    format!("in {}", counted((seconds + size / 2) / size, unit))
}

/// Asks whether to continue.
///
/// # Errors
/// Returns an error unless a user at a terminal agrees.
pub(crate) fn confirm(question: &str) -> Outcome {
    if !std::io::stdin().is_terminal() {
        return Err(CliError::Usage(
            "confirmation is required: run the command in a terminal, or pass --yes".into(),
        ));
    }
    let mut reply = String::new();
    write!(std::io::stderr(), "{question}\nContinue? [y/N] ")
        .and_then(|()| std::io::stdin().read_line(&mut reply))
        .map_err(CliError::failed)?;
    match reply.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CliError::failed("cancelled: nothing was changed")),
    }
}

/// Formats an RFC 3339 timestamp as a short age such as `5 min`, for narrow columns.
pub(crate) fn short_age(stamp: &str, now: OffsetDateTime) -> String {
    let Ok(then) = OffsetDateTime::parse(stamp, &Rfc3339) else { return String::new() };
    match (now - then).whole_seconds().max(0) {
        seconds @ 0..=119 => format!("{seconds} s"),
        seconds @ 120..=7199 => format!("{} min", seconds / 60),
        seconds @ 7200..=172_799 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

fn span(seconds: i64) -> String {
    let (size, unit) = time_unit(seconds);
    counted(seconds / size, unit)
}

/// Returns the length in seconds and the name of the unit in which a period is shown.
const fn time_unit(seconds: i64) -> (i64, &'static str) {
    match seconds {
        0..=119 => (1, "second"),
        120..=7199 => (60, "minute"),
        7200..=172_799 => (3600, "hour"),
        _ => (86_400, "day"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untrusted_text_cannot_control_the_terminal_or_forge_rows() {
        let hostile = "a\x1b]0;b\x07\u{9b}\r\nc";
        assert_eq!(untruncated_table(&["NAME"], &[vec![hostile.into()]]), "NAME\na]0;b c\n");
        assert_eq!(strip_controls(hostile), "a]0;b\nc");
        let printed = strip_controls(&json(&hostile));
        assert_eq!(serde_json::from_str::<String>(&printed).unwrap(), hostile);
    }

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let out =
            table(&["ID", "NAME"], &[vec!["1".into(), "web".into()], vec!["12345".into(), String::new()]]);
        assert_eq!(out, "ID      NAME\n1       web\n12345\n");
    }

    #[test]
    fn narrow_terminal_truncates_widest_columns() {
        let rows = [vec!["1".repeat(12), "a long reason ".repeat(9)]];
        let out = table_with_max_width(&["ID", "ERROR"], &rows, 40);
        assert!(out.lines().all(|line| line.chars().count() <= 40) && out.contains(&"1".repeat(12)), "{out}");
        assert!(table_with_max_width(&["ID", "ERROR"], &rows, 3).contains("1111111…"));
    }

    #[test]
    fn remaining_time_is_rounded_to_the_nearest_unit() {
        let now = OffsetDateTime::parse("2026-01-01T00:00:05Z", &Rfc3339).unwrap();

        assert_eq!(time_until("2026-01-04T00:00:00Z", now), "in 3 days");
        assert_eq!(time_until("2026-01-03T01:00:00Z", now), "in 2 days");
    }

    #[test]
    fn age_uses_largest_fitting_unit() {
        let now =
            OffsetDateTime::parse("2026-01-02T00:00:00Z", &Rfc3339).expect("the timestamp should parse");
        for (stamp, expected) in [
            ("2026-01-02T00:00:00.5Z", "just now"),
            ("2026-01-01T23:59:59Z", "1 second ago"),
            ("2026-01-01T23:49:59.123456789Z", "10 minutes ago"),
            ("2026-01-01T00:00:00Z", "24 hours ago"),
            ("2025-12-01T00:00:00Z", "32 days ago"),
            ("nonsense", ""),
        ] {
            assert_eq!(age(stamp, now), expected, "{stamp}");
        }
    }
}
