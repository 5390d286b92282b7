//! Progress output: redrawn in place on a terminal, and printed as plain lines otherwise.

use std::cell::RefCell;
use std::io::{IsTerminal as _, Write as _};
use std::rc::Rc;

use super::view::View;
use crate::output::{self, terminal_size};

/// Maximum number of slots that get their own line. Larger services get a summary.
const SLOT_LINES_MAX: usize = 20;
/// Width of the progress bar. It leaves space for the waiting reason on an 80-column terminal.
const BAR_WIDTH: usize = 20;

/// Destination of progress output.
pub(crate) enum ProgressOutput {
    Quiet,
    /// A terminal. Holds the number of lines to overwrite.
    Live(usize),
    /// Not a terminal. Holds the last line, to avoid repeating it.
    Plain(String),
    /// One row of a terminal display that is shared by several services.
    Row(ProgressDisplay, usize),
}

/// Progress display for several services, with one line each.
#[derive(Debug, Clone)]
pub(crate) struct ProgressDisplay(Rc<RefCell<Rows>>);

#[derive(Debug)]
struct Rows {
    quiet: bool,
    lines: Vec<String>,
    /// Number of lines to overwrite on the next redraw.
    drawn: usize,
}

impl Rows {
    fn draw(&mut self) {
        let lines: Vec<String> = self.lines.iter().filter(|line| !line.is_empty()).cloned().collect();
        self.drawn = redraw(self.drawn, &lines);
    }
}

impl ProgressDisplay {
    pub(crate) fn new(quiet: bool) -> Self {
        Self(Rc::new(RefCell::new(Rows { quiet, lines: Vec::new(), drawn: 0 })))
    }

    /// Adds a row for another service.
    pub(super) fn row(&self) -> ProgressOutput {
        let quiet = self.0.borrow().quiet;
        self.row_of(ProgressOutput::new(quiet))
    }

    fn row_of(&self, way: ProgressOutput) -> ProgressOutput {
        let ProgressOutput::Live(_) = way else { return way };
        let mut rows = self.0.borrow_mut();
        rows.lines.push(String::new());
        ProgressOutput::Row(self.clone(), rows.lines.len() - 1)
    }

    /// Prints a command result to stdout, above the progress display if there is one.
    pub(crate) fn print(&self, line: &str) {
        let mut rows = self.0.borrow_mut();
        if rows.drawn > 0 {
            redraw(rows.drawn, &[]);
            rows.drawn = 0;
        }
        output::print(line);
        if !rows.lines.is_empty() {
            rows.draw();
        }
    }

    fn set(&self, row: usize, line: String) {
        let mut rows = self.0.borrow_mut();
        if rows.lines[row] != line {
            rows.lines[row] = line;
            rows.draw();
        }
    }

    /// Erases all rows.
    pub(super) fn clear(&self) {
        let mut rows = self.0.borrow_mut();
        rows.lines.fill(String::new());
        if rows.drawn > 0 {
            rows.draw();
        }
    }

    /// Prints a line to stderr, above the progress display if there is one.
    pub(crate) fn above(&self, line: &str) {
        let mut rows = self.0.borrow_mut();
        if rows.drawn > 0 {
            redraw(rows.drawn, &[]);
            rows.drawn = 0;
        }
        print_status!("{line}");
        if !rows.lines.is_empty() {
            rows.draw();
        }
    }
}

impl ProgressOutput {
    /// Selects the output mode, depending on whether stderr is a terminal.
    pub(crate) fn new(quiet: bool) -> Self {
        if quiet {
            Self::Quiet
        } else if std::io::stderr().is_terminal() {
            Self::Live(0)
        } else {
            Self::Plain(String::new())
        }
    }

    /// Shows the current progress.
    pub(crate) fn show(&mut self, name: &str, view: &View) {
        match self {
            Self::Quiet => {}
            Self::Live(before) => {
                let lines = lines(name, view);
                *before = redraw(*before, &lines);
            }
            Self::Plain(_) | Self::Row(..) => self.show_line(name, Some(&view.line())),
        }
    }

