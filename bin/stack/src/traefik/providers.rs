//! Converts the provider that reads the labels of services.

use shoal_model::ingress::{Declaration, Imported, LabelConstraint, TraefikSettings, default_rule};
use shoal_model::labels::Labels;

use super::options::{Options, is_true};
use super::plan::{Input, Plan};
use super::service::{labels, networks};
use crate::json::text;

/// The options with which Traefik reaches the API and the tasks.
const HARMLESS: [&str; 12] = [
    "allowemptyservices",
    "endpoint",
    "httpclienttimeout",
    "network",
    "password",
    "refreshseconds",
    "swarmmode",
    "swarmmoderefreshseconds",
    "tls",
    "usebindportip",
    "username",
    "watch",
];

pub(super) fn convert(input: &Input<'_>, options: &mut Options, plan: &mut Plan) {
    let mut provider = swarm_provider(options, plan);

    let exposes_by_default = provider.take("exposedbydefault").is_none_or(|value| is_true(&value));
    plan.request.traefik_exposed_by_default = Some(exposes_by_default);

    let mut imported = Imported::default();
    if let Some(expression) = provider.take("constraints") {
        match expression.parse::<LabelConstraint>() {
            Ok(constraint) => {
                imported.constraint = Some(constraint);
                plan.import.constraint = expression;
            }
            Err(error) => plan.refuse(&provider.key("constraints"), format!("{expression}: {error}")),
        }
    }

    if let Some(template) = provider.take("defaultrule") {
        match default_rule(&template, "name", &Labels::new()) {
            Some(_) => plan.import.default_rule = template,
            None => plan.notes.push("unsupported default rule: routers without a rule are not served".into()),
        }
    }

    provider.discard(&HARMLESS);
    plan.refuse_all(provider);

    let settings =
        TraefikSettings { exposes_by_default, imported: Some(imported.into()), ..TraefikSettings::default() };
    check_services(input, &settings, plan);
}

fn swarm_provider(options: &mut Options, plan: &mut Plan) -> Options {
    let has_swarm = options.is_on("providers.swarm");
    let has_docker = options.is_on("providers.docker");
    let swarm = options.take_section("providers.swarm");
    let docker = options.take_section("providers.docker");
    options.discard_headings(&["providers", "providers.providersthrottleduration"]);

    if !has_swarm && !docker.is_on("swarmmode") {
        plan.refuse(
            "providers.swarm",
            "it is off or unknown, so Traefik may not serve the labels of services",
        );
    } else if has_swarm && has_docker {
        plan.notes.push("providers.docker: the labels of containers are not served".into());
    }
    if has_swarm { swarm } else { docker }
}

/// Refuses the services for which the ingress would serve requests that Traefik does not.
fn check_services(input: &Input<'_>, settings: &TraefikSettings, plan: &mut Plan) {
    let reached = networks(input.traefik.spec);
    for spec in input.services {
        let name = text(spec, "/Name");
        let own = labels(spec);
        let declaration = Declaration::of(&settings.with_default_rules(name, &own), Some(settings));
        check_rules(name, &declaration, plan);

        let is_apart = !reached.is_empty() && !networks(spec).iter().any(|network| reached.contains(network));
        if is_apart && !declaration.routers.is_empty() {
            let problem = "the service shares no network with Traefik, but the ingress would reach it: \
                           add the label traefik.enable=false";
            plan.refuse(name, problem);
        }
    }
}

/// Refuses the unsupported rules without a host, whose requests a broader router would get.
pub(super) fn check_rules(subject: &str, declaration: &Declaration, plan: &mut Plan) {
    for router in declaration.routers.iter().filter(|router| router.rule.hosts().is_empty()) {
        if let Some(error) = declaration.invalid.iter().find(|error| error.label == router.label) {
            plan.refuse(subject, error);
        }
    }
}
