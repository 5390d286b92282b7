//! The `shoal ingress` and `shoal route` commands.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use shoal_api_types::v1::operations::{InspectIngress, ListRoutes, UpdateIngress};
use shoal_api_types::v1::{HttpRoute, Ingress, IngressNode, IngressRequest, IngressResponse};
use tokio::time::{Instant, sleep};

use super::{content, traefik};
use crate::args::{IngressCommand, IngressSettings, ListArgs};
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::output::{self, Format};

/// How long a change waits for the nodes' reports, and how often it checks.
const START_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The fields of a request, and the flags that set them.
const FLAGS: &[(&str, &str)] = &[
    ("MiddlewaresAdd", "--middleware"),
    ("MiddlewaresRemove", "--middleware-rm"),
    ("DefaultMiddlewares", "--default-middleware"),
    ("DashboardMiddlewares", "--dashboard-middleware"),
    ("DashboardHost", "--dashboard-host"),
    ("EntryName", "--entry-name"),
    ("TrustedProxies", "--trusted-proxy"),
    ("HTTPPort", "--http-port"),
    ("HTTPSPort", "--https-port"),
    ("ACMEDirectory", "--acme-directory"),
    ("ACMEEmail", "--acme-email"),
    ("ACMERoots", "--acme-roots"),
    ("DNSProvider", "--dns-provider"),
    ("DNSZones", "--dns-zone"),
    ("DNSSecret", "--dns-secret"),
    ("DNSDelay", "--dns-delay"),
];

pub(crate) async fn run(client: &Client, subcommand: IngressCommand) -> Outcome {
    match subcommand {
        IngressCommand::Enable(flags) => change(client, Some(true), *flags).await?,
        IngressCommand::Update(flags) => change(client, None, *flags).await?,
        IngressCommand::Disable => {
            let request = IngressRequest { enabled: Some(false), ..IngressRequest::default() };
            client.call(UpdateIngress { request }).await?;
            output::print("The ingress is off. Its settings and certificates were kept.");
        }
        IngressCommand::Status { format: Format::Json } => {
            output::print(&output::json(&client.call_json(InspectIngress {}).await?))
        }
        IngressCommand::Status { format: Format::Table } => {
            output::print(&describe(&client.call(InspectIngress {}).await?))
        }
    }
    Ok(())
}

fn request(enabled: Option<bool>, flags: IngressSettings) -> Outcome<IngressRequest> {
    let list = |items: Vec<String>| Some(items).filter(|items| !items.is_empty());
    let read = |file: String| if file.is_empty() { Ok(Vec::new()) } else { content::read(Path::new(&file)) };

    let mut keys = BTreeSet::new();
    if let Some((key, _)) = flags.middleware.iter().find(|(key, _)| !keys.insert(key.to_ascii_lowercase())) {
        return Err(CliError::Usage(format!(
            "--middleware: {key} is repeated: separate its values with commas"
        )));
    }

    Ok(IngressRequest {
        enabled,
        placement: flags.nodes,
        http_port: flags.http_port,
        https_port: flags.https_port,
        trusted_proxies: list(flags.trusted_proxy),
        proxy_protocol: flags.proxy_protocol,
        access_log: flags.access_log,
        traefik_labels: flags.traefik_labels,
        traefik_exposed_by_default: flags.traefik_exposed_by_default,
        traefik_constraint: flags.traefik_constraint,
        traefik_http_entry_points: list(flags.traefik_http_entry_point),
        traefik_https_entry_points: list(flags.traefik_https_entry_point),
        traefik_redirect: flags.traefik_redirect,
        traefik_import: None,
        default_middlewares: list(flags.default_middleware),
        middlewares_add: (!flags.middleware.is_empty()).then(|| flags.middleware.into_iter().collect()),
        middlewares_remove: list(flags.middleware_rm),
        dashboard_host: flags.dashboard_host,
        dashboard_middlewares: list(flags.dashboard_middleware),
        entry_name: flags.entry_name,
        acme_directory: flags.acme_directory,
        acme_email: flags.acme_email,
        acme_roots: flags
            .acme_roots
            .map(read)
            .transpose()?
            .map(|pem| String::from_utf8_lossy(&pem).into_owned()),
        dns_provider: flags.dns_provider,
        dns_zones: list(flags.dns_zone),
        dns_secret: flags.dns_secret,
        dns_delay: flags.dns_delay,
        replaced_proxy: None,
        dry_run: Some(flags.dry_run),
    })
}

