//! Emulates a container's terminal. The output is untrusted, so memory use is bounded by the screen
//! size. The daemon runs this in a [child process](super::emulator).

use std::collections::BTreeMap;
use std::sync::Arc;

use alacritty_terminal::event::{Event, EventListener};
use alacritty_terminal::grid::Dimensions;
use alacritty_terminal::index::{Column, Line};
use alacritty_terminal::term::cell::{Cell, Flags};
use alacritty_terminal::term::{Config, Term, TermMode};
use alacritty_terminal::vte::ansi::{self, Color, Handler, NamedColor, Processor};
use parking_lot::Mutex;

/// Maximum number of combining characters per cell.
const COMBINING_CHARS_MAX: usize = 4;
/// Maximum size of the pending responses to terminal queries.
const RESPONSE_BYTES_MAX: usize = 4 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) rows: u16,
    pub(crate) columns: u16,
}

impl Size {
    pub(crate) const MIN: Self = Self { rows: 5, columns: 20 };
    pub(crate) const MAX: Self = Self { rows: 100, columns: 250 };
}

/// One screen row, as pairs of text and its CSS classes.
type Row = Vec<(String, String)>;

impl Dimensions for Size {
    fn total_lines(&self) -> usize {
        self.screen_lines()
    }

    fn screen_lines(&self) -> usize {
        self.rows.into()
    }

    fn columns(&self) -> usize {
        self.columns.into()
    }
}

/// Collects the terminal's responses to queries, such as cursor position reports.
#[derive(Debug, Clone, Default)]
struct Responses(Arc<Mutex<String>>);

impl EventListener for Responses {
    fn send_event(&self, event: Event) {
        if let Event::PtyWrite(text) = event {
            let mut responses = self.0.lock();
            if responses.len() + text.len() <= RESPONSE_BYTES_MAX {
                responses.push_str(&text);
            }
        }
    }
}

/// Removes the contents of OSC escape sequences (titles, links, clipboard). The dashboard does not
/// use them, and the terminal parser would buffer them without a size limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OscFilter {
    Outside,
    Escape,
    Inside,
}

impl OscFilter {
    /// Returns whether to pass `byte` on. The state transitions must match those of the parser.
    fn keeps(&mut self, byte: u8) -> bool {
        let before = *self;
        *self = match (before, byte) {
            (_, 0x1b) => Self::Escape,
            (_, 0x18 | 0x1a) | (Self::Inside, 0x07) => Self::Outside,
            (Self::Escape, b']') => Self::Inside,
            (Self::Escape, 0x20..=0x7e) => Self::Outside,
            _ => before,
        };
        (before, *self) != (Self::Inside, Self::Inside)
    }
}

/// Wraps the emulator to limit the work that untrusted output can cause. Forwards the operations
/// that the dashboard needs and ignores all others.
struct Limited<'a> {
    term: &'a mut Term<Responses>,
    /// Remaining budget of printed characters. One short sequence can repeat a character 65,535
    /// times.
    characters: usize,
}

macro_rules! delegate {
    ($($name:ident($($argument:ident: $type:ty),*);)*) => {
        $(fn $name(&mut self, $($argument: $type),*) { self.term.$name($($argument),*); })*
    };
}

