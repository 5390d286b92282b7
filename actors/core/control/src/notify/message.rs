//! Groups a target's events into messages, and paces them.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::logs::{LogLine, LogStream};
use shoal_model::{Backoff, NodeId, Timestamp, sanitize_text};
use shoal_state::catalog::datacenter;
use shoal_state::notifications::{Channel, Level, Notice, Outbox, Subject, Target};
use shoal_state::store::State;

/// Size of the texts and links after which a message takes no more events.
const EVENTS_BYTES: usize = 2_000;
const LINK_BYTES: usize = 100;
/// Chat services and ntfy truncate or reject messages of about 4 kB.
const TEXT_BYTES_MAX: usize = 3_800;
const LINE_CHARS_MAX: usize = 200;
const TITLE_CHARS_MAX: usize = 150;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(120));
/// Number of messages per hour after which a target gets fewer and larger ones.
const MESSAGES_PER_HOUR: usize = 20;
const BUSY_PAUSE: Duration = Duration::from_secs(180);
const BUSY_PAUSE_FOR_CRITICAL: Duration = Duration::from_secs(30);

/// An event in a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item {
    /// Stays the same if the event is sent again.
    pub id: String,
    pub notice: Arc<Notice>,
    /// The page of the subject in the dashboard. Empty if the dashboard has no known address.
    pub link: String,
    /// The last output of the event's task.
    pub log: Vec<LogLine>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Message {
    /// The name of the cluster's datacenter.
    pub cluster: String,
    pub items: Vec<Item>,
    /// Number of earlier events that were dropped, because the target failed for too long.
    pub dropped: u64,
}

impl Message {
    /// Creates a message that `sender` sends outside the target's outbox.
    #[must_use]
    pub fn direct(state: &State, target: &Target, sender: NodeId, notices: &[Notice]) -> Self {
        let id = |it: &Notice| format!("{sender}-{}-{}", it.at.0, it.level.as_str());
        Self::new(state, target, sender, notices.iter().map(|it| (id(it), Arc::new(it.clone()))))
    }

    /// Creates a message with the oldest events of an outbox, and returns the number of its last one.
    #[must_use]
    pub fn next(state: &State, target: &Target, sender: NodeId, outbox: &Outbox) -> (Self, u64) {
        let (mut bytes, mut last) = (0, outbox.delivered);
        let cluster = state.cluster().map(|cluster| cluster.id).unwrap_or_default();
        let notices = outbox.queue.iter().map_while(|(number, notice)| {
            (bytes < EVENTS_BYTES).then(|| {
                (bytes, last) = (bytes + notice.text.len() + LINK_BYTES, *number);
                (format!("{cluster}-{}-{number}", outbox.id), Arc::clone(notice))
            })
        });
        let message = Self::new(state, target, sender, notices);
        let dropped = last.saturating_sub(outbox.delivered + message.items.len() as u64);
        (Self { dropped, ..message }, last)
    }

    fn new(
        state: &State,
        target: &Target,
        sender: NodeId,
        notices: impl Iterator<Item = (String, Arc<Notice>)>,
    ) -> Self {
        let base = Some(target.dashboard.clone())
            .filter(|url| !url.is_empty())
            .or_else(|| remote_url(state, sender));
        let item = |(id, notice): (String, Arc<Notice>)| {
            let link = base.as_ref().map(|base| format!("{base}/ui/{}", page(&notice.subject)));
            Item { id, notice, link: link.unwrap_or_default(), log: Vec::new() }
        };
        Self { cluster: datacenter(state).to_owned(), items: notices.map(item).collect(), dropped: 0 }
    }

    /// Returns the most urgent event.
    #[must_use]
    pub fn main_item(&self) -> Option<&Item> {
        self.items.iter().min_by_key(|item| item.notice.level as u8)
    }

    /// Returns one line, such as `[dc1] Critical: node h2 is down (and 1 more)`.
    #[must_use]
    pub fn title(&self) -> String {
        let main = self.main_item().map(|item| headline(&item.notice)).unwrap_or_default();
        let more = match self.items.len() {
            0 | 1 => String::new(),
            count => format!(" (and {} more)", count - 1),
        };
        let ellipsis = if main.chars().count() > TITLE_CHARS_MAX { "..." } else { "" };
        format!("[{}] {main:.TITLE_CHARS_MAX$}{ellipsis}{more}", self.cluster)
    }

    /// Returns the message as plain text. If it is too long, the log lines are cut.
    #[must_use]
    pub fn text(&self) -> String {
        let mut text = String::new();
        for Item { notice, link, .. } in &self.items {
            let details =
                if link.is_empty() { format!("Run `{}`.", command(&notice.subject)) } else { link.clone() };
            let _ = writeln!(text, "{}\n  {details}", headline(notice));
        }
        if self.dropped > 0 {
            let _ = writeln!(text, "{} earlier events could not be delivered.", self.dropped);
        }
        for item in &self.items {
            let mut heading = "";
            for line in &item.log {
                let wanted = if line.stream == LogStream::Health { "Health check" } else { "Last log lines" };
                if let Subject::Service(name, _) = &item.notice.subject
                    && std::mem::replace(&mut heading, wanted) != wanted
                {
                    let _ = writeln!(text, "\n{wanted} of {name}:");
                }
                let _ = writeln!(text, "  {:.LINE_CHARS_MAX$}", sanitize_text(&line.text));
            }
        }
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        text
    }
}

fn headline(notice: &Notice) -> String {
    let level = match notice.level {
        Level::Critical => "Critical",
        Level::Warning => "Warning",
        Level::Resolved => "Resolved",
        Level::Info => "Info",
    };
    format!("{level}: {}", notice.text)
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

/// Decides when the next message to one target is sent.
#[derive(Debug, Default)]
pub struct Pace {
    /// The times of the latest messages.
    sent_at: VecDeque<Timestamp>,
    /// The time of the last attempt, and the number of earlier ones that have failed in a row.
    failed: Option<(Timestamp, u32)>,
}

impl Pace {
    #[must_use]
    pub fn is_due(&self, target: &Target, outbox: &Outbox, now: Timestamp) -> bool {
        let has_passed = |at: Timestamp, time| at.pending_until(time, now).is_none();
        let is_busy =
            self.sent_at.len() == MESSAGES_PER_HOUR && !has_passed(self.sent_at[0], Duration::from_hours(1));
        let pause = match target.channel {
            Channel::Heartbeat => HEARTBEAT_INTERVAL,
            _ if outbox.queue.is_empty() => return false,
            _ if !is_busy => Duration::ZERO,
            _ if outbox.queue.values().any(|it| it.level == Level::Critical) => BUSY_PAUSE_FOR_CRITICAL,
            _ => BUSY_PAUSE,
        };
        self.sent_at.back().is_none_or(|at| has_passed(*at, pause))
            && self.failed.is_none_or(|(at, count)| has_passed(at, RETRY.delay_after(count)))
    }

    /// Records an attempt. It has failed unless both the target and the cluster have the result.
    pub fn record(&mut self, is_success: bool, now: Timestamp) {
        let failures = self.failed.take().map_or(0, |(_, count)| count.saturating_add(1));
        if !is_success {
            self.failed = Some((now, failures));
            return;
        }
        self.sent_at.push_back(now);
        if self.sent_at.len() > MESSAGES_PER_HOUR {
            self.sent_at.pop_front();
        }
    }
}
