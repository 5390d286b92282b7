//! Checks the packaged alert rules and Grafana dashboard. The scenario
//! `exported_metrics_match_reference_documentation` checks that nodes export their metrics.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};
use shoal_tests::prometheus::packaged_metrics;
use shoal_tests::{requirements, sh};

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/monitoring");
const RULES: &str = include_str!("../../packaging/monitoring/alerts.yml");
const RULE_TESTS: &str = include_str!("../../packaging/monitoring/alerts.test.yml");
const DASHBOARD: &str = include_str!("../../packaging/monitoring/grafana.json");
const REFERENCE: &str = include_str!("../../docs/reference/metrics.md");
const GUIDE: &str = include_str!("../../docs/operations/monitoring.md");

fn promtool(args: &[&str], file: &Path) -> Result<()> {
    let program = requirements::command("promtool", "prometheus")?;
    sh::run_checked(Command::new(program).args(args).arg(file), Duration::from_secs(120)).map(drop)
}

#[test]
#[ignore = "needs promtool"]
fn alert_rules_pass_their_promtool_tests() -> Result<()> {
    promtool(&["test", "rules"], &Path::new(DIRECTORY).join("alerts.test.yml"))
}

#[test]
fn every_alert_is_tested_and_documented() {
    let alerts: Vec<_> = RULES.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(!alerts.is_empty());
    for alert in alerts {
        assert!(RULE_TESTS.contains(&format!("alertname=\"{alert}\"")), "no test fires {alert}");
        assert!(GUIDE.contains(&format!("`{alert}`")), "docs/operations/monitoring.md lacks {alert}");
    }
}

#[test]
fn every_packaged_metric_is_in_the_reference() {
    let names = packaged_metrics();
    assert!(!names.is_empty());
    for name in names {
        let kinds = [("", "gauge"), ("_total", "counter"), ("_bucket", "histogram")];
        let is_listed = kinds.iter().any(|(suffix, kind)| {
            name.strip_suffix(suffix)
                .is_some_and(|family| REFERENCE.contains(&format!("| `{family}` | {kind} |")))
        });
        assert!(is_listed, "{name} is not a sample of a metric in docs/reference/metrics.md");
    }
}

#[test]
#[ignore = "needs promtool"]
fn dashboard_queries_are_valid_promql() -> Result<()> {
    let dashboard: Value = serde_json::from_str(DASHBOARD)?;
    let panels = dashboard["panels"].as_array().into_iter().flatten();
    let queries = panels.filter_map(|panel| panel["targets"].as_array()).flatten();
    let rules: Vec<_> = (0..)
        .zip(queries.filter_map(|target| target["expr"].as_str()))
        .map(|(number, query)| json!({"record": format!("query{number}"), "expr": query.replace("$__rate_interval", "1m")}))
        .collect();
    assert!(!rules.is_empty());
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(file.path(), json!({"groups": [{"name": "dashboard", "rules": rules}]}).to_string())?;
    promtool(&["check", "rules"], file.path())
}
