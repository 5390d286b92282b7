//! Converts the configuration of a Traefik service into settings of the ingress.
//!
//! [`import`] is a pure function. Each step takes the options that it converts or knows to be
//! harmless. An option that is left, or a file that cannot be read, may restrict access, and
//! becomes an [`Obstacle`].

mod dynamic;
mod entry_points;
mod options;
mod plan;
mod providers;
mod service;
mod sources;
#[cfg(test)]
mod tests;

use options::Options;
pub use plan::{Contents, Input, Obstacle, Plan};
pub use service::{Origin, Traefik};
use shoal_model::labels::ROUTE_VERIFY;
pub use sources::is_configuration;

/// Static options that do not affect access to a route. A plugin counts where it is used.
const HARMLESS: [&str; 15] = [
    "accesslog",
    "api",
    "certificatesresolvers",
    "core.defaultrulesyntax",
    "experimental",
    "global",
    "hostresolver",
    "log",
    "metrics",
    "ocsp",
    "pilot",
    "ping",
    "serverstransport",
    "tcpserverstransport",
    "tracing",
];

/// Plans the switch from Traefik. If the plan [lacks files](Plan::wanted), the caller adds them to
/// the input and calls this again.
pub fn import(input: &Input<'_>) -> Plan {
    let mut plan = Plan::default();
    plan.import.service = input.traefik.name().to_owned();

    let mut options = sources::static_options(input, &mut plan);
    let files = sources::dynamic_options(input, &mut options, &mut plan);

    dynamic::convert(input, files, &mut plan);
    providers::convert(input, &mut options, &mut plan);
    entry_points::convert(input, &mut options, &mut plan);
    dynamic::check_entry_points(input, &mut plan);
    convert_resolvers(&mut options, &mut plan);

    if options.take_flag("serverstransport.insecureskipverify") {
        plan.import.routes.insert(ROUTE_VERIFY.key.into(), "false".into());
    }
    plan.request.access_log = options.is_on("accesslog").then_some(true);
    options.discard(&HARMLESS);
    plan.refuse_all(options);

    plan.accept(input);
    plan
}

fn convert_resolvers(options: &mut Options, plan: &mut Plan) {
    let resolvers = options.take_groups("certificatesresolvers");
    let is_only = resolvers.len() == 1;

    for (name, mut resolver) in resolvers {
        let email = resolver.take("acme.email").filter(|email| email.contains('@'));
        plan.request.acme_email = plan.request.acme_email.take().or(email);

        // Next to another resolver, one with its own server is usually for tests.
        let server = resolver.take("acme.caserver").filter(|url| !url.contains("//acme-v02.api."));
        if server.is_some() && (!is_only || resolver.is_on("acme.eab")) {
            plan.notes.push(format!("the CA of resolver {name} is not used: see --acme-directory"));
            continue;
        }

        plan.request.acme_directory = server;
        plan.certificate_files.extend(resolver.take("acme.storage"));
        if resolver.is_on("acme.dnschallenge") {
            plan.notes.push(format!(
                "resolver {name} uses DNS-01, whose credentials are not imported: see --dns-provider"
            ));
        }
    }
}