impl Handler for Limited<'_> {
    fn input(&mut self, character: char) {
        let Some(left) = self.characters.checked_sub(1) else { return };
        self.characters = left;
        self.term.input(character);
        if character.is_ascii() {
            return;
        }
        // A combining character is stored in the cursor's cell or in one of the two before it.
        let cursor = self.term.grid().cursor.point;
        for column in cursor.column.0.saturating_sub(2)..=cursor.column.0 {
            let cell = &mut self.term.grid_mut()[cursor.line][Column(column)];
            if let Some(accents) = cell.zerowidth().filter(|accents| accents.len() > COMBINING_CHARS_MAX) {
                let kept = accents[..COMBINING_CHARS_MAX].to_vec();
                cell.extra = None;
                kept.into_iter().for_each(|accent| cell.push_zerowidth(accent));
            }
        }
    }

    fn put_tab(&mut self, count: u16) {
        self.term.put_tab(count.min(Size::MAX.columns));
    }

    fn move_backward_tabs(&mut self, count: u16) {
        self.term.move_backward_tabs(count.min(Size::MAX.columns));
    }

    delegate! {
        goto(line: i32, column: usize); goto_line(line: i32); goto_col(column: usize);
        move_up(rows: usize); move_down(rows: usize); move_forward(columns: usize); move_backward(columns: usize);
        move_up_and_cr(rows: usize); move_down_and_cr(rows: usize); move_forward_tabs(count: u16);
        backspace(); carriage_return(); linefeed(); newline(); reverse_index();
        save_cursor_position(); restore_cursor_position();
        scroll_up(rows: usize); scroll_down(rows: usize); set_scrolling_region(top: usize, bottom: Option<usize>);
        insert_blank(count: usize); insert_blank_lines(count: usize);
        erase_chars(count: usize); delete_chars(count: usize); delete_lines(count: usize);
        clear_line(mode: ansi::LineClearMode); clear_screen(mode: ansi::ClearMode); reset_state();
        set_horizontal_tabstop(); clear_tabs(mode: ansi::TabulationClearMode);
        terminal_attribute(attribute: ansi::Attr);
        set_mode(mode: ansi::Mode); unset_mode(mode: ansi::Mode); report_mode(mode: ansi::Mode);
        set_private_mode(mode: ansi::PrivateMode); unset_private_mode(mode: ansi::PrivateMode);
        report_private_mode(mode: ansi::PrivateMode);
        set_active_charset(index: ansi::CharsetIndex);
        configure_charset(index: ansi::CharsetIndex, charset: ansi::StandardCharset);
        identify_terminal(intermediate: Option<char>); device_status(kind: usize); text_area_size_chars();
    }
}

pub(crate) struct Terminal {
    term: Term<Responses>,
    parser: Processor,
    responses: Responses,
    filter: OscFilter,
    /// The rows last sent to the browser.
    shown: Vec<Row>,
}

impl Terminal {
    pub(crate) fn new(size: Size) -> Self {
        let (config, responses) =
            (Config { scrolling_history: 0, ..Config::default() }, Responses::default());
        Self {
            term: Term::new(config, &size, responses.clone()),
            parser: Processor::new(),
            responses,
            filter: OscFilter::Outside,
            shown: vec![Row::new(); size.rows.into()],
        }
    }

    /// Processes a chunk of the program's output. Returns the terminal's responses to its queries.
    pub(crate) fn process(&mut self, output: &[u8]) -> String {
        let output: Vec<u8> = output.iter().copied().filter(|byte| self.filter.keeps(*byte)).collect();
        // The budget covers the chunk itself plus two full screens of repeated characters.
        let characters = output.len() + 2 * self.term.columns() * self.term.screen_lines();
        let mut handler = Limited { term: &mut self.term, characters };
        self.parser.advance(&mut handler, &output);
        // End any synchronized update (mode 2026), because the parser buffers output until the
        // program ends it, which may never happen.
        self.parser.stop_sync(&mut handler);
        std::mem::take(&mut self.responses.0.lock())
    }

    /// Returns the rows that changed since the last call, by row number.
    pub(crate) fn changes(&mut self) -> BTreeMap<usize, &Row> {
        let mut changed = Vec::new();
        for number in 0..self.shown.len() {
            let row = self.row(number);
            if self.shown[number] != row {
                self.shown[number] = row;
                changed.push(number);
            }
        }
        changed.into_iter().map(|number| (number, &self.shown[number])).collect()
    }

    fn row(&self, number: usize) -> Row {
        let grid = self.term.grid();
        let line = Line(i32::try_from(number).unwrap_or_default());
        let has_cursor = self.term.mode().contains(TermMode::SHOW_CURSOR) && grid.cursor.point.line == line;
        let mut runs = Row::new();
        for column in (0..self.term.columns()).map(Column) {
            let cell = &grid[line][column];
            if cell.flags.intersects(Flags::WIDE_CHAR_SPACER | Flags::LEADING_WIDE_CHAR_SPACER) {
                continue;
            }
            let classes = classes(cell, has_cursor && grid.cursor.point.column == column);
            let text = [if cell.c.is_control() { ' ' } else { cell.c }];
            let text = text.into_iter().chain(cell.zerowidth().into_iter().flatten().copied());
            match runs.last_mut() {
                Some((known, run_classes)) if *run_classes == classes => known.extend(text),
                _ => runs.push((text.collect(), classes)),
            }
        }
        // Trim unstyled trailing spaces.
        if let Some((text, classes)) = runs.last_mut()
            && classes.is_empty()
        {
            text.truncate(text.trim_end().len());
        }
        runs
    }
}