    /// Shows progress that has one line. Without `text`, a row is hidden.
    pub(super) fn show_line(&mut self, name: &str, text: Option<&str>) {
        if let Self::Row(progress_display, row) = self {
            progress_display.set(*row, text.map(|text| format!("{name:<24} {text}")).unwrap_or_default());
        } else if let Some(text) = text {
            self.print_status(&format!("{name}: {text}"));
        }
    }

    /// Prints a line above the progress, which is then redrawn below it.
    pub(crate) fn print_above(&mut self, line: &str) {
        match self {
            Self::Quiet => {}
            Self::Live(before) => {
                redraw(*before, &[]);
                *before = 0;
                print_status!("{line}");
            }
            Self::Plain(_) => print_status!("{line}"),
            Self::Row(progress_display, _) => progress_display.above(line),
        }
    }

    /// Prints a status line. On a terminal, earlier progress is not overwritten. Without a
    /// terminal, a repeated line is skipped.
    pub(crate) fn print_status(&mut self, line: &str) {
        match self {
            Self::Quiet => {}
            Self::Live(before) => {
                *before = 0;
                print_status!("{line}");
            }
            Self::Row(progress_display, _) => progress_display.above(line),
            Self::Plain(last) => {
                if last != line {
                    print_status!("{line}");
                    line.clone_into(last);
                }
            }
        }
    }
}

fn lines(name: &str, view: &View) -> Vec<String> {
    let width = usize::try_from(view.wanted.max(1)).unwrap_or(usize::MAX);
    let full = usize::try_from(view.running + view.finished).unwrap_or_default() * BAR_WIDTH / width;
    let full = full.min(BAR_WIDTH);
    let mut out =
        vec![format!("{name}  [{}{}]  {}", "=".repeat(full), " ".repeat(BAR_WIDTH - full), view.line())];
    if view.slots.len() <= SLOT_LINES_MAX {
        out.extend(view.slots.iter().map(|slot| {
            let why = if slot.state == "running" { "" } else { slot.why.as_str() };
            format!("  {:<12} {:<10} {why}", slot.name, slot.state)
        }));
    } else {
        out.extend(view.reasons().iter().take(5).map(|(count, why)| format!("  {count:>6} × {why}")));
    }
    out
}

fn redraw(before: usize, lines: &[String]) -> usize {
    let columns = columns();
    let mut text = String::new();
    if before > 0 {
        text.push_str(&format!("\x1b[{before}A"));
    }
    for line in lines {
        // Strip control characters, so that a container's message cannot control the terminal.
        let line: String = output::sanitize(line).chars().take(columns).collect();
        text.push_str(&format!("\x1b[2K{line}\n"));
    }
    text.push_str("\x1b[J");
    let mut err = std::io::stderr().lock();
    let _ = err.write_all(text.as_bytes()).and_then(|()| err.flush());
    lines.len()
}

fn columns() -> usize {
    terminal_size(std::io::stderr()).map_or(100, |(columns, _)| usize::from(columns) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::progress::view::SlotView;

    fn view(slots: usize) -> View {
        let slot =
            |i: usize| SlotView { name: i.to_string(), state: "pending".into(), why: "no node".into() };
        View { wanted: slots as u64, slots: (1..=slots).map(slot).collect(), ..View::default() }
    }

    #[test]
    fn display_draws_one_row_per_service() {
        let progress_display = ProgressDisplay::new(false);
        let mut rows = [
            progress_display.row_of(ProgressOutput::Live(0)),
            progress_display.row_of(ProgressOutput::Live(0)),
        ];
        rows[0].show("db", &view(1));
        progress_display.print("created service web");
        rows[1].show("web", &view(2));
        rows[0].print_status("db: ended");
        let rows = progress_display.0.borrow();
        assert!(rows.drawn == 2 && rows.lines[1].contains("0/2 running"), "{rows:?}");
    }

    #[test]
    fn slot_lines_collapse_into_summary_for_large_services() {
        assert_eq!(lines("web", &view(6)).len(), 7);
        let many = lines("web", &view(60));
        assert_eq!(many.len(), 2);
        assert!(many[0].contains("0/60 running; 60 waiting: no node"), "{}", many[0]);
    }

    #[test]
    fn finished_job_has_a_full_bar() {
        let job = View { wanted: 4, finished: 4, ..View::default() };
        assert_eq!(lines("job", &job), ["job  [====================]  0/4 running, 4 finished"]);
    }
}
