//! Maps Traefik's entry points to the two ports of the ingress.

use std::collections::BTreeSet;

use shoal_api_types::v1::TraefikEntryPoint;
use shoal_model::ingress::TraefikSettings;

use super::options::{Options, is_true};
use super::plan::{Input, Plan};
use super::service::labels;

/// Options that tune connections, or select certificates.
const HARMLESS: [&str; 15] = [
    "allowacmebypass",
    "forwardedheaders.connection",
    "http.encodequerysemicolons",
    "http.maxheaderbytes",
    "http.redirections",
    "http.sanitizepath",
    "http.tls.certresolver",
    "http.tls.domains",
    "http2",
    "http3",
    "enablehttp3",
    "observability",
    "reuseport",
    "transport",
    "udp",
];
/// The addresses at which an entry point listens on all interfaces.
const ANY_ADDRESS: [&str; 3] = ["", "0.0.0.0", "[::]"];

struct EntryPoint {
    imported: TraefikEntryPoint,
    /// The options that are left.
    options: Options,
    host: String,
    /// The port in the container, or 0 if it is unknown.
    port: u16,
    is_udp: bool,
    published: Option<u16>,
}

pub(super) fn convert(input: &Input<'_>, options: &mut Options, plan: &mut Plan) {
    let mut groups = options.take_groups("entrypoints");
    if groups.is_empty() {
        groups.insert("http".into(), Options::new([("address".into(), ":80".into())].into()));
    }

    let mut others = Vec::from_iter(groups.into_iter().map(|(name, it)| EntryPoint::new(input, name, it)));
    plan.import.entry_points = others.iter().map(|it| it.imported.clone()).collect();

    let usual = TraefikSettings::default();
    let is_published = others.iter().any(|it| it.published.is_some() && it.imported.name != "traefik");
    let mut take = |named: &Option<Vec<String>>, port, names: &[String]| {
        let best = others.iter().filter(|it| it.published.is_some() == is_published);
        let best = best.filter_map(|it| Some((it.rank(port, names)?, it.imported.name.clone()))).min();
        let names = named.clone().unwrap_or_else(|| Vec::from_iter(best.map(|(_, name)| name)));
        Vec::from_iter(
            others.extract_if(.., |it| names.iter().any(|name| name.eq_ignore_ascii_case(&it.imported.name))),
        )
    };
    let https = take(&input.flags.traefik_https_entry_points, 443, &usual.https_entry_points);
    let http = take(&input.flags.traefik_http_entry_points, 80, &usual.http_entry_points);

    assign_ports(input, &http, &https, plan);
    report_others(input, &others, plan);

    let mut served = Vec::from_iter(http.into_iter().chain(https));
    if served.is_empty() {
        plan.refuse("entrypoints", "none is published on port 80 or 443: see --traefik-https-entry-point");
    }
    convert_trust(input, &mut served, plan);
    if plan.request.trusted_proxies.is_some() {
        plan.notes.push("allowlists apply to the client behind a trusted proxy, and not to the proxy".into());
    }
    for entry_point in served {
        entry_point.check_address(input, plan);
        entry_point.check_options(plan);
    }
}

fn assign_ports(input: &Input<'_>, http: &[EntryPoint], https: &[EntryPoint], plan: &mut Plan) {
    let names = |all: &[EntryPoint]| Vec::from_iter(all.iter().map(|it| it.imported.name.clone()));
    plan.request.traefik_http_entry_points = Some(names(http));
    plan.request.traefik_https_entry_points = Some(names(https));
    plan.request.http_port = http.iter().find_map(|it| it.published);
    plan.request.https_port = https.iter().find_map(|it| it.published);

    // A redirect in Traefik's own labels must outlive its service.
    let has_redirect =
        labels(input.traefik.spec).keys().any(|key| key.to_ascii_lowercase().contains(".redirectscheme."));
    plan.request.traefik_redirect = Some(has_redirect || http.iter().all(|it| it.imported.redirects));
}

fn report_others(input: &Input<'_>, others: &[EntryPoint], plan: &mut Plan) {
    for EntryPoint { imported: TraefikEntryPoint { name, .. }, port, .. } in others {
        if matches!(name.as_str(), "traefik" | "metrics" | "ping") {
            continue;
        }

        let is_published = input.traefik.ports().iter().any(|it| it["TargetPort"] == *port);
        let result = if is_published { "Traefik keeps running for it" } else { "its routers are not served" };
        plan.notes.push(format!("the ingress does not replace entry point {name}: {result}"));
        plan.is_still_needed |= is_published;
    }
}

/// Converts the trusted addresses, of which the ingress has one list.
fn convert_trust(input: &Input<'_>, served: &mut [EntryPoint], plan: &mut Plan) {
    let is_chosen = input.flags.trusted_proxies.is_some();
    if !is_chosen {
        check_proxy_protocol(served, plan);
    }

    for EntryPoint { options, .. } in served {
        for section in ["forwardedheaders", "proxyprotocol"] {
            let key = options.key(section);
            let is_insecure = options.take_flag(&format!("{section}.insecure"));
            let ranges =
                Vec::from_iter(BTreeSet::from_iter(options.take_list(&format!("{section}.trustedips"))));

            if section == "proxyprotocol" && (!ranges.is_empty() || is_insecure && is_chosen) {
                plan.request.proxy_protocol = Some(true);
            }
            if is_chosen {
                continue;
            }

            if is_insecure {
                plan.refuse(&key, "it trusts every client: name the load balancers with --trusted-proxy");
            } else if !ranges.is_empty() {
                narrow_trust(&key, &ranges, plan);
            }
        }
    }
}

