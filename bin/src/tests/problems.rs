//! Checks that every kind of problem reaches every output, through the code that renders it.
//! The daemon must not depend on the CLI, so `every_kind_reaches_every_output_of_the_cli` in the
//! API's package covers `shoal top` and `shoal doctor`.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::registry::Registry;
use shoal_api::ServeOptions;
use shoal_control::notify::{Batch, Message, Notifier, Observation};
use shoal_model::Timestamp;
use shoal_model::problems::{Problem, ProblemKind, Severity, reference_page};
use shoal_state::notifications::{NotificationWrite, Target};
use shoal_state::testkit::Cluster;

use super::fake::{Fake, OWN};
use super::harness::Server;
use super::problem_samples::{assert_shown, sample};
use crate::notify::webhook_body;

/// Returns the message to a target with `--all`, after `problem` has lasted for its kind's delay.
fn notification(problem: &Problem) -> Message {
    let target = Target { name: "ops".into(), gets_all: true, ..Target::default() };
    let mut cluster = Cluster::at(Timestamp(0));
    cluster.write(NotificationWrite::AddTarget(target.clone()).into());

    let mut notifier = Notifier::default();
    for _ in 0..=problem.kind.declaration().delay.as_secs() {
        let observe = || Observation { problems: vec![problem.clone()], ..Observation::default() };
        for write in notifier.decide(&cluster.state, observe, cluster.now) {
            cluster.write(write.into());
        }
        cluster.pass(std::time::Duration::from_secs(1));
    }

    let outbox = &cluster.state.notifications().outboxes["ops"];
    Batch::next(&cluster.state, &target, outbox, OWN, &notifier).message
}

#[derive(Debug)]
struct Gauge(Problem);

impl Collector for Gauge {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        shoal_actors::metrics::problems::encode(&mut encoder, std::slice::from_ref(&self.0))
    }
}

fn metrics(problem: &Problem) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Gauge(problem.clone())));

    let mut page = String::new();
    prometheus_client::encoding::text::encode(&mut page, &registry).unwrap();
    page
}

/// Returns a page of the dashboard, with the apostrophes and commands of remedies as plain text.
async fn page(server: &Server, path: &str) -> String {
    let html = String::from_utf8(server.call("GET", path, "").await.body).unwrap();
    html.replace("&#39;", "'").replace("&#x27;", "'").replace("<code>", "`").replace("</code>", "`")
}

#[tokio::test]
async fn every_kind_reaches_every_output_of_the_daemon() {
    let fake = Fake::manager();
    let options = ServeOptions { extensions: shoal_dashboard::router(), ..ServeOptions::default() };
    let server = Server::with(&fake, None, options).await;
    let reference = reference_page();

    for kind in ProblemKind::ALL {
        let problem = sample(&fake.now(), *kind);
        fake.faults(|faults| faults.problems = Some(vec![problem.clone()]));
        let name = kind.name();
        let severity = problem.severity.as_str();

        assert_shown(&problem, "the overview page", &page(&server, "/ui/").await, &[severity]);
        assert_shown(&problem, "the doctor page", &page(&server, "/ui/doctor").await, &[]);

        // Targets select events by their severity, and none selects notices.
        let message = notification(&problem.clone().with_severity(problem.severity.min(Severity::Warning)));
        assert_shown(&problem, "the text of a notification", &message.text(), &[]);
        assert_shown(&problem, "a webhook", &webhook_body(&message).to_string(), &[&format!("\"{name}\"")]);

        let series = format!("shoal_problems{{kind=\"{name}\",severity=\"{severity}\"}} 1\n");
        assert!(metrics(&problem).contains(&series), "the metrics lack {series}");

        let row = reference.lines().find(|line| line.starts_with(&format!("| `{name}` | {severity} |")));
        assert!(row.is_some_and(|row| row.contains(kind.declaration().remedy)), "the reference lacks {name}");
    }
}