/// Replaces the field's name in an error with the flag that the user has typed.
fn with_flag_name(error: CliError) -> CliError {
    let text = error.to_string();
    let Some((field, problem)) = text.split_once(": ") else { return error };
    match FLAGS.iter().find(|(name, _)| *name == field) {
        Some((_, flag)) => CliError::Failed(format!("{flag}: {problem}")),
        None => error,
    }
}

async fn change(client: &Client, enabled: Option<bool>, mut flags: IngressSettings) -> Outcome {
    let is_dry_run = flags.dry_run;
    let is_detached = flags.detach;
    let source = std::mem::take(&mut flags.source);
    let request = request(enabled, flags)?;

    let (response, obstacles) = if request.traefik_labels == Some(true) {
        Box::pin(traefik::switch(client, &source, request)).await?
    } else {
        (client.call(UpdateIngress { request }).await.map_err(with_flag_name)?, Vec::new())
    };
    let IngressResponse { mut ingress, routes, warnings } = response;
    for warning in &warnings {
        print_status!("warning: {warning}");
    }

    if is_dry_run {
        if !ingress.traefik_import.service.is_empty() {
            print_status!("{}\n", describe_settings(&ingress).trim_end());
        }
        print_routes(&routes);
        traefik::refuse(&obstacles)?;
        print_status!("Dry run: nothing was changed.");
        return Ok(());
    }

    // A port can still belong to the proxy that the ingress replaces.
    let deadline = Instant::now() + START_TIMEOUT;
    let is_starting = |ingress: &Ingress| {
        !is_detached && ingress.nodes.iter().any(|node| matches!(&*node.status, "starting" | "failed"))
    };
    if is_starting(&ingress) {
        print_status!("Waiting for {}", output::counted(ingress.nodes.len(), "node"));
    }
    while is_starting(&ingress) && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        ingress = client.call(InspectIngress {}).await?;
    }

    output::print(&describe(&ingress));
    if enabled.is_some() && routes.is_empty() {
        print_status!("\nTo serve a host name, run `shoal deploy --route HOST` in the project's directory.");
    }

    let failed =
        Vec::from_iter(ingress.nodes.iter().filter(|it| it.status != "ready").map(|it| it.name.as_str()));
    let problem = match &failed[..] {
        _ if is_detached || !ingress.enabled => return Ok(()),
        [] if !ingress.nodes.is_empty() => return Ok(()),
        [] => "every node has the label shoal.ingress=false".to_owned(),
        names => format!("the ingress is not ready on {}: see `shoal ingress status`", names.join(", ")),
    };
    Err(CliError::NotConverged(format!("the settings were saved, but {problem}")))
}

fn describe_settings(ingress: &Ingress) -> String {
    let on = |is_on| if is_on { "on" } else { "off" }.to_owned();
    let directory = Some(ingress.acme_directory.as_str()).filter(|url| !url.is_empty());

    let mut lines = vec![
        ("Ingress", on(ingress.enabled)),
        ("Nodes", ingress.placement.clone()),
        ("Ports", format!("{} (HTTP), {} (HTTPS)", ingress.http_port, ingress.https_port)),
        ("Entry name", ingress.entry_name.clone()),
        ("ACME directory", directory.unwrap_or("none: the local CA issues all certificates").to_owned()),
        ("ACME email", ingress.acme_email.clone()),
        ("DNS provider", ingress.dns_provider.clone()),
        ("DNS zones", ingress.dns_zones.join(", ")),
        ("DNS secret", ingress.dns_secret.clone()),
        ("DNS delay", ingress.dns_delay.clone()),
        ("Dashboard", ingress.dashboard_host.clone()),
        ("Dashboard middlewares", ingress.dashboard_middlewares.join(", ")),
        ("Middlewares", ingress.middlewares.join(", ")),
        ("Default middlewares", ingress.default_middlewares.join(", ")),
        ("Trusted proxies", ingress.trusted_proxies.join(", ")),
        ("PROXY protocol", on(ingress.proxy_protocol)),
        ("Access log", on(ingress.access_log)),
        ("Traefik labels", on(ingress.traefik_labels)),
    ];
    if ingress.traefik_labels {
        let import = &ingress.traefik_import;
        lines.extend([
            ("  Exposed by default", on(ingress.traefik_exposed_by_default)),
            ("  Constraint", ingress.traefik_constraint.clone()),
            ("  HTTP entry points", ingress.traefik_http_entry_points.join(", ")),
            ("  HTTPS entry points", ingress.traefik_https_entry_points.join(", ")),
            ("  Redirect", on(ingress.traefik_redirect)),
            ("  Imported from", import.service.clone()),
            ("  Imported constraint", import.constraint.clone()),
            ("  Default rule", import.default_rule.clone()),
        ]);
        for entry_point in import.entry_points.iter().filter(|it| !it.middlewares.is_empty()) {
            lines.push((
                "  Middlewares",
                format!("{} on {}", entry_point.middlewares.join(", "), entry_point.name),
            ));
        }
    }
    lines.retain(|(_, value)| !value.is_empty());
    output::fields(&lines)
}

