//! The input and the result of an import.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::Value;
use shoal_api_types::v1::{Ingress, IngressRequest, TraefikImport};
use shoal_model::Secret;

use super::options::{Options, is_within};
use super::service::Traefik;

/// The texts of the files at or below a path, by their paths, or why they cannot be read.
pub type Contents = Result<BTreeMap<String, String>, String>;

pub struct Input<'a> {
    pub traefik: Traefik<'a>,
    /// Whether it has a running task.
    pub is_running: bool,
    /// The specs of all services.
    pub services: &'a [&'a Value],
    /// The current settings.
    pub ingress: &'a Ingress,
    /// The user's own changes, which take precedence over Traefik's configuration.
    pub flags: &'a IngressRequest,
    /// The subjects of the obstacles that the user accepts.
    pub ignored: &'a [String],
    /// The files that have been read so far, by their paths in Traefik's container.
    pub files: BTreeMap<String, Contents>,
}

impl Input<'_> {
    pub(super) fn ignores(&self, subject: &str) -> bool {
        let subject = subject.to_ascii_lowercase();
        self.ignored.iter().any(|ignored| is_within(&subject, &ignored.to_ascii_lowercase()))
    }
}

/// A reason not to switch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    /// An option, a file, a middleware or a service.
    pub subject: String,
    pub problem: String,
    pub can_be_ignored: bool,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.subject, self.problem)
    }
}

/// A certificate, key or token that the ingress reads from a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Credential {
    /// Holds the name of an existing secret.
    Secret(String),
    /// Holds the content of a new one.
    Data(Secret),
}

/// The settings for DNS-01 challenges.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsChallenge {
    /// In the notation of `--dns-provider`.
    pub provider: String,
    pub zones: BTreeSet<String>,
    pub credential: Credential,
}

#[derive(Debug, Default)]
pub struct Plan {
    /// The settings that also have flags.
    pub(super) request: IngressRequest,
    pub(super) import: TraefikImport,
    pub obstacles: Vec<Obstacle>,
    /// Differences that open no route.
    pub notes: Vec<String>,
    /// The paths that the input lacks. Each is also an obstacle.
    pub wanted: BTreeSet<String>,
    /// The contents of Traefik's `acme.json` files, by their paths.
    pub acme_files: BTreeMap<String, Secret>,
    /// The chain and the key of each other certificate, by the chain's path or option.
    pub certificates: BTreeMap<String, [Credential; 2]>,
    pub dns: Option<DnsChallenge>,
    /// Whether Traefik publishes entry points that the ingress does not replace.
    pub is_still_needed: bool,
}

impl Plan {
    /// Returns the request with the user's `flags`, and with Traefik's settings where it has none.
    pub fn request(&self, flags: IngressRequest) -> IngressRequest {
        let imported = self.request.clone();
        let mut middlewares = imported.middlewares_add.unwrap_or_default();
        middlewares.extend(flags.middlewares_add.unwrap_or_default());

        IngressRequest {
            http_port: flags.http_port.or(imported.http_port),
            https_port: flags.https_port.or(imported.https_port),
            trusted_proxies: flags.trusted_proxies.or(imported.trusted_proxies),
            proxy_protocol: flags.proxy_protocol.or(imported.proxy_protocol),
            access_log: flags.access_log.or(imported.access_log),
            traefik_exposed_by_default: flags
                .traefik_exposed_by_default
                .or(imported.traefik_exposed_by_default),
            traefik_http_entry_points: flags.traefik_http_entry_points.or(imported.traefik_http_entry_points),
            traefik_https_entry_points: flags
                .traefik_https_entry_points
                .or(imported.traefik_https_entry_points),
            traefik_redirect: flags.traefik_redirect.or(imported.traefik_redirect),
            traefik_import: Some(self.import.clone()),
            middlewares_add: Some(middlewares),
            acme_directory: flags.acme_directory.or(imported.acme_directory),
            acme_email: flags.acme_email.or(imported.acme_email),
            ..flags
        }
    }

    /// Refuses to open the ports of a pinned Traefik on the `added` nodes, where it has no task.
    pub fn check_placement(&mut self, traefik: Traefik<'_>, added: &[&str], ignored: &[String]) {
        let is_ignored = ignored.iter().any(|subject| subject.eq_ignore_ascii_case("placement"));
        if added.is_empty() || is_ignored || !traefik.is_pinned() {
            return;
        }

        let problem = format!(
            "Traefik does not listen on {}, but the ingress would: choose its nodes with the node \
             label shoal.ingress=true or shoal.ingress=false",
            added.join(", ")
        );
        self.refuse("placement", problem);
    }

    pub(super) fn refuse(&mut self, subject: &str, problem: impl fmt::Display) {
        let obstacle =
            Obstacle { subject: subject.into(), problem: problem.to_string(), can_be_ignored: true };
        if !self.obstacles.contains(&obstacle) {
            self.obstacles.push(obstacle);
        }
    }

    /// Refuses TLS options that apply to all routers, and may require client certificates.
    pub(super) fn refuse_tls(&mut self, subject: &str) {
        let problem = "the ingress cannot require client certificates (clientAuth) or apply unknown TLS \
                       options: keep Traefik, or remove them from its configuration";
        self.obstacles.push(Obstacle {
            subject: subject.into(),
            problem: problem.into(),
            can_be_ignored: false,
        });
    }

    /// Refuses the options that no step has taken. Their values may be credentials.
    pub(super) fn refuse_all(&mut self, options: Options) {
        for key in options.values.keys() {
            self.refuse(&options.key(key), "unsupported option, which may restrict access");
        }
    }

    /// Turns the obstacles that the user accepts into notes.
    pub(super) fn accept(&mut self, input: &Input<'_>) {
        let accepted = self.obstacles.extract_if(.., |it| it.can_be_ignored && input.ignores(&it.subject));
        self.notes.extend(accepted.map(|obstacle| format!("ignoring {}", obstacle.subject)));
    }

    /// Returns the files at or below a path, or records why they are unknown.
    pub(super) fn read(&mut self, input: &Input<'_>, path: &str) -> Option<BTreeMap<String, String>> {
        let cause = match input.files.get(path) {
            Some(Ok(files)) => return Some(files.clone()),
            Some(Err(cause)) => cause.as_str(),
            None => {
                self.wanted.insert(path.to_owned());
                "it was not supplied"
            }
        };
        self.refuse_file(path, cause);
        None
    }

    pub(super) fn refuse_file(&mut self, path: &str, cause: &str) {
        self.refuse(
            path,
            format!("failed to read it: {cause}; supply a copy with --traefik-file {path}=COPY"),
        );
    }
}
