//! A message to a target, and its text.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;

use shoal_agent::logs::{LogLine, LogStream};
use shoal_model::labels::{CLUSTER_NAME_LABEL, DATACENTER};
use shoal_model::problems::ProblemKind;
use shoal_model::{NodeId, sanitize_text};
use shoal_state::notifications::{Level, Notice, Subject, Target};
use shoal_state::store::State;

use super::urgency;
use super::wording::{abridged, without_advice};

/// Chat services and ntfy truncate or reject messages of about 4 kB.
const TEXT_BYTES_MAX: usize = 3_800;
const LINE_CHARS_MAX: usize = 200;
const NAME_CHARS_MAX: usize = 63;
/// The name of a cluster that has none, as in the context that `shoal cluster create` saves.
const DEFAULT_NAME: &str = "shoal";

/// An event in a message, or a summary of events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item {
    /// Stays the same if the event is sent again.
    pub id: String,
    pub notice: Arc<Notice>,
    /// The kind of the event's problem. Outboxes do not store it, so it is unknown if the problem
    /// has ended long ago, or under another leader.
    pub kind: Option<ProblemKind>,
    /// The remedy of that problem, with the names of its objects.
    pub known_remedy: Option<String>,
    /// The page of the subject in the dashboard. Empty if the dashboard has no known address.
    pub link: String,
    /// The last output of the event's task.
    pub log: Vec<LogLine>,
    /// The events for which a summary stands. Empty for a single event.
    pub summarized: Vec<Item>,
}

impl Item {
    /// Returns the remedy for an unresolved problem.
    #[must_use]
    pub fn remedy(&self) -> Option<&str> {
        let remedy = self.known_remedy.as_deref().or_else(|| Some(self.kind?.declaration().remedy));
        remedy.filter(|_| self.notice.level != Level::Resolved)
    }

    /// Returns the name of the subject, which is empty for the cluster.
    pub(super) fn name(&self) -> &str {
        match &self.notice.subject {
            Subject::Cluster => "",
            Subject::Node(name) | Subject::Service(name, _) | Subject::Container(name) => name,
        }
    }

    fn headline(&self) -> String {
        let level = match self.notice.level {
            Level::Critical => "Critical",
            Level::Warning => "Warning",
            Level::Resolved => "Resolved",
            Level::Info => "Info",
        };
        format!("{level}: {}", self.notice.text)
    }

    fn write_event(&self, text: &mut String) {
        let _ = writeln!(text, "{}", self.headline());

        if let Some(remedy) = self.remedy() {
            let _ = writeln!(text, "  Remedy: {remedy}");
        }

        if self.link.is_empty() {
            let _ = writeln!(text, "  Run `{}`.", command(&self.notice.subject));
        } else {
            let _ = writeln!(text, "  {}", self.link);
        }
    }