fn describe(ingress: &Ingress) -> String {
    let row =
        |node: &IngressNode| [&node.name, &node.address, &node.status, &node.error].map(String::clone).into();
    let nodes = output::untruncated_table(
        &["NODE", "ADDRESS", "STATUS", "ERROR"],
        &Vec::from_iter(ingress.nodes.iter().map(row)),
    );

    let fields = describe_settings(ingress);
    if !ingress.enabled {
        return fields;
    }

    let records = describe_delegation(ingress).map(|text| format!("\n\n{text}")).unwrap_or_default();
    format!("{}\n\n{}{records}", fields.trim_end(), nodes.trim_end())
}

fn describe_delegation(ingress: &Ingress) -> Option<String> {
    let name = output::sanitize(&ingress.entry_name);
    let records =
        String::from_iter(ingress.entry_records.iter().map(|it| format!("\n  {}", output::sanitize(it))));

    (!records.is_empty()).then(|| {
        format!("{name} needs these DNS records, and no other NS records. Point sites to it with CNAME records.{records}")
    })
}

/// Prints the records of the entry name after the nodes have changed. A failure is ignored, because that
/// change is complete.
pub(super) async fn print_delegation(client: &Client) {
    if let Some(text) = client.call(InspectIngress {}).await.ok().as_ref().and_then(describe_delegation) {
        output::print(&text);
    }
}

/// Returns a route's URLs, or its rule if it names no host.
fn addresses(route: &HttpRoute) -> Vec<String> {
    if route.urls.is_empty() { vec![route.rule.clone()] } else { route.urls.clone() }
}

fn print_routes(routes: &[HttpRoute]) {
    let rows = routes.iter().flat_map(|route| {
        let row = |address| {
            vec![
                address,
                route.service.clone(),
                route.target.clone(),
                route.status.clone(),
                route.error_rate(),
                route.error.clone(),
            ]
        };
        addresses(route).into_iter().map(row)
    });
    output::print(&output::untruncated_table(
        &["URL", "SERVICE", "TARGET", "STATUS", "ERROR RATE", "ERROR"],
        &Vec::from_iter(rows),
    ));
}

pub(crate) async fn list_routes(client: &Client, list: ListArgs) -> Outcome {
    let routes = client.call(ListRoutes {}).await?;
    if list.quiet {
        routes.iter().flat_map(addresses).for_each(|address| output::print(&output::sanitize(&address)));
    } else if list.format == Format::Json {
        output::print(&output::json(&routes));
    } else {
        print_routes(&routes);
    }
    Ok(())
}

/// Prints where a service is served. A failure is ignored, because the service has been deployed.
pub(super) async fn print_urls(client: &Client, service: &str) {
    let routes = client.call(ListRoutes {}).await.unwrap_or_default();
    for route in routes.iter().filter(|route| route.service == service) {
        let note = match (route.status.as_str(), route.error.as_str()) {
            ("ready", _) => String::new(),
            ("no certificate", "") => " (waiting for its certificate: see `shoal certificate ls`)".to_owned(),
            (status, "") | (_, status) => format!(" ({status})"),
        };
        route.urls.iter().for_each(|url| print_status!("route: {url}{note}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_the_flag_instead_of_the_field() {
        let shown = |text: &str| with_flag_name(CliError::Failed(text.to_owned())).to_string();
        assert_eq!(shown("MiddlewaresAdd: a.errors: missing"), "--middleware: a.errors: missing");
        assert_eq!(shown("failed to connect: refused"), "failed to connect: refused");
    }
}
