//! What the address of a service is told: what the cluster did to it, and what it should be looked at for.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::HealOptions;
use crate::model::{Author, ServiceId, Timestamp};
use crate::store::{ObjectId, State};
use crate::trends::TrendId;

/// What a service's address is told within an hour at most.
const TOLD_MAX: usize = 20;
const HOUR: Duration = Duration::from_hours(1);

/// What a service's address is told.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    pub url: String,
    pub service: String,
    pub at: Timestamp,
    pub text: String,
}

/// What addresses were told already.
#[derive(Debug, Default)]
pub struct News {
    /// Earlier changes were another leader's to tell.
    since: Timestamp,
    /// Changes up to this version are known.
    versions: BTreeMap<ServiceId, u64>,
    trends: BTreeSet<TrendId>,
    told: BTreeMap<ServiceId, VecDeque<Timestamp>>,
}

impl News {
    /// Of a leader whose term begins now.
    #[must_use]
    pub fn begun(now: Timestamp) -> Self {
        Self { since: now, ..Self::default() }
    }

    /// What is new of services that have an address to be told.
    pub fn take(&mut self, state: &State, trends: Vec<(TrendId, String)>, now: Timestamp) -> Vec<Message> {
        let mut messages = Vec::new();
        for service in state.services() {
            let Some(url) = HealOptions::of(&service.spec).ok().and_then(|options| options.call) else {
                continue;
            };
            let known = self.versions.get(&service.id).copied();
            let changes = state.changes(ObjectId::Service(service.id)).iter();
            let is_new =
                |version: u64, at: Timestamp| known.map_or(at >= self.since, |known| version > known);
            let own = changes.filter(|change| {
                !matches!(change.note.by, Author::Client { .. }) && is_new(change.version, change.at)
            });
            let mut texts: Vec<String> = own.map(|change| change.note.what.clone()).collect();
            let begun = trends
                .iter()
                .filter(|(id, _)| id.subject.service(state) == Some(service.id) && !self.trends.contains(id));
            texts.extend(begun.map(|(_, text)| text.clone()));
            self.versions.insert(service.id, state.applied());
            let told = self.told.entry(service.id).or_default();
            while told.front().is_some_and(|at| at.waits(HOUR, now).is_none()) {
                told.pop_front();
            }
            for text in texts {
                if told.len() < TOLD_MAX {
                    told.push_back(now);
                    let (url, service) = (url.clone(), service.spec.name.clone());
                    messages.push(Message { url, service, at: now, text });
                }
            }
        }
        self.trends = trends.into_iter().map(|(id, _)| id).collect();
        self.versions.retain(|id, _| state.service(*id).is_some());
        self.told.retain(|id, _| state.service(*id).is_some());
        messages
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::figures::Subject;
    use crate::model::{Note, Service, ServiceMode, ServiceSpec};
    use crate::store::{Command, Write};
    use crate::trends::TrendKind;

    const WEB: ServiceId = ServiceId::from_u128(1);

    #[test]
    fn addresses_are_told_once_what_people_did_not_do() {
        let spec = ServiceSpec {
            name: "web".into(),
            labels: [("shoal.heal.call".to_owned(), "http://pager/".to_owned())].into(),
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
        let note = |by: Author, what: &str| {
            Write::Note(ObjectId::Service(WEB), Box::new(Note { by, what: what.into() }))
        };
        let eva = || Author::Client { name: "eva".into(), node: "h1".into() };
        write(
            &mut state,
            5,
            vec![
                Write::ServiceCreate(Box::new(Service::new(WEB, spec))),
                note(Author::Cluster, "before this leader"),
            ],
        );
        let mut news = News::begun(Timestamp(10));
        let mut texts = |state: &State, trends: &[(TrendId, String)], at| {
            let messages = news.take(state, trends.to_vec(), Timestamp(at));
            messages.into_iter().map(|message| message.text).collect::<Vec<_>>()
        };
        assert_eq!(texts(&state, &[], 11), [] as [&str; 0]);
        write(&mut state, 12, vec![note(eva(), "by hand"), note(Author::Cluster, "by itself")]);
        assert_eq!(texts(&state, &[], 13), ["by itself"]);
        let trend = TrendId { subject: Subject::Service(WEB), kind: TrendKind::Restarts };
        let trends = [(trend, "web restarts".to_owned())];
        assert_eq!(texts(&state, &trends, 14), ["web restarts"]);
        assert_eq!(texts(&state, &trends, 15), [] as [&str; 0]);
        for at in 100..200 {
            write(&mut state, at, vec![note(Author::Cluster, "again")]);
        }
        assert!(texts(&state, &[], 200).len() <= TOLD_MAX - 2);
        write(&mut state, 201, vec![note(Author::Cluster, "and again")]);
        assert_eq!(texts(&state, &[], 202), [] as [&str; 0], "enough for an hour");
    }
}
