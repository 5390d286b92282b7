//! Rendering tests for `shoal top` at various terminal sizes.

use std::ops::ControlFlow;

use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::buffer::Buffer;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use ratatui::style::{Color, Modifier};
use serde_json::{Value, json};

use super::overview::plain_text;
use super::view::View;
use crate::error::CliError;

fn cluster() -> Value {
    let gauge = |name: &str, percent: u64| json!({"Name": name, "Percent": percent});
    let gauges = [gauge("CPU", 25), gauge("memory", 85), gauge("disk", 97)];
    json!({
        "Leader": "host1",
        "Problems": [{"Severity": "warning", "Kind": "node", "Name": "host2", "Message": "is down"}],
        "OmittedProblems": 3,
        "PendingTasks": {"db": {"waiting": [2]}},
        "Nodes": [
            {"Name": "host2", "State": "down", "Role": "worker", "Gauges": [], "Tasks": {}},
            {"Name": "host1", "State": "ready", "Role": "leader", "Gauges": gauges,
             "Tasks": {"agent": {"running": [0]}, "web": {"failed": [3], "running": [1, 2]}}},
        ],
        "Services": [{"Name": "web", "Replicas": "2/3", "Degraded": true, "Cpu": 0.5, "Memory": 1e9, "Status": "updating"}],
    })
}

fn shown(found: &Value, columns: usize) -> String {
    plain_text(&serde_json::from_value(found.clone()).unwrap(), columns)
}

fn view(overview: Value, use_color: bool) -> View {
    View::new(serde_json::from_value(overview).unwrap(), use_color)
}

fn draw(view: &mut View, columns: u16, rows: u16) -> Buffer {
    let mut terminal = Terminal::new(TestBackend::new(columns, rows)).unwrap();
    terminal.draw(|frame| view.draw(frame)).unwrap();
    terminal.backend().buffer().clone()
}

/// Draws the view and returns the text of each row.
fn screen(view: &mut View, columns: u16, rows: u16) -> Vec<String> {
    let buffer = draw(view, columns, rows);
    let row = |y| (0..columns).map(|x| buffer[(x, y)].symbol()).collect::<String>().trim_end().to_owned();
    (0..rows).map(row).collect()
}

#[test]
fn view_shows_summary_problems_nodes_and_services() {
    let text = shown(&cluster(), 100);
    let expected = "\
1 of 2 nodes ready · 3 of 5 tasks running · 1 service · 0.50 CPUs, 954 MB in use · leader host1

PROBLEMS
! warning  host2 is down
  … and 3 more

NODES   tasks: ● running  ○ starting  ✕ failed  ! unhealthy  ◌ stopping  ✓ done
○ waiting for a node
    ○db.2
✕ host2  down   worker
● host1  ready  leader   cpu  ███░░░░░░░░░  25%  mem  ██████████░░  85%  disk ███████████░  97%
    ●agent  ✕web.3  ●web.1  ●web.2

  SERVICES  RUNNING  CPU         MEMORY
! web       2/3      0.50        954 MB  updating
";
    assert_eq!(text, expected, "{text}");
}

#[test]
fn screen_matches_plain_output() {
    let mut view = view(cluster(), true);
    for columns in [100, 60, 20] {
        let rows = screen(&mut view, columns, 30);
        assert_eq!(rows[..29].join("\n").trim_end(), shown(&cluster(), columns.into()).trim_end());
        assert_eq!(rows[29], "q quit");
    }
}

#[test]
fn view_fits_any_terminal_size_without_panic() {
    let mut view = view(cluster(), true);
    for columns in 0..130u16 {
        let text = shown(&cluster(), columns.into());
        assert!(text.lines().all(|line| line.chars().count() <= usize::from(columns)), "{columns}: {text}");
    }
    for columns in [0, 1, 2, 3, 10, 40, 129] {
        for rows in 0..20 {
            let _ = view.handle_key(KeyCode::End.into());
            assert_eq!(draw(&mut view, columns, rows).area.height, rows);
        }
    }
    for sparse in [json!({}), json!({"Nodes": [{}], "Services": [{}], "Problems": [{}]})] {
        shown(&sparse, 80);
    }
}

