//! Pictures of clusters, on terminals of all sizes.

use serde_json::{Value, json};

use super::*;

fn cluster() -> Value {
    let gauge = |name: &str, percent: u64| json!({"Name": name, "Percent": percent});
    let gauges = [gauge("processors", 25), gauge("memory", 85), gauge("disk", 97)];
    json!({
        "Leader": "host1",
        "Problems": [{"Severity": "warning", "Kind": "node", "Name": "host2", "Text": "is down"}],
        "ProblemsLeft": 3,
        "Waiting": {"db": {"waiting": [2]}},
        "Nodes": [
            {"Name": "host2", "State": "down", "Role": "worker", "Gauges": [], "Tasks": {}},
            {"Name": "host1", "State": "ready", "Role": "leader", "Gauges": gauges,
             "Tasks": {"agent": {"running": [0]}, "web": {"failed": [3], "running": [1, 2]}}},
        ],
        "Services": [{"Name": "web", "Count": "2/3", "IsShort": true, "Cpu": 0.5, "Memory": 1e9, "Note": "updating"}],
    })
}

fn shown(found: &Value, columns: usize) -> String {
    picture::picture(found, columns).iter().map(|line| line.paint(columns, false) + "\n").collect()
}

#[test]
fn a_picture_has_the_sum_then_problems_nodes_with_tasks_and_services() {
    let text = shown(&cluster(), 100);
    let expected = "\
1 of 2 nodes ready · 3 of 5 tasks running · 1 service · 0.50 processors, 954 MB in use · host1 leads

WRONG
! warning  host2 is down
  … and 3 more

NODES   tasks: ● running  ○ starting  ✕ failed  ! unhealthy  ◌ stopping  ✓ done
○ waiting for a node
    ○db.2
✕ host2  down   worker
● host1  ready  leader   cpu  ███░░░░░░░░░  25%  mem  ██████████░░  85%  disk ███████████░  97%
    ●agent  ✕web.3  ●web.1  ●web.2

  SERVICES  RUNNING  PROCESSORS  MEMORY
! web       2/3      0.50        954 MB  updating
";
    assert_eq!(text, expected, "{text}");
}

#[test]
fn no_line_is_wider_than_the_terminal_and_no_size_panics() {
    let mut view = View { found: cluster(), ..View::default() };
    for columns in 0..130 {
        let text = shown(&cluster(), columns);
        assert!(text.lines().all(|line| line.chars().count() <= columns), "{columns}: {text}");
        for rows in 0..20 {
            view.offset = rows * 3;
            assert_eq!(view.rows((columns, rows), false).len(), rows);
        }
    }
    for odd in [Value::Null, json!([]), json!({"Nodes": [1], "Services": [{"Name": 7}], "Waiting": 3})] {
        shown(&odd, 80);
    }
}

#[test]
fn colours_are_there_only_if_wanted_and_say_nothing_alone() {
    let mut view = View { found: cluster(), ..View::default() };
    assert!(view.rows((100, 30), true).concat().contains("\x1b[1;31m✕\x1b[0m"));
    assert!(!view.rows((100, 30), false).concat().contains('\x1b'));
}

#[test]
fn names_and_errors_of_strangers_do_not_steer_the_terminal() {
    let evil = "\x1b]0;owned\x07\x1b[2J\r\u{9b}5m\u{202e}";
    let found = json!({
        "Leader": evil,
        "Problems": [{"Severity": evil, "Kind": evil, "Name": evil, "Text": evil}],
        "Waiting": {evil: {evil: [1]}},
        "Nodes": [{"Name": evil, "State": evil, "Role": evil, "Gauges": [{"Name": evil}], "Tasks": {evil: {evil: [0]}}}],
        "Services": [{"Name": evil, "Count": evil, "Note": evil}],
    });
    let mut view = View { found, trouble: Some(evil.into()), ..View::default() };
    let text = view.rows((200, 50), false).concat();
    assert!(
        text.contains("owned") && !text.contains(|c: char| c.is_control() || c == '\u{202e}'),
        "{text:?}"
    );
}

#[test]
fn thousands_of_tasks_are_summed_up_and_what_fails_comes_first() {
    let slots = |range: std::ops::Range<u64>| range.collect::<Vec<_>>();
    let node = |n: usize| {
        let failed = if n == 7 { slots(41..42) } else { Vec::new() };
        let tasks =
            json!({"api": {"running": slots(1..30)}, "web": {"failed": failed, "running": slots(1..12)}});
        let gauges =
            [json!({"Name": "processors", "Percent": 40}), json!({"Name": "memory", "Percent": 100})];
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
fn a_picture_that_is_too_long_scrolls_below_the_sum() {
    let mut view = View { found: cluster(), offset: 99, ..View::default() };
    let rows = view.rows((100, 6), false);
    assert!(rows[0].starts_with("1 of 2 nodes") && rows[4].starts_with("! web"), "{rows:?}");
    assert!(rows[5].ends_with("lines 11 to 14 of 14"), "{rows:?}");
}