    fn write_log(&self, text: &mut String) {
        let is_health = |line: &LogLine| line.stream == LogStream::Health;

        for lines in self.log.chunk_by(|one, other| is_health(one) == is_health(other)) {
            let heading = if is_health(&lines[0]) { "Health check" } else { "Last log lines" };
            let _ = writeln!(text, "\n{heading} of {}:", self.name());

            for line in lines {
                let _ = writeln!(text, "  {:.LINE_CHARS_MAX$}", sanitize_text(&line.text));
            }
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Message {
    /// The ID of the newest event. It stays the same if the message is sent again.
    pub id: String,
    /// The cluster's name.
    pub cluster: String,
    /// The events of the cluster and its nodes, then the others, then the summaries.
    pub items: Vec<Item>,
    /// Number of earlier events that were dropped, because the target failed for too long.
    pub dropped: u64,
}

impl Message {
    /// Creates a message that `sender` sends outside the target's outbox. `kind` is set if the
    /// notices concern a problem.
    #[must_use]
    pub fn direct(
        state: &State,
        target: &Target,
        sender: NodeId,
        kind: Option<ProblemKind>,
        notices: &[Notice],
    ) -> Self {
        let links = Links::new(state, target, sender);
        let id_of = |notice: &Notice| format!("{sender}-{}-{}", notice.at.0, notice.level.as_str());

        let item_of = |notice: &Notice| Item { kind, ..links.item(id_of(notice), Arc::new(notice.clone())) };
        let items = notices.iter().map(item_of);
        Self::new(state, notices.last().map(id_of).unwrap_or_default(), items.collect())
    }

    pub(super) fn new(state: &State, id: String, items: Vec<Item>) -> Self {
        let name = state.cluster().and_then(|cluster| {
            let labels = &cluster.spec.labels;
            DATACENTER.stored(labels).or_else(|| {
                Some(format!("{:.NAME_CHARS_MAX$}", sanitize_text(labels.get(CLUSTER_NAME_LABEL)?)))
            })
        });
        Self { id, cluster: name.unwrap_or_else(|| DEFAULT_NAME.to_owned()), items, dropped: 0 }
    }

    /// Returns the first of the most urgent events.
    #[must_use]
    pub fn main_item(&self) -> Option<&Item> {
        self.items.iter().min_by_key(|item| urgency(item.notice.level))
    }

    /// Returns one line, such as `[shoal] Critical: node h2 is down (and 1 more)`.
    #[must_use]
    pub fn title(&self) -> String {
        let main = self.main_item().map(Item::headline).unwrap_or_default();
        let main = abridged(without_advice(&main));

        let more = match self.items.iter().map(|item| item.summarized.len().max(1)).sum::<usize>() {
            0 | 1 => String::new(),
            count => format!(" (and {} more)", count - 1),
        };

        format!("[{}] {main}{more}", self.cluster)
    }

    /// Returns the message as plain text. If it is too long, the log lines are cut.
    #[must_use]
    pub fn text(&self) -> String {
        let mut text = String::new();

        for item in &self.items {
            item.write_event(&mut text);
        }
        if self.dropped > 0 {
            let _ = writeln!(text, "{} earlier events could not be delivered.", self.dropped);
        }
        for item in &self.items {
            item.write_log(&mut text);
        }

        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        text
    }
}

/// Links events to their pages in the dashboard.
pub(super) struct Links {
    /// `None` if the dashboard has no known address.
    base: Option<String>,
}

impl Links {
    pub(super) fn new(state: &State, target: &Target, sender: NodeId) -> Self {
        let configured = Some(target.dashboard.clone()).filter(|url| !url.is_empty());
        Self { base: configured.or_else(|| remote_url(state, sender)) }
    }

    pub(super) fn item(&self, id: String, notice: Arc<Notice>) -> Item {
        let link = self.base.as_ref().map(|base| format!("{base}/ui/{}", page(&notice.subject)));
        Item {
            id,
            notice,
            kind: None,
            known_remedy: None,
            link: link.unwrap_or_default(),
            log: Vec::new(),
            summarized: Vec::new(),
        }
    }
}

fn remote_url(state: &State, sender: NodeId) -> Option<String> {
    let remote = state.remote_api().filter(|remote| remote.is_enabled)?;
    if let Some(name) = remote.names.iter().find(|name| !name.contains([':', '*'])) {
        return Some(format!("https://{name}:{}", remote.port));
    }

    let own: SocketAddr = state.node(sender)?.description.as_ref()?.addr.parse().ok()?;
    Some(format!("https://{}", SocketAddr::new(own.ip(), remote.port)))
}

fn page(subject: &Subject) -> String {
    match subject {
        Subject::Cluster => String::new(),
        Subject::Node(_) => "nodes".to_owned(),
        Subject::Service(name, _) => format!("services/{name}"),
        Subject::Container(name) => format!("containers?q={name}"),
    }
}

fn command(subject: &Subject) -> String {
    match subject {
        Subject::Cluster => "shoal doctor".to_owned(),
        Subject::Node(_) => "shoal node ls".to_owned(),
        Subject::Service(name, _) => format!("shoal service ps {name}"),
        Subject::Container(_) => "shoal container ls".to_owned(),
    }
}
