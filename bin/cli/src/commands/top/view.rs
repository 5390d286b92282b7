//! The interactive view: a fixed summary, a scrolling body and a status line.

use std::ops::ControlFlow;

use ratatui::Frame;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Style;
use ratatui::text::Line;
use shoal_api_types::v1::Overview;

use super::overview;
use super::text::{BAD, FAINT, span};
use crate::error::Outcome;

pub(super) struct View {
    overview: Overview,
    use_color: bool,
    /// Error of the last refresh, if it failed.
    error: Option<String>,
    /// Index of the first visible line of the body. It is clamped when drawing.
    offset: usize,
    /// Height of the body in the last frame.
    height: usize,
    /// The terminal width and the lines that were laid out for it. Avoids a new layout of a large
    /// cluster for every key press.
    cache: Option<(u16, Vec<Line<'static>>)>,
}

impl View {
    pub(super) const fn new(overview: Overview, use_color: bool) -> Self {
        Self { overview, use_color, error: None, offset: 0, height: 0, cache: None }
    }

    /// Applies the result of a refresh. After an error, the last data stays visible, because the
    /// node may only be restarting.
    pub(super) fn update(&mut self, result: Outcome<Overview>) {
        match result {
            Ok(overview) => (self.overview, self.error, self.cache) = (overview, None, None),
            Err(error) => self.error = Some(error.to_string()),
        }
    }

    /// Scrolls the body, or returns `Break` if the key quits.
    pub(super) fn handle_key(&mut self, key: KeyEvent) -> ControlFlow<()> {
        // Keep one line of the previous page visible for context.
        let page = self.height.saturating_sub(1).max(1);
        self.offset = match key.code {
            KeyCode::Char('q') => return ControlFlow::Break(()),
            // In raw mode, Ctrl-C arrives as a key instead of a signal.
            KeyCode::Char('c') if key.modifiers == KeyModifiers::CONTROL => return ControlFlow::Break(()),
            KeyCode::Up => self.offset.saturating_sub(1),
            KeyCode::Down => self.offset.saturating_add(1),
            KeyCode::PageUp => self.offset.saturating_sub(page),
            KeyCode::PageDown => self.offset.saturating_add(page),
            KeyCode::Home => 0,
            KeyCode::End => usize::MAX,
            _ => self.offset,
        };
        ControlFlow::Continue(())
    }

    pub(super) fn draw(&mut self, frame: &mut Frame<'_>) {
        let area = frame.area();
        let [header, body, footer] =
            Layout::vertical([Constraint::Length(1), Constraint::Fill(1), Constraint::Length(1)]).areas(area);
        self.cache.take_if(|(width, _)| *width != area.width);
        let (_, lines) = self
            .cache
            .get_or_insert_with(|| (area.width, overview::lines(&self.overview, area.width.into())));
        let Some((summary, lines)) = lines.split_first() else { return };
        self.height = body.height.into();
        self.offset = self.offset.min(lines.len().saturating_sub(self.height));

        let status = match &self.error {
            Some(error) => span(BAD, format!("✕ out of date: {error}")),
            None if lines.len() > self.height => {
                let (first, last, total) = (self.offset + 1, self.offset + self.height, lines.len());
                span(FAINT, format!("q quit · ↑ ↓ PgUp PgDn scroll · lines {first} to {last} of {total}"))
            }
            None => span(FAINT, "q quit"),
        };
        draw_line(frame, summary, header);
        for (line, row) in lines[self.offset..].iter().zip(body.rows()) {
            draw_line(frame, line, row);
        }
        draw_line(frame, &status.into(), footer);
        if !self.use_color {
            frame.buffer_mut().set_style(area, Style::reset());
        }
    }
}

/// Draws a line, ending it with an ellipsis if it does not fit.
fn draw_line(frame: &mut Frame<'_>, line: &Line<'_>, row: Rect) {
    frame.render_widget(line, row);
    if !row.is_empty() && line.width() > usize::from(row.width) {
        frame.buffer_mut()[(row.right() - 1, row.y)].set_symbol("…");
    }
}
