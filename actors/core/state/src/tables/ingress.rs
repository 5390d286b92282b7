//! The settings of the HTTP ingress, its ACME account and its certificates.

use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use shoal_model::fields::{ManagersSince, Since, VariantSince};
use shoal_model::ingress::TraefikSettings;
use shoal_model::labels::{INGRESS, Labels};
use shoal_model::{ContentId, Node, Protocol, Role, RootCa, Secret, Timestamp};

use crate::difference::Difference;

/// The directory of Let's Encrypt, which is the default CA.
pub const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
/// The port on which ingress nodes answer for the entry name.
pub const DNS_PORT: u16 = 53;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressSettings {
    /// The number of changes. A write must have the stored value.
    pub version: u64,
    pub changed_at: Timestamp,
    pub is_enabled: bool,
    /// Whether workers serve the ingress too, and therefore get its private keys.
    pub includes_workers: bool,
    pub http_port: u16,
    pub https_port: u16,
    /// The peers whose forwarding headers are kept.
    pub trusted_proxies: Vec<IpNet>,
    /// Whether a trusted proxy may start its connections with a PROXY protocol header.
    pub accepts_proxy_protocol: bool,
    pub has_access_log: bool,
    pub reads_traefik_labels: bool,
    pub traefik: TraefikSettings,
    /// The shared middlewares, as `NAME.KIND.OPTION` in lowercase.
    pub middlewares: Labels,
    /// The names of the shared middlewares that every route applies before its own.
    #[serde(with = "ManagersSince::<4>")]
    pub default_middlewares: Vec<String>,
    pub dashboard_host: Option<String>,
    /// The names of the shared middlewares on the dashboard's route.
    #[serde(with = "ManagersSince::<4>")]
    pub dashboard_middlewares: Vec<String>,
    /// The random text with which ingress nodes pass the addresses of the dashboard's clients.
    pub dashboard_key: Secret,
    pub acme: AcmeSettings,
    /// Signs the certificates of development names. It is unrelated to the nodes' CA.
    pub local_ca: RootCa,
    #[serde(default, with = "Since::<5>")]
    pub entry: Option<EntryName>,
}

/// A name for which each ingress node answers DNS queries with its own address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryName {
    pub name: String,
    /// The names in the parent zone's NS records that lead to ingress nodes. The leader sets them.
    pub name_servers: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeSettings {
    /// The CA's directory URL. With `None`, the local CA issues all certificates.
    pub directory: Option<String>,
    /// The account's contact address, or empty.
    pub email: String,
    /// The certificates in PEM format with which the CA's server is verified. Empty for the
    /// system's.
    pub roots: String,
    pub dns: Option<DnsSettings>,
}

/// How the records of DNS-01 challenges are published.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsSettings {
    pub provider: DnsProvider,
    /// The names in these zones use DNS-01.
    pub zones: Vec<String>,
    /// The name of the secret with the provider's credentials.
    pub secret: String,
    /// The time for a record to reach all name servers of its zone.
    pub delay: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DnsProvider {
    /// Holds the primary name server, as `host:port`.
    Rfc2136(String),
    /// Holds the base URL of the API.
    Cloudflare(String),
}

impl Default for IngressSettings {
    fn default() -> Self {
        Self {
            version: 0,
            changed_at: Timestamp::default(),
            is_enabled: false,
            includes_workers: false,
            http_port: 80,
            https_port: 443,
            trusted_proxies: Vec::new(),
            accepts_proxy_protocol: false,
            has_access_log: false,
            reads_traefik_labels: false,
            traefik: TraefikSettings::default(),
            middlewares: Labels::new(),
            default_middlewares: Vec::new(),
            dashboard_host: None,
            dashboard_middlewares: Vec::new(),
            dashboard_key: Secret::default(),
            acme: AcmeSettings {
                directory: Some(LETS_ENCRYPT.into()),
                email: String::new(),
                roots: String::new(),
                dns: None,
            },
            local_ca: RootCa::default(),
            entry: None,
        }
    }
}

/// Returns the ports of an ingress node.
pub fn ports(http: u16, https: u16, has_entry_name: bool) -> impl Iterator<Item = (Protocol, u16)> {
    let dns = [(Protocol::Tcp, DNS_PORT), (Protocol::Udp, DNS_PORT)];
    [(Protocol::Tcp, http), (Protocol::Tcp, https)]
        .into_iter()
        .chain(dns.into_iter().filter(move |_| has_entry_name))
}

impl IngressSettings {
    /// Returns whether a node serves the ingress.
    #[must_use]
    pub fn runs_on(&self, node: &Node) -> bool {
        let by_role = self.includes_workers || node.spec.role == Role::Manager;
        self.is_enabled && INGRESS.stored(&node.spec.labels).unwrap_or(by_role)
    }

    /// Returns the ports that the ingress uses, which are none while it is off.
    pub fn ports(&self) -> impl Iterator<Item = (Protocol, u16)> {
        ports(self.http_port, self.https_port, self.entry.is_some()).filter(|_| self.is_enabled)
    }

    /// Returns the settings for Traefik's labels, if the ingress reads them.
    #[must_use]
    pub fn traefik(&self) -> Option<&TraefikSettings> {
        (self.is_enabled && self.reads_traefik_labels).then_some(&self.traefik)
    }

    /// Returns the URL of a host and path, without a default port.
    #[must_use]
    pub fn url(&self, is_https: bool, host: &str, path: &str) -> String {
        match (is_https, self.https_port, self.http_port) {
            (true, 443, _) => format!("https://{host}{path}"),
            (true, port, _) => format!("https://{host}:{port}{path}"),
            (false, _, 80) => format!("http://{host}{path}"),
            (false, _, port) => format!("http://{host}:{port}{path}"),
        }
    }
}

