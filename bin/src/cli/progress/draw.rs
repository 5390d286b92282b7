//! Showing progress: lines redrawn in place on a terminal, plain lines elsewhere.

use std::cell::RefCell;
use std::io::{IsTerminal as _, Write as _};
use std::rc::Rc;

use super::view::View;
use crate::cli::output::{self, terminal_size};

/// With more slots than this one bar stands for all.
const SLOT_LINES_MAX: usize = 20;
/// Leaves room for the reason on a terminal of 80 columns.
const BAR_WIDTH: usize = 20;

/// Where progress goes.
pub(crate) enum Draw {
    Quiet,
    /// To a terminal; so many lines are to be overwritten.
    Live(usize),
    /// To anything else; the last line, so that it is not repeated.
    Plain(String),
    /// To a terminal, as one line of several.
    Row(Board, usize),
}

/// Several services on one terminal, a line each.
#[derive(Debug, Clone)]
pub(crate) struct Board(Rc<RefCell<Rows>>);

#[derive(Debug)]
struct Rows {
    quiet: bool,
    lines: Vec<String>,
    /// So many lines are to be overwritten.
    drawn: usize,
}

impl Rows {
    fn draw(&mut self) {
        let lines: Vec<String> = self.lines.iter().filter(|line| !line.is_empty()).cloned().collect();
        self.drawn = redraw(self.drawn, &lines);
    }
}

impl Board {
    pub(crate) fn new(quiet: bool) -> Self {
        Self(Rc::new(RefCell::new(Rows { quiet, lines: Vec::new(), drawn: 0 })))
    }

    /// A place for one more.
    pub(super) fn row(&self) -> Draw {
        let quiet = self.0.borrow().quiet;
        self.row_of(Draw::new(quiet))
    }

    fn row_of(&self, way: Draw) -> Draw {
        let Draw::Live(_) = way else { return way };
        let mut rows = self.0.borrow_mut();
        rows.lines.push(String::new());
        Draw::Row(self.clone(), rows.lines.len() - 1)
    }

    /// Print a result to stdout, above the progress if that is on a terminal.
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
        rows.lines[row] = line;
        rows.draw();
    }

    /// Prints a line to stderr, above the progress if that is on a terminal.
    pub(crate) fn above(&self, line: &str) {
        let mut rows = self.0.borrow_mut();
        if rows.drawn > 0 {
            redraw(rows.drawn, &[]);
            rows.drawn = 0;
        }
        say!("{line}");
        if !rows.lines.is_empty() {
            rows.draw();
        }
    }
}

impl Draw {
    /// Choose for stderr.
    pub(crate) fn new(quiet: bool) -> Self {
        if quiet {
            Self::Quiet
        } else if std::io::stderr().is_terminal() {
            Self::Live(0)
        } else {
            Self::Plain(String::new())
        }
    }

    /// Show how far it is.
    pub(crate) fn show(&mut self, name: &str, view: &View) {
        match self {
            Self::Quiet => {}
            Self::Live(before) => {
                let lines = lines(name, view);
                *before = redraw(*before, &lines);
            }
            Self::Plain(_) => self.say(&format!("{name}: {}", view.line())),
            Self::Row(board, row) => board.set(*row, format!("{name:<24} {}", view.line())),
        }
    }

    /// Print a line above the progress, which is drawn anew below it.
    pub(crate) fn print_above(&mut self, line: &str) {
        match self {
            Self::Quiet => {}
            Self::Live(before) => {
                redraw(*before, &[]);
                *before = 0;
                say!("{line}");
            }
            Self::Plain(_) => say!("{line}"),
            Self::Row(board, _) => board.above(line),
        }
    }

    /// Print a line unless it was the last; on a terminal it stays below what was drawn.
    pub(crate) fn say(&mut self, line: &str) {
        match self {
            Self::Quiet => {}
            Self::Live(before) => {
                *before = 0;
                say!("{line}");
            }
            Self::Row(board, _) => board.above(line),
            Self::Plain(last) => {
                if last != line {
                    say!("{line}");
                    line.clone_into(last);
                }
            }
        }
    }
}

fn lines(name: &str, view: &View) -> Vec<String> {
    let width = usize::try_from(view.wanted.max(1)).unwrap_or(usize::MAX);
    let full = usize::try_from(view.running).unwrap_or_default() * BAR_WIDTH / width;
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
        // Control characters in a container's message must not steer the terminal.
        let line: String = line.chars().filter(|c| !c.is_control()).take(columns).collect();
        text.push_str(&format!("\x1b[2K{line}\n"));
    }
    text.push_str("\x1b[J");
    let mut err = std::io::stderr().lock();
    let _ = err.write_all(text.as_bytes()).and_then(|()| err.flush());
    lines.len()
}

fn columns() -> usize {
    terminal_size(libc::STDERR_FILENO).map_or(100, |(columns, _)| usize::from(columns) - 1)
}

#[cfg(test)]
mod tests {
    use super::super::view::SlotView;
    use super::*;

    fn view(slots: usize) -> View {
        let slot =
            |i: usize| SlotView { name: i.to_string(), state: "pending".into(), why: "no node".into() };
        View { wanted: slots as u64, slots: (1..=slots).map(slot).collect(), ..View::default() }
    }

    #[test]
    fn several_services_share_a_terminal() {
        let board = Board::new(false);
        let mut rows = [board.row_of(Draw::Live(0)), board.row_of(Draw::Live(0))];
        rows[0].show("db", &view(1));
        board.print("created service web");
        rows[1].show("web", &view(2));
        rows[0].say("db: ended");
        let rows = board.0.borrow();
        assert!(rows.drawn == 2 && rows.lines[1].contains("0/2 running"), "{rows:?}");
    }

    #[test]
    fn few_slots_have_a_line_each_and_many_share_a_bar() {
        assert_eq!(lines("web", &view(6)).len(), 7);
        let many = lines("web", &view(60));
        assert_eq!(many.len(), 2);
        assert!(many[0].contains("0/60 running; 60 waiting: no node"), "{}", many[0]);
    }
}
