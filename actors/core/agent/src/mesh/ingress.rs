//! What an ingress node needs to serve HTTP routes, and the messages that keep its copy up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use shoal_model::fields::{InfoSince, VariantSince};
use shoal_model::{NodeId, Secret, ServiceId};
use shoal_state::ingress::{
    self, Certificate, Challenge, EntryName, HttpRoute, Ingress, IngressSettings, Issued,
};
use shoal_state::store::State;

use super::origins::IngressRoster;

/// The challenge token to which ingress nodes respond with the cluster's ID.
pub const PROBE_TOKEN: &str = "shoal-cluster";

/// The settings of an ingress node's listeners.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listeners {
    pub http_port: u16,
    pub https_port: u16,
    pub trusted_proxies: Vec<IpNet>,
    pub accepts_proxy_protocol: bool,
    pub has_access_log: bool,
    pub dashboard: Option<Dashboard>,
    #[serde(with = "InfoSince::<5>")]
    pub entry: Option<EntryZone>,
    /// The nodes that are [withdrawn](ingress::withdrawn_since).
    #[serde(with = "InfoSince::<5>")]
    pub withdrawn: BTreeSet<NodeId>,
}

/// The content of the entry name's DNS zone. Each node answers only with its own addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryZone {
    pub entry: EntryName,
    pub addresses: BTreeMap<NodeId, Vec<IpAddr>>,
}

/// How to reach the dashboard on the managers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dashboard {
    /// The addresses of their TLS APIs.
    pub managers: Vec<SocketAddr>,
    /// The root of their certificates, in DER format.
    pub root: Vec<u8>,
    /// Proves to a manager that a client's address comes from an ingress node.
    pub key: Secret,
}

/// A route's service and name.
type RouteKey = (Option<ServiceId>, String);

/// The configuration of the ingress. Clones share unchanged entries. The default is that of a node
/// that does not serve it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressConfig {
    pub listeners: Option<Arc<Listeners>>,
    pub routes: OrdMap<RouteKey, Arc<HttpRoute>>,
    pub certificates: OrdMap<String, Arc<Issued>>,
    /// The responses to HTTP-01 challenges, by token.
    pub challenges: OrdMap<String, String>,
    /// The key authorizations of TLS-ALPN-01 challenges, by host name.
    #[serde(with = "InfoSince::<4>")]
    pub tls_challenges: OrdMap<String, String>,
}

/// Sets or removes a part of an [`IngressConfig`]. New variants must be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum IngressChange {
    Clear,
    Listeners(Option<Arc<Listeners>>),
    Route(RouteKey, Option<Arc<HttpRoute>>),
    Certificate(String, Option<Arc<Issued>>),
    Challenge(String, Option<String>),
    TlsChallenge(#[serde(with = "VariantSince::<4>")] String, Option<String>),
}

/// A message from the leader to an ingress node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressUpdate {
    pub changes: Vec<IngressChange>,
    /// In the last part of an update, the log index that the result matches. Earlier parts are not
    /// served.
    pub completes: Option<u64>,
    /// In the last part of an update that starts with `Clear`, and after a change. All nodes get it.
    #[serde(with = "InfoSince::<4>")]
    pub roster: Option<IngressRoster>,
}

fn differences<'a, K: Ord + Clone, V: PartialEq + Clone>(
    before: &'a OrdMap<K, V>,
    after: &'a OrdMap<K, V>,
    change: fn(K, Option<V>) -> IngressChange,
) -> impl Iterator<Item = IngressChange> {
    before.diff(after).map(move |item| match item {
        DiffItem::Add(key, value) | DiffItem::Update { new: (key, value), .. } => {
            change(key.clone(), Some(value.clone()))
        }
        DiffItem::Remove(key, _) => change(key.clone(), None),
    })
}