#[test]
fn colors_are_used_only_when_enabled() {
    let colored = draw(&mut view(cluster(), true), 100, 30);
    let down = &colored[(0, 9)];
    assert_eq!((down.symbol(), down.fg, down.modifier), ("✕", Color::Red, Modifier::BOLD));
    let plain = draw(&mut view(cluster(), false), 100, 30);
    assert!(plain.content.iter().all(|cell| cell.fg == Color::Reset && cell.modifier.is_empty()));
}

#[test]
fn untrusted_text_cannot_control_terminal() {
    let evil = "\x1b]0;owned\x07\x1b[2J\r\u{9b}5m\u{202e}";
    let found = json!({
        "Leader": evil,
        "Problems": [{"Severity": evil, "Kind": evil, "Name": evil, "Message": evil}],
        "PendingTasks": {evil: {evil: [1]}},
        "Nodes": [{"Name": evil, "State": evil, "Role": evil, "Gauges": [{"Name": evil}], "Tasks": {evil: {evil: [0]}}}],
        "Services": [{"Name": evil, "Replicas": evil, "Status": evil}],
    });
    let plain = shown(&found, 200).replace('\n', "");
    let mut view = view(found, true);
    view.update(Err(CliError::failed(evil)));
    for text in [plain, screen(&mut view, 200, 50).concat()] {
        assert!(
            text.contains("owned") && !text.contains(|c: char| c.is_control() || c == '\u{202e}'),
            "{text:?}"
        );
    }
}

#[test]
fn large_cluster_is_summarized_with_failures_first() {
    let slots = |range: std::ops::Range<u64>| range.collect::<Vec<_>>();
    let node = |n: usize| {
        let failed = if n == 7 { slots(41..42) } else { Vec::new() };
        let tasks =
            json!({"api": {"running": slots(1..30)}, "web": {"failed": failed, "running": slots(1..12)}});
        let gauges = [json!({"Name": "CPU", "Percent": 40}), json!({"Name": "memory", "Percent": 100})];
        json!({"Name": format!("host{n}"), "State": "ready", "Gauges": gauges, "Tasks": tasks})
    };
    let found = json!({"Leader": "host1", "Nodes": (0..500).map(node).collect::<Vec<_>>()});
    let text = shown(&found, 80);
    assert!(text.starts_with("500 of 500 nodes ready · 20000 of 20001 tasks running"), "{text}");
    assert!(text.contains("\n    ✕web×1  ●api×29  ●web×11\n"), "{text}");
    assert!(text.contains("\n● host0    40% 100%   40   ● host1    40% 100%   40   ● host2 "), "{text}");
    assert!(text.lines().count() < 180, "{text}");
}

#[test]
fn long_view_scrolls_below_summary() {
    let mut view = view(cluster(), true);
    let _ = view.handle_key(KeyCode::End.into());
    let rows = screen(&mut view, 100, 6);
    assert!(rows[0].starts_with("1 of 2 nodes") && rows[4].starts_with("! web"), "{rows:?}");
    assert!(rows[5].ends_with("lines 11 to 14 of 14"), "{rows:?}");
}

#[test]
fn keys_scroll_by_line_or_page_and_quit() {
    use KeyCode::{Char, Down, End, Home, PageDown, PageUp, Up};
    let mut view = view(cluster(), true);
    let steps = [
        (Up, 1),
        (Down, 2),
        (PageDown, 5),
        (Char('c'), 5),
        (End, 11),
        (Down, 11),
        (PageUp, 8),
        (Up, 7),
        (Home, 1),
    ];
    for (key, first_line) in steps {
        assert_eq!(view.handle_key(key.into()), ControlFlow::Continue(()));
        let status = screen(&mut view, 100, 6).remove(5);
        assert!(status.contains(&format!("lines {first_line} to")), "{key}: {status}");
    }
    for key in [Char('q').into(), KeyEvent::new(Char('c'), KeyModifiers::CONTROL)] {
        assert_eq!(view.handle_key(key), ControlFlow::Break(()));
    }
}

#[test]
fn failed_refresh_keeps_data_until_next_success() {
    let mut view = view(cluster(), true);
    view.update(Err(CliError::failed("connection refused")));
    let rows = screen(&mut view, 100, 30);
    assert!(rows[0].starts_with("1 of 2 nodes"), "{rows:?}");
    assert_eq!(rows[29], "✕ out of date: connection refused");
    view.update(Ok(shoal_api_types::v1::Overview::default()));
    let rows = screen(&mut view, 100, 30);
    assert!(rows[0].starts_with("0 of 0 nodes") && rows[29] == "q quit", "{rows:?}");
}
