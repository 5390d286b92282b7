//! Arguments of `shoal ingress`, `shoal route` and `shoal certificate`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::ListArgs;
use crate::output::Format;
use crate::parse;

const EXIT_CODE: &str =
    "Exit code 3 means that the settings were saved, but that a node does not serve them.";

/// Subcommands of `ingress`.
#[derive(Debug, Subcommand)]
pub enum IngressCommand {
    /// Serve the routes of services over HTTP and HTTPS. This accepts the terms of the ACME CA.
    #[command(after_help = EXIT_CODE)]
    Enable(Box<IngressSettings>),
    /// Change the settings.
    #[command(after_help = EXIT_CODE)]
    Update(Box<IngressSettings>),
    /// Stop serving routes. The settings and the certificates are kept.
    Disable,
    /// Show the settings and the nodes that serve the ingress.
    Status {
        /// Output format.
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
}

/// Flags of `ingress enable` and `ingress update`. Omitted settings keep their values. A repeatable
/// flag replaces its earlier values, and an empty value removes them.
#[derive(Debug, Args)]
pub struct IngressSettings {
    /// The nodes that serve the ingress and get its private keys (initially managers). The node
    /// label shoal.ingress overrides it.
    #[arg(long, value_parser = ["managers", "all"])]
    pub nodes: Option<String>,
    /// TCP port for plain HTTP (initially 80).
    #[arg(long, value_name = "PORT")]
    pub http_port: Option<u16>,
    /// TCP port for HTTPS (initially 443).
    #[arg(long, value_name = "PORT")]
    pub https_port: Option<u16>,
    /// Address or range of a load balancer whose forwarding headers are kept (repeatable). Replaces
    /// the earlier ones, and an empty value removes them.
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    pub trusted_proxy: Vec<String>,
    /// Accept the PROXY protocol from trusted proxies.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub proxy_protocol: Option<bool>,
    /// Write a line for each request to the log of the node that receives it.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub access_log: Option<bool>,
    /// Answer DNS queries for this name on port 53, each node with its own address, so that visitors
    /// avoid dead hosts. An empty value turns that off.
    #[arg(long, value_name = "NAME")]
    pub entry_name: Option<String>,
    /// Serve the dashboard on this host name. An empty value turns that off.
    #[arg(long, value_name = "HOST")]
    pub dashboard_host: Option<String>,
    /// Shared middleware for the dashboard, such as an allowlist (repeatable). Replaces the earlier
    /// ones, and an empty value removes them.
    #[arg(long, value_name = "NAME")]
    pub dashboard_middleware: Vec<String>,
    /// Define a shared middleware with Traefik's options, such as
    /// office.ipallowlist.sourcerange=10.0.0.0/8 (repeatable). Replaces all earlier options of that
    /// name.
    #[arg(long, value_name = "NAME.KIND.OPTION=VALUE", value_parser = parse::pair)]
    pub middleware: Vec<(String, String)>,
    /// Remove a shared middleware (repeatable).
    #[arg(long, value_name = "NAME")]
    pub middleware_rm: Vec<String>,
    /// Shared middleware that every route applies before its own (repeatable). Replaces the
    /// earlier ones, and an empty value removes them.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub default_middleware: Vec<String>,
    /// Show the routes and the warnings that would result, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Return without waiting for the nodes.
    #[arg(long, short)]
    pub detach: bool,

    /// Contact address of the ACME account.
    #[arg(long, value_name = "ADDRESS", help_heading = "Certificates")]
    pub acme_email: Option<String>,
    /// Directory URL of the ACME CA (initially that of Let's Encrypt). With an empty value, the
    /// local CA issues all certificates.
    #[arg(long, value_name = "URL", help_heading = "Certificates")]
    pub acme_directory: Option<String>,
    /// PEM file with the root certificates of a private ACME server. An empty value restores the
    /// system's.
    #[arg(long, value_name = "FILE", help_heading = "Certificates")]
    pub acme_roots: Option<String>,
    /// Provider for DNS-01 challenges: cloudflare or rfc2136:HOST[:PORT]. An empty value turns
    /// DNS-01 off.
    #[arg(long, value_name = "PROVIDER", help_heading = "Certificates")]
    pub dns_provider: Option<String>,
    /// Zone whose names use DNS-01 (repeatable). Replaces the earlier ones.
    #[arg(long, value_name = "ZONE", value_delimiter = ',', help_heading = "Certificates")]
    pub dns_zone: Vec<String>,
    /// Secret with a Cloudflare API token, or with a TSIG key as hmac-sha256:NAME:BASE64.
    #[arg(long, value_name = "SECRET", help_heading = "Certificates")]
    pub dns_secret: Option<String>,
    /// Time for a DNS record to reach all name servers (initially 10s).
    #[arg(long, value_name = "DURATION", help_heading = "Certificates")]
    pub dns_delay: Option<String>,