/// An account at an ACME CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeAccount {
    pub directory: String,
    pub email: String,
    /// The account's URL and key, in the format of the ACME client.
    pub credentials: Secret,
}

/// Where a certificate comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    Local,
    /// Holds the CA's directory URL.
    Acme(String),
    /// Another ACME client has obtained it.
    Imported,
    /// Holds the versions of the secrets that it was read from.
    Secrets(Vec<ContentId>),
}

/// A certificate with its private key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issued {
    /// In DER format, starting with the server's own certificate.
    pub chain: Vec<Vec<u8>>,
    /// In DER format: PKCS #8, PKCS #1 or SEC1.
    pub key: Secret,
    /// The lowercase host names and addresses that it is valid for.
    pub names: Vec<String>,
    /// The common name of the CA.
    pub issuer: String,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
    pub source: Source,
}

/// An ACME order in progress, with everything that another leader needs to complete it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The directory URL of its CA.
    pub directory: String,
    pub url: String,
    /// The key of the future certificate, in PKCS #8 format.
    pub key: Secret,
    /// `None` if the CA has validated the name recently.
    pub challenge: Option<Challenge>,
}

/// What proves the control of a name (RFC 8555, section 8).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Challenge {
    Http {
        token: String,
        response: String,
    },
    /// Holds the value of the TXT record.
    Dns(String),
    /// Holds the key authorization, whose digest is in the certificate that the CA gets (RFC 8737).
    TlsAlpn(#[serde(with = "VariantSince::<4>")] String),
}

/// The last failure to obtain a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub cause: String,
    /// The number of consecutive failures. Failed probes of the name are not counted.
    pub count: u32,
    pub retry_at: Timestamp,
    /// The version of the settings whose replacement allows an earlier retry. `None` if the CA has
    /// set the time.
    pub settings: Option<u64>,
}

/// A certificate and the progress of obtaining or renewing it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The index of the last write, or 0 if it is not stored.
    pub version: u64,
    pub issued: Option<Arc<Issued>>,
    /// The names of the secrets with the chain and the key. Empty if Shoal obtains the certificate.
    pub secrets: Vec<String>,
    pub renew_at: Timestamp,
    /// When to ask the CA for its renewal window (RFC 9773).
    pub check_at: Timestamp,
    pub order: Option<Order>,
    /// The times of the latest orders since the last success, oldest first.
    pub ordered_at: Vec<Timestamp>,
    /// The times at which the CA has issued the latest certificates, oldest first.
    pub issued_at: Vec<Timestamp>,
    pub failure: Option<Failure>,
    /// Whether the next order uses TLS-ALPN-01 instead of HTTP-01.
    #[serde(with = "ManagersSince::<4>")]
    pub prefers_tls: bool,
}

/// A change to the ingress. New variants must be appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a command stores the whole value in a box")]
pub enum IngressWrite {
    Settings(IngressSettings),
    Account(Option<AcmeAccount>),
    /// Stores a certificate under a host name or `secret:NAME`. Rejected unless it has the stored
    /// version.
    Certificate(String, Certificate),
    /// Removes a certificate. Rejected unless it has this version.
    RemoveCertificate(String, u64),
}

/// A part of the ingress in a snapshot. New variants must be appended.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum IngressRecord {
    Settings(Arc<IngressSettings>),
    Account(Arc<AcmeAccount>),
    Certificate(String, Arc<Certificate>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ingress {
    /// `None` if the ingress was never configured.
    pub settings: Option<Arc<IngressSettings>>,
    pub account: Option<Arc<AcmeAccount>>,
    pub certificates: OrdMap<String, Arc<Certificate>>,
}

impl Ingress {
    /// Returns the settings, if the ingress is on.
    #[must_use]
    pub fn enabled(&self) -> Option<&IngressSettings> {
        self.settings.as_deref().filter(|settings| settings.is_enabled)
    }

    /// Returns the settings for Traefik's labels, if the ingress reads them.
    #[must_use]
    pub fn traefik(&self) -> Option<&TraefikSettings> {
        self.settings.as_ref()?.traefik()
    }

    /// Returns the settings without the routes of Traefik's files, which belong to administrators.
    pub(crate) fn for_tenants(&self) -> Self {
        let mut settings = self.settings.clone();
        if let Some(settings) = &mut settings
            && settings.traefik.imported.as_ref().is_some_and(|imported| !imported.routes.is_empty())
            && let Some(imported) = &mut Arc::make_mut(settings).traefik.imported
        {
            Arc::make_mut(imported).routes.clear();
        }
        Self { settings, ..Self::default() }
    }

    /// Returns the records that are missing or different in `other`.
    pub(crate) fn records_not_in<'a>(&'a self, other: &'a Self) -> Difference<'a, IngressRecord> {
        let Self { settings, account, certificates } = self;
        let mut list = Difference::new();
        list.option(settings, &other.settings, IngressRecord::Settings);
        list.option(account, &other.account, IngressRecord::Account);
        list.map(certificates, &other.certificates, |name, it| {
            IngressRecord::Certificate(name.clone(), it.clone())
        });
        list
    }

    /// Adds a record from a snapshot.
    pub(crate) fn restore(&mut self, record: IngressRecord) {
        match record {
            IngressRecord::Settings(settings) => self.settings = Some(settings),
            IngressRecord::Account(account) => self.account = Some(account),
            IngressRecord::Certificate(name, certificate) => {
                self.certificates.insert(name, certificate);
            }
        }
    }
}
