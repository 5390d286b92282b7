//! Types for `/shoal/v1/ingress`, `/shoal/v1/routes` and `/shoal/v1/certificates`.

use std::collections::BTreeMap;

use super::responses;
use crate::{ServiceSpec, object};

responses! {
    /// The settings of the HTTP ingress, and the nodes that serve it.
    pub struct Ingress {
        /// Whether nodes serve the routes.
        pub enabled: bool,
        /// `managers` or `all`. The node label `shoal.ingress` overrides it.
        pub placement: String,
        /// The TCP port for plain HTTP.
        #[serde(rename = "HTTPPort")]
        pub http_port: u16,
        /// The TCP port for HTTPS.
        #[serde(rename = "HTTPSPort")]
        pub https_port: u16,
        /// The address ranges whose forwarding headers are kept.
        pub trusted_proxies: Vec<String>,
        /// Whether trusted proxies may use the PROXY protocol.
        pub proxy_protocol: bool,
        /// Whether each request is logged.
        pub access_log: bool,
        /// Whether Traefik's labels define routes.
        pub traefik_labels: bool,
        /// Whether a service needs no `traefik.enable=true` for that.
        pub traefik_exposed_by_default: bool,
        /// Another label that it needs, as `KEY=VALUE`, or empty.
        pub traefik_constraint: String,
        /// The names of the entry points that stand for the HTTP port.
        #[serde(rename = "TraefikHTTPEntryPoints")]
        pub traefik_http_entry_points: Vec<String>,
        /// The names of the entry points that stand for the HTTPS port.
        #[serde(rename = "TraefikHTTPSEntryPoints")]
        pub traefik_https_entry_points: Vec<String>,
        /// Whether Traefik routers on the HTTPS port redirect plain requests.
        pub traefik_redirect: bool,
        /// The imported Traefik settings, without `Routes`, whose rules can hold credentials.
        pub traefik_import: TraefikImport,
        /// The shared middlewares that every route applies before its own.
        pub default_middlewares: Vec<String>,
        /// The names of the shared middlewares. Their options can hold credentials, and are
        /// omitted.
        pub middlewares: Vec<String>,
        /// The dashboard's host name, or empty.
        pub dashboard_host: String,
        /// The shared middlewares on the dashboard's route.
        pub dashboard_middlewares: Vec<String>,
        /// The name for which the ingress nodes answer DNS queries, or empty.
        #[serde(default)]
        pub entry_name: String,
        /// The records that delegate the entry name, as lines of a zone file.
        #[serde(default)]
        pub entry_records: Vec<String>,
        /// The directory URL of the ACME CA. Empty if the local CA issues all certificates.
        #[serde(rename = "ACMEDirectory")]
        pub acme_directory: String,
        /// The contact address of the ACME account, or empty.
        #[serde(rename = "ACMEEmail")]
        pub acme_email: String,
        /// `cloudflare`, `rfc2136:HOST:PORT`, or empty.
        #[serde(rename = "DNSProvider")]
        pub dns_provider: String,
        /// The zones whose names use DNS-01.
        #[serde(rename = "DNSZones")]
        pub dns_zones: Vec<String>,
        /// The name of the secret with the DNS provider's credentials.
        #[serde(rename = "DNSSecret")]
        pub dns_secret: String,
        /// The time for a DNS record to reach all name servers, such as `10s`.
        #[serde(rename = "DNSDelay")]
        pub dns_delay: String,
        /// The certificate of the local CA in PEM format. Empty if the ingress was never set up.
        pub root_certificate: String,
        /// The nodes that should serve the ingress.
        pub nodes: Vec<IngressNode>,
    }

    /// The parts of Traefik's own configuration that have no other setting.
    pub struct TraefikImport {
        /// The name of Traefik's service. Empty if nothing was imported.
        pub service: String,
        /// The expression that a service's labels must match, or empty.
        pub constraint: String,
        /// The template for routers without a rule, or empty.
        pub default_rule: String,
        /// All entry points, including those that the ingress does not serve.
        pub entry_points: Vec<TraefikEntryPoint>,
        /// The names of the TLS options that require no client certificate.
        #[serde(rename = "TLSOptions")]
        pub tls_options: Vec<String>,
        /// The routers and services of its files as labels, with names that end in `@file`.
        pub routes: BTreeMap<String, String>,
    }

    /// An entry point of Traefik.
    pub struct TraefikEntryPoint {
        /// The entry point's name.
        pub name: String,
        /// The middlewares that its routers apply before their own.
        pub middlewares: Vec<String>,
        /// Whether it gets the routers that name no entry point. If none does, all get them.
        pub as_default: bool,
        /// Whether all of its routers use TLS.
        #[serde(rename = "TLS")]
        pub tls: bool,
        /// Whether it redirects all requests.
        pub redirects: bool,
    }

    /// A node that should serve the ingress.
    pub struct IngressNode {
        /// The node's name.
        pub name: String,
        /// Its public IP addresses, separated by commas.
        pub address: String,
        /// `ready`, `failed`, `down`, or `starting` until it reports after a change of the
        /// settings.
        pub status: String,
        /// Why it has failed, or empty.
        pub error: String,
    }

    /// The result of changing the settings of the ingress.
    pub struct IngressResponse {
        /// The new settings.
        pub ingress: Ingress,
        /// The routes under these settings.
        pub routes: Vec<HttpRoute>,
        /// Labels that have no effect, routes that reject their requests, and other problems.
        pub warnings: Vec<String>,
    }

    /// A route of the HTTP ingress.
    pub struct HttpRoute {
        /// The service that declares the route. Empty for the dashboard.
        pub service: String,
        /// The route's name, which is unique within the service.
        pub name: String,
        /// A URL for each host that the rule names.
        #[serde(rename = "URLs")]
        pub urls: Vec<String>,
        /// The requests that match, in Traefik's notation.
        pub rule: String,
        /// The matching route with the highest priority gets a request.
        pub priority: i64,
        /// `SERVICE:PORT`, `dashboard`, or empty if no task gets the requests.
        pub target: String,
        /// The number of the target's running tasks.
        pub tasks: u64,
        /// The number of recent responses: those of about 30 seconds, or more with light traffic.
        pub responses: u64,
        /// How many of them had a status of 500 or above.
        pub errors: u64,
        /// `ready`, `unknown`, `degraded`, `failing`, `no tasks`, `no certificate`, `invalid`, or
        /// `off` with the ingress.
        pub status: String,
        /// Why the route is not ready, or empty.
        pub error: String,
    }

    /// A certificate of the HTTP ingress, without its key.
    pub struct Certificate {
        /// A host name, or `secret:NAME` for a certificate from a secret.
        pub name: String,
        /// The host names that it is valid for.
        pub hosts: Vec<String>,
        /// `acme`, `local`, `imported` or `secret`.
        pub source: String,
        /// The common name of its CA. Empty if it has not been issued yet.
        pub issuer: String,
        /// `valid`, `pending`, `renewing`, `failed`, `expired`, or `unused` if no route needs it.
        pub status: String,
        /// The end of its validity, if it has been issued.
        pub expires_at: Option<String>,
        /// When Shoal next tries to obtain or renew it.
        pub renews_at: Option<String>,
        /// The cause of the last failure, or empty.
        pub error: String,
    }
}

