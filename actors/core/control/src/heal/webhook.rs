//! Builds webhook notifications for automatic changes to a service and for its alerts.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use shoal_agent::alerts::AlertId;
use shoal_model::{Author, ObjectId, ServiceId, Timestamp};
use shoal_state::store::State;

/// Maximum number of notifications per service and hour.
const NOTIFICATIONS_PER_HOUR_MAX: usize = 20;
const HOUR: Duration = Duration::from_hours(1);

/// A webhook notification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    pub url: String,
    pub service: String,
    pub at: Timestamp,
    pub text: String,
}

/// Tracks which events have already been sent to webhooks.
#[derive(Debug, Default)]
pub struct WebhookNotifier {
    /// Start of this leader's term. Notifying about earlier changes was the previous leader's
    /// responsibility.
    since: Timestamp,
    /// State version up to which each service's changes have been processed.
    versions: BTreeMap<ServiceId, u64>,
    alerts: BTreeSet<AlertId>,
    sent_at: BTreeMap<ServiceId, VecDeque<Timestamp>>,
}

impl WebhookNotifier {
    /// Creates the notifier for a leader whose term starts at `now`.
    #[must_use]
    pub fn starting_at(now: Timestamp) -> Self {
        Self { since: now, ..Self::default() }
    }

    /// Returns the new notifications for all services that have a webhook.
    pub fn take(&mut self, state: &State, alerts: Vec<(AlertId, String)>, now: Timestamp) -> Vec<Message> {
        let mut messages = Vec::new();
        for service in state.services() {
            let Some(url) = service.spec.settings().webhook() else {
                continue;
            };
            let known = self.versions.get(&service.id).copied();
            let changes = state.changes(ObjectId::Service(service.id)).iter();
            let is_new =
                |version: u64, at: Timestamp| known.map_or(at >= self.since, |known| version > known);
            let own = changes.filter(|change| {
                !matches!(change.by, Author::Client { .. }) && is_new(change.version, change.at)
            });
            let mut texts: Vec<String> = own.map(|change| change.description.clone()).collect();
            let starting_at = alerts
                .iter()
                .filter(|(id, _)| id.subject.service(state) == Some(service.id) && !self.alerts.contains(id));
            texts.extend(starting_at.map(|(_, text)| text.clone()));
            self.versions.insert(service.id, state.applied());
            let sent_at = self.sent_at.entry(service.id).or_default();
            while sent_at.front().is_some_and(|at| at.pending_until(HOUR, now).is_none()) {
                sent_at.pop_front();
            }
            for text in texts {
                if sent_at.len() < NOTIFICATIONS_PER_HOUR_MAX {
                    sent_at.push_back(now);
                    let (url, service) = (url.clone(), service.spec.name.clone());
                    messages.push(Message { url, service, at: now, text });
                }
            }
        }
        self.alerts = alerts.into_iter().map(|(id, _)| id).collect();
        self.versions.retain(|id, _| state.service(*id).is_some());
        self.sent_at.retain(|id, _| state.service(*id).is_some());
        messages
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_agent::metrics::Subject;
    use shoal_model::{AlertKind, AuditRecord, Service, ServiceMode, ServiceSpec};
    use shoal_state::store::{Command, Write};

    use super::*;

    const WEB: ServiceId = ServiceId::from_u128(1);

    #[test]
    fn webhook_is_notified_once_per_automatic_change_and_rate_limited() {
        let spec = ServiceSpec {
            name: "web".into(),
            labels: [("shoal.heal.webhook".to_owned(), "http://pager/".to_owned())].into(),
            mode: ServiceMode::Global,
            task: Arc::default(),
            update: None,
            rollback: None,
            endpoint: Default::default(),
        };
        let mut state = State::default();
        let write = |state: &mut State, at: u64, writes: Vec<Write>| {
            let command = Command { at: Timestamp(at), writes, ..Command::default() };
            state.apply(state.applied() + 1, 1, command).unwrap();
        };
        let audit_entry = |by: Author, description: &str| {
            Write::audit(ObjectId::Service(WEB), AuditRecord::new(by, description))
        };
        let eva = || Author::Client { name: "eva".into(), node: "h1".into() };
        write(
            &mut state,
            5,
            vec![
                Write::ServiceCreate(Box::new(Service::new(WEB, spec))),
                audit_entry(Author::Cluster, "before this leader"),
            ],
        );
        let mut notifier = WebhookNotifier::starting_at(Timestamp(10));
        let mut texts = |state: &State, alerts: &[(AlertId, String)], at| {
            let messages = notifier.take(state, alerts.to_vec(), Timestamp(at));
            messages.into_iter().map(|message| message.text).collect::<Vec<_>>()
        };
        assert_eq!(texts(&state, &[], 11), [] as [&str; 0]);
        write(&mut state, 12, vec![audit_entry(eva(), "by hand"), audit_entry(Author::Cluster, "by itself")]);
        assert_eq!(texts(&state, &[], 13), ["by itself"]);
        let alert = AlertId { subject: Subject::Service(WEB), kind: AlertKind::Restarts };
        let alerts = [(alert, "web restarts".to_owned())];
        assert_eq!(texts(&state, &alerts, 14), ["web restarts"]);
        assert_eq!(texts(&state, &alerts, 15), [] as [&str; 0]);
        for at in 100..200 {
            write(&mut state, at, vec![audit_entry(Author::Cluster, "again")]);
        }
        assert!(texts(&state, &[], 200).len() <= NOTIFICATIONS_PER_HOUR_MAX - 2);
        write(&mut state, 201, vec![audit_entry(Author::Cluster, "and again")]);
        assert_eq!(
            texts(&state, &[], 202),
            [] as [&str; 0],
            "expected no webhook calls beyond the hourly limit"
        );
    }
}