fn set<K: Ord + Clone, V: Clone>(map: &mut OrdMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

impl Dashboard {
    /// Returns `None` if the dashboard has no host name, or remote access is off.
    fn of(state: &State, settings: &IngressSettings) -> Option<Self> {
        let api = state.remote_api().filter(|api| api.is_enabled && settings.dashboard_host.is_some())?;

        let mut managers = Vec::new();
        for node in state.nodes().filter(|node| node.manager.is_some() && !node.is_down()) {
            if let Some(description) = &node.description
                && let Ok(addr) = description.addr.parse::<SocketAddr>()
            {
                managers.push(SocketAddr::new(addr.ip(), api.port));
            }
        }

        Some(Self { managers, root: api.ca.cert_der.clone(), key: settings.dashboard_key.clone() })
    }
}

impl Listeners {
    /// Returns `None` if the ingress is off.
    #[must_use]
    pub fn of(state: &State) -> Option<Self> {
        let settings = state.ingress().enabled()?;
        let withdrawn = ingress::nodes(state).filter(|node| ingress::withdrawn_since(state, node).is_some());
        let zone = |entry| EntryZone {
            entry,
            addresses: ingress::nodes(state).map(|node| (node.id, ingress::public_addresses(node))).collect(),
        };

        Some(Self {
            http_port: settings.http_port,
            https_port: settings.https_port,
            trusted_proxies: settings.trusted_proxies.clone(),
            accepts_proxy_protocol: settings.accepts_proxy_protocol,
            has_access_log: settings.has_access_log,
            dashboard: Dashboard::of(state, settings),
            entry: settings.entry.clone().map(zone),
            withdrawn: withdrawn.map(|node| node.id).collect(),
        })
    }
}

impl IngressConfig {
    /// Returns the configuration of the ingress nodes.
    #[must_use]
    pub fn of(state: &State, routes: &[Arc<HttpRoute>]) -> Self {
        let Some(listeners) = Listeners::of(state) else { return Self::default() };
        let mut config = Self { listeners: Some(Arc::new(listeners)), ..Self::default() };

        for route in routes {
            config.routes.insert((route.service, route.name.clone()), Arc::clone(route));
        }

        config.follow_certificates(&Ingress::default(), state.ingress());

        if let Some(cluster) = state.cluster() {
            config.challenges.insert(PROBE_TOKEN.to_owned(), cluster.id.to_string());
        }
        config
    }

    /// Replaces the certificates and challenges of `before` with those of `after`, in a time that
    /// depends only on their differences.
    pub fn follow_certificates(&mut self, before: &Ingress, after: &Ingress) {
        for item in before.certificates.diff(&after.certificates) {
            if let DiffItem::Remove(name, old) | DiffItem::Update { old: (name, old), .. } = &item {
                self.set_certificate(name, old, false);
            }
            if let DiffItem::Add(name, new) | DiffItem::Update { new: (name, new), .. } = &item {
                self.set_certificate(name, new, true);
            }
        }
    }

    fn set_certificate(&mut self, name: &str, certificate: &Certificate, is_present: bool) {
        if let Some(issued) = &certificate.issued {
            set(&mut self.certificates, name.to_owned(), is_present.then(|| Arc::clone(issued)));
        }

        match certificate.order.as_ref().and_then(|order| order.challenge.clone()) {
            Some(Challenge::Http { token, response }) => {
                set(&mut self.challenges, token, is_present.then_some(response))
            }
            Some(Challenge::TlsAlpn(response)) => {
                set(&mut self.tls_challenges, name.to_owned(), is_present.then_some(response))
            }
            Some(Challenge::Dns(_)) | None => {}
        }
    }

    /// Returns the host and port of each server that the ingress may connect to, other than tasks.
    #[must_use]
    pub fn external_servers(&self) -> BTreeSet<(String, u16)> {
        let managers = self.listeners.iter().flat_map(|it| &it.dashboard).flat_map(|it| &it.managers);
        let mut servers: BTreeSet<_> = managers.map(|addr| (addr.ip().to_string(), addr.port())).collect();
        servers.extend(self.routes.values().flat_map(|route| route.external_servers()));
        servers
    }

    /// Returns the changes for a receiver that has `known`, or an unknown configuration.
    #[must_use]
    pub fn changes_since(&self, known: Option<&Self>) -> Vec<IngressChange> {
        let Some(known) = known else {
            return [vec![IngressChange::Clear], self.changes_since(Some(&Self::default()))].concat();
        };

        let mut changes = Vec::new();
        if self.listeners != known.listeners {
            changes.push(IngressChange::Listeners(self.listeners.clone()));
        }
        changes.extend(differences(&known.routes, &self.routes, IngressChange::Route));
        changes.extend(differences(&known.certificates, &self.certificates, IngressChange::Certificate));
        changes.extend(differences(&known.challenges, &self.challenges, IngressChange::Challenge));
        changes.extend(differences(&known.tls_challenges, &self.tls_challenges, IngressChange::TlsChallenge));
        changes
    }

    pub fn apply(&mut self, changes: Vec<IngressChange>) {
        for change in changes {
            match change {
                IngressChange::Clear => *self = Self::default(),
                IngressChange::Listeners(listeners) => self.listeners = listeners,
                IngressChange::Route(key, route) => set(&mut self.routes, key, route),
                IngressChange::Certificate(name, issued) => set(&mut self.certificates, name, issued),
                IngressChange::Challenge(token, response) => set(&mut self.challenges, token, response),
                IngressChange::TlsChallenge(name, response) => set(&mut self.tls_challenges, name, response),
            }
        }
    }
}