object! {
    /// Changes the settings of the ingress. Omitted fields keep their values.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    IngressRequest {
        /// Whether nodes serve the routes.
        enabled: bool,
        /// `managers` or `all`.
        placement: String,
        /// The TCP port for plain HTTP. Initially 80.
        #[serde(rename = "HTTPPort")]
        http_port: u16,
        /// The TCP port for HTTPS. Initially 443.
        #[serde(rename = "HTTPSPort")]
        https_port: u16,
        /// The addresses and ranges whose forwarding headers are kept.
        trusted_proxies: Vec<String>,
        /// Whether trusted proxies may use the PROXY protocol.
        proxy_protocol: bool,
        /// Whether each request is logged.
        access_log: bool,
        /// Whether Traefik's labels define routes.
        traefik_labels: bool,
        /// Whether a service needs no `traefik.enable=true` for that.
        traefik_exposed_by_default: bool,
        /// Another label that it needs, as `KEY=VALUE`, or empty for none.
        traefik_constraint: String,
        /// The names of the entry points that stand for the HTTP port.
        #[serde(rename = "TraefikHTTPEntryPoints")]
        traefik_http_entry_points: Vec<String>,
        /// The names of the entry points that stand for the HTTPS port.
        #[serde(rename = "TraefikHTTPSEntryPoints")]
        traefik_https_entry_points: Vec<String>,
        /// Whether Traefik routers on the HTTPS port redirect plain requests.
        traefik_redirect: bool,
        /// Replaces the imported Traefik settings. An empty `Service` removes it.
        traefik_import: TraefikImport,
        /// The shared middlewares that every route applies before its own.
        default_middlewares: Vec<String>,
        /// Values by `NAME.KIND.OPTION`. They replace the shared middlewares with these names.
        middlewares_add: BTreeMap<String, String>,
        /// The names of shared middlewares to remove.
        middlewares_remove: Vec<String>,
        /// The dashboard's host name, or empty for none.
        dashboard_host: String,
        /// The shared middlewares on the dashboard's route.
        dashboard_middlewares: Vec<String>,
        /// The name for which the ingress nodes answer DNS queries, or empty for none.
        entry_name: String,
        /// The directory URL of the ACME CA, or empty to use only the local CA.
        #[serde(rename = "ACMEDirectory")]
        acme_directory: String,
        /// The contact address of the ACME account, or empty for none.
        #[serde(rename = "ACMEEmail")]
        acme_email: String,
        /// The roots of the CA's server in PEM format, or empty for those of the system.
        #[serde(rename = "ACMERoots")]
        acme_roots: String,
        /// `cloudflare[:API_URL]`, `rfc2136:HOST[:PORT]`, or empty to turn DNS-01 off.
        #[serde(rename = "DNSProvider")]
        dns_provider: String,
        /// The zones whose names use DNS-01.
        #[serde(rename = "DNSZones")]
        dns_zones: Vec<String>,
        /// The name of the secret with the DNS provider's credentials.
        #[serde(rename = "DNSSecret")]
        dns_secret: String,
        /// The time for a DNS record to reach all name servers. Initially `10s`.
        #[serde(rename = "DNSDelay")]
        dns_delay: String,
        /// A service that gives up its ports. Either both changes are stored, or neither is.
        replaced_proxy: ReplacedProxy,
        /// Returns the result without changing anything.
        dry_run: bool,
    }
}

object! {
    /// Updates the service whose ports the ingress takes over. All fields are required.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    ReplacedProxy {
        /// The service's name or ID.
        service: String,
        /// The version that the client has read.
        version: u64,
        /// The new spec, as in Docker's API.
        #[cfg_attr(test, schema(value_type = Option<Object>))]
        spec: Box<ServiceSpec>,
    }
}

object! {
    /// Adds a certificate. Exactly one field is required.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    CertificateRequest {
        /// The names of one or two secrets that together hold a chain and its key in PEM format.
        secrets: Vec<String>,
        /// A chain and its key in PEM format, which Shoal renews through ACME.
        #[serde(rename = "PEM")]
        pem: String,
    }
}

impl HttpRoute {
    /// Returns the recent error rate for display, such as `25% (5/20)`, or `-` without responses.
    #[must_use]
    pub fn error_rate(&self) -> String {
        match self.errors.saturating_mul(100).checked_div(self.responses) {
            Some(percent) => format!("{percent}% ({}/{})", self.errors, self.responses),
            None => "-".to_owned(),
        }
    }
}