    /// Serve the routes in Traefik's labels. Imports the configuration of the Traefik service, and
    /// takes over its ports.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(help_heading = "Traefik labels")]
    pub traefik_labels: Option<bool>,
    /// Also read the labels of services without traefik.enable=true.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(help_heading = "Traefik labels")]
    pub traefik_exposed_by_default: Option<bool>,
    /// Another label that a service needs. An empty value removes the constraint.
    #[arg(long, value_name = "K=V", help_heading = "Traefik labels")]
    pub traefik_constraint: Option<String>,
    /// All entry points that stand for the HTTP port (initially web,http).
    #[arg(long, value_name = "NAME", value_delimiter = ',', help_heading = "Traefik labels")]
    pub traefik_http_entry_point: Vec<String>,
    /// All entry points that stand for the HTTPS port (initially
    /// websecure,https,web-secure,web-secured).
    #[arg(long, value_name = "NAME", value_delimiter = ',', help_heading = "Traefik labels")]
    pub traefik_https_entry_point: Vec<String>,
    /// Redirect plain requests for routers on the HTTPS port (initially true).
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(help_heading = "Traefik labels")]
    pub traefik_redirect: Option<bool>,
    /// The options of the import.
    #[command(flatten)]
    pub source: TraefikSource,
}

/// Flags that control the import of Traefik's configuration.
#[derive(Debug, Default, Args)]
pub struct TraefikSource {
    /// The service to import (default: the one that runs Traefik). An empty value imports nothing,
    /// and removes an earlier import with its restrictions.
    #[arg(long, value_name = "SERVICE", requires = "traefik_labels", help_heading = "Traefik labels")]
    pub traefik_service: Option<String>,
    /// Read a file or directory of Traefik's container from a local copy (repeatable).
    #[arg(long, value_name = "PATH=COPY", value_parser = parse::pair, requires = "traefik_labels")]
    #[arg(help_heading = "Traefik labels")]
    pub traefik_file: Vec<(String, String)>,
    /// Switch although this option, file, middleware or service prevents it (repeatable).
    #[arg(long, value_name = "NAME", requires = "traefik_labels", help_heading = "Traefik labels")]
    pub traefik_ignore: Vec<String>,
}

/// Subcommands of `route`.
#[derive(Debug, Subcommand)]
pub enum RouteCommand {
    /// List the HTTP routes with their targets and problems.
    #[command(alias = "list")]
    Ls {
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
}

/// Subcommands of `certificate`.
#[derive(Debug, Subcommand)]
pub enum CertificateCommand {
    /// List the certificates with their expiry and problems.
    #[command(alias = "list")]
    Ls {
        /// Output options.
        #[command(flatten)]
        list: ListArgs,
    },
    /// Serve a certificate from secrets. New versions of the secrets replace it.
    Add {
        /// Secret with the certificate and its chain in PEM format.
        secret: String,
        /// Secret with the private key, unless the first one has it.
        key_secret: Option<String>,
    },
    /// Import the certificates in Traefik's acme.json. Shoal renews them through ACME.
    Import {
        /// The file, or - for stdin.
        file: PathBuf,
    },
    /// Renew a certificate now, or retry a failed order.
    Renew {
        /// Certificate name.
        name: String,
        /// Return without waiting for the result.
        #[arg(long, short)]
        detach: bool,
    },
    /// Remove certificates that come from secrets or that no route uses.
    #[command(alias = "remove")]
    Rm {
        /// Certificate names.
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Print the certificate of the local CA, which signs those of development names.
    Root,
}