/// Keeps the trusted addresses that are also in `ranges`.
fn narrow_trust(key: &str, ranges: &[String], plan: &mut Plan) {
    let trusted = plan.request.trusted_proxies.get_or_insert_with(|| ranges.to_vec());
    if trusted.as_slice() == ranges {
        return;
    }

    // An untrusted load balancer could not connect with the PROXY protocol.
    if !trusted.iter().any(|range| ranges.contains(range)) || plan.request.proxy_protocol.is_some() {
        plan.refuse(key, "the lists of trusted addresses differ: choose one with --trusted-proxy");
    } else {
        trusted.retain(|range| ranges.contains(range));
        plan.notes.push(format!("{key}: the ingress trusts only the addresses that all lists have"));
    }
}

/// Refuses an entry point that trusts no proxy next to one with the PROXY protocol. The load balancer
/// may relay its connections unchanged, so that clients could write the header themselves.
fn check_proxy_protocol(served: &[EntryPoint], plan: &mut Plan) {
    let has_header = |it: &EntryPoint| it.options.values.contains_key("proxyprotocol.trustedips");
    if !served.iter().any(has_header) {
        return;
    }

    for other in served.iter().filter(|it| !has_header(it) && !it.options.is_on("forwardedheaders")) {
        let problem = "it is off, but the ingress trusts a load balancer on both ports: make that send the \
                       PROXY header on both, and name it with --trusted-proxy";
        plan.refuse(&other.options.key("proxyprotocol"), problem);
    }
}

impl EntryPoint {
    fn new(input: &Input<'_>, name: String, mut options: Options) -> Self {
        let address = options.take("address").unwrap_or_default().to_ascii_lowercase();
        let (address, protocol) = address.split_once('/').unwrap_or((&address, "tcp"));
        let (host, port) = address.rsplit_once(':').unwrap_or_default();
        let port = port.parse().unwrap_or_default();
        let is_udp = protocol != "tcp";

        let qualify = |name: String| if name.contains('@') { name } else { name + "@swarm" };
        // With the lowest priority, the redirect gets only the requests that no router matches.
        let is_last = options.take("http.redirections.entrypoint.priority").as_deref() == Some("1");
        let imported = TraefikEntryPoint {
            name,
            middlewares: options.take_list("http.middlewares").into_iter().map(qualify).collect(),
            as_default: options.take_flag("asdefault"),
            tls: options.is_on("http.tls"),
            redirects: options.is_on("http.redirections.entrypoint") && !is_last,
        };

        let published = input.traefik.published_port(port).filter(|_| !is_udp);
        Self { imported, options, host: host.to_owned(), port, is_udp, published }
    }

    /// Returns how well it stands for port 80 or 443, if it does. The least is the best.
    fn rank(&self, port: u16, usual_names: &[String]) -> Option<(usize, bool)> {
        let is_other = |number: u16| number != port && matches!(number, 80 | 443);
        if self.is_udp || is_other(self.published.unwrap_or(self.port)) {
            return None;
        }

        let signs =
            [self.published == Some(port), self.port == port, usual_names.contains(&self.imported.name)];
        Some((signs.iter().position(|sign| *sign)?, self.is_bound()))
    }

    fn is_bound(&self) -> bool {
        !ANY_ADDRESS.contains(&self.host.as_str())
    }

    /// Refuses an entry point that fewer clients reach than would reach the ingress.
    fn check_address(&self, input: &Input<'_>, plan: &mut Plan) {
        let port = self.published.unwrap_or(self.port);
        let labels = labels(input.traefik.spec);
        let binding = ["", "/tcp"].iter().find_map(|end| labels.get(&format!("shoal.publish.{port}{end}")));

        let limit = match binding.or_else(|| self.is_bound().then_some(&self.host)) {
            Some(address) => format!("listens only on {address}"),
            // A stopped Traefik may have given up its ports for the ingress.
            None if self.published.is_none() && (input.is_running || !matches!(port, 80 | 443)) => {
                format!("does not publish port {port}")
            }
            None => return,
        };
        plan.refuse(
            &format!("entrypoints.{}.address", self.imported.name),
            format!("Traefik {limit}, but the ingress listens on all addresses: restrict it with a firewall or --default-middleware"),
        );
    }

    fn check_options(self, plan: &mut Plan) {
        let mut options = self.options;
        if let Some(name) = options.take_list("http.tls.options").pop() {
            let name = name.trim_end_matches("@file").to_owned();
            if name != "default" && !plan.import.tls_options.contains(&name) {
                plan.refuse_tls(&format!("{}={name}", options.key("http.tls.options")));
            }
        }

        let characters = options.take_section("http.encodedcharacters");
        if !characters.values.values().all(|value| is_true(value)) {
            plan.refuse(
                &options.key("http.encodedcharacters"),
                "the ingress forwards encoded characters unless they could avoid a middleware: check \
                 that the applications handle them safely",
            );
        }

        options.discard(&HARMLESS);
        options.discard_headings(&["forwardedheaders", "http", "http.tls", "proxyprotocol"]);
        plan.refuse_all(options);
    }
}