fn classes(cell: &Cell, is_cursor: bool) -> String {
    let (mut fg, mut bg) = (color(cell.fg), color(cell.bg));
    if cell.flags.contains(Flags::INVERSE) {
        (fg, bg) = (Some(bg.unwrap_or(0)), Some(fg.unwrap_or(7)));
    }
    let named = |is: bool, name: &str| is.then(|| name.to_owned());
    let all = [
        named(is_cursor, "cursor"),
        named(cell.flags.contains(Flags::BOLD), "bold"),
        named(cell.flags.intersects(Flags::ALL_UNDERLINES), "underline"),
        fg.map(|fg| format!("fg{fg}")),
        bg.map(|bg| format!("bg{bg}")),
    ];
    all.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

/// Maps a color to the dashboard's 16-color palette. Returns `None` for the default color.
fn color(color: Color) -> Option<u8> {
    let (red, green, blue) = match color {
        Color::Named(name) if (name as usize) < 16 => return u8::try_from(name as usize).ok(),
        Color::Named(name) => {
            let dim = (name as usize).checked_sub(NamedColor::DimBlack as usize).filter(|dim| *dim < 8);
            return dim.and_then(|dim| u8::try_from(dim).ok());
        }
        Color::Indexed(known @ 0..16) => return Some(known),
        Color::Indexed(grey @ 232..) => {
            let light = (grey - 232) * 10 + 8;
            (light, light, light)
        }
        Color::Indexed(cube) => {
            let part = |step: u8| if step == 0 { 0 } else { step * 40 + 55 };
            let cube = cube - 16;
            (part(cube / 36), part(cube / 6 % 6), part(cube % 6))
        }
        Color::Spec(color) => (color.r, color.g, color.b),
    };
    let bright = if red.max(green).max(blue) > 191 { 8 } else { 0 };
    let has = |part: u8, bit: u8| if part > 95 { bit } else { 0 };
    Some(bright + has(red, 1) + has(green, 2) + has(blue, 4))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn terminal(rows: u16, columns: u16) -> Terminal {
        Terminal::new(Size { rows, columns })
    }

    #[test]
    fn only_changed_rows_are_sent_as_styled_runs() {
        let mut terminal = terminal(3, 10);
        assert_eq!(terminal.changes().len(), 3);
        terminal.process(b"\x1b[?25l\x1b[1;31mred\x1b[0m <b>");
        assert_eq!(json!(terminal.changes()), json!({ "0": [["red", "bold fg1"], [" <b>", ""]] }));
        terminal.process(b"\r\n\x1b[7mx\x1b[0m\x1b[?25h");
        let changes = json!(terminal.changes());
        assert_eq!(changes, json!({ "1": [["x", "fg0 bg7"], [" ", "cursor"], ["", ""]] }));
        assert!(terminal.changes().is_empty());
        assert_eq!(terminal.process(b"\x1b[6n"), "\x1b[2;2R", "expected a cursor position report");
    }

    #[test]
    fn extended_colors_map_to_16_color_palette() {
        let mapped =
            [Color::Indexed(196), Color::Indexed(255), Color::Named(NamedColor::DimGreen)].map(color);
        assert_eq!(mapped, [Some(9), Some(15), Some(2)]);
    }

    #[test]
    fn combining_characters_are_limited_per_cell() {
        let mut terminal = terminal(3, 10);
        terminal.process("e\u{301}\x1b[65535b\r\n".as_bytes());
        terminal.process("你\u{301}\x1b[65535b\r\n".as_bytes());
        for line in [0, 1] {
            let cell = &terminal.term.grid()[Line(line)][Column(0)];
            assert_eq!(cell.zerowidth().map(<[char]>::len), Some(COMBINING_CHARS_MAX));
        }
    }

    #[test]
    fn osc_sequences_are_dropped_and_repeats_are_expanded() {
        let mut terminal = terminal(1, 20);
        terminal.process(b"\x1b[?25la\x1b]0;title\x07b\x1b\x01]8;;link\x1b\\c]d\x1b[2b");
        assert_eq!(json!(terminal.changes()), json!({ "0": [["abc]ddd", ""]] }));
    }
}
