//! Converts the configuration of a Traefik service into settings of the ingress.
//!
//! [`import`] is a pure function. Each step takes the options that it converts or knows to be
//! harmless. An option that is left, or a file that cannot be read, may restrict access, and
//! becomes an [`Obstacle`].

mod certificates;
mod dynamic;
mod entry_points;
mod options;
mod plan;
mod providers;
mod service;
mod sources;
#[cfg(test)]
mod tests;

pub use plan::{Contents, Credential, DnsChallenge, Input, Obstacle, Plan};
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
    let mut files = sources::dynamic_options(input, &mut options, &mut plan);

    certificates::convert_files(input, &mut files, &mut plan);
    dynamic::convert(input, files, &mut plan);
    providers::convert(input, &mut options, &mut plan);
    entry_points::convert(input, &mut options, &mut plan);
    dynamic::check_entry_points(input, &mut plan);
    certificates::convert_resolvers(input, &mut options, &mut plan);

    if options.take_flag("serverstransport.insecureskipverify") {
        plan.import.routes.insert(ROUTE_VERIFY.key.into(), "false".into());
    }
    plan.request.access_log = options.is_on("accesslog").then_some(true);
    options.discard(&HARMLESS);
    plan.refuse_all(options);

    plan.accept(input);
    plan
}
