//! Converts the middlewares, routers, services and TLS options in Traefik's files.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::ingress::{Declaration, Definition, TraefikSettings, parse_middlewares};
use shoal_model::labels::Labels;

use super::options::{Options, is_true};
use super::plan::{Input, Plan};
use super::providers::check_rules;
use super::service::{Origin, labels};

/// The TLS options that select algorithms, and not clients.
const ALGORITHMS: [&str; 7] = [
    "alpnprotocols",
    "ciphersuites",
    "curvepreferences",
    "disablesessiontickets",
    "maxversion",
    "preferserverciphersuites",
    "snistrict",
];

/// Options of middlewares that files often list without turning them on.
const UNSUPPORTED_FLAGS: [&str; 2] = ["headers.isdevelopment", "headers.sslforcehost"];

type Groups = BTreeMap<String, Options>;

pub(super) fn convert(input: &Input<'_>, mut files: Options, plan: &mut Plan) {
    convert_tls(input, &mut files, plan);

    let services = files.take_groups("http.services");
    convert_middlewares(input, files.take_groups("http.middlewares"), &services, plan);
    convert_routers(files.take_groups("http.routers"), &services, plan);

    for router in files.take_groups("tcp.routers").values() {
        plan.refuse(&router.key(""), "the ingress does not serve the TCP routers in files");
    }
    if files.is_on("http.serverstransports") {
        plan.notes.push(
            "http.serverstransports is not imported: servers outside the cluster need valid certificates"
                .into(),
        );
    }
    files.discard(&["tcp", "udp", "http.serverstransports"]);
    plan.refuse_all(files);
}

fn convert_tls(input: &Input<'_>, files: &mut Options, plan: &mut Plan) {
    for (name, mut options) in files.take_groups("tls.options") {
        let key = options.key("");
        let version = options.key("minversion");
        if options.take("minversion").as_deref() == Some("VersionTLS13") && !input.ignores(&version) {
            let problem = "the ingress also accepts TLS 1.2";
            if name != "default" {
                plan.notes.push(format!(
                    "{version}: {problem}, so its routers respond with 503: see --traefik-ignore"
                ));
                continue;
            }
            plan.refuse(&version, problem);
        }

        options.discard(&ALGORITHMS);
        if options.values.is_empty() {
            plan.import.tls_options.push(name);
        } else if name == "default" {
            plan.refuse_tls(&key);
        } else {
            plan.notes.push(format!(
                "{key} may require client certificates (clientAuth): its routers respond with 503"
            ));
        }
    }
}

fn groups_in(labels: Labels, section: &str) -> Groups {
    let lowercase = labels.into_iter().map(|(key, value)| (key.to_ascii_lowercase(), value));
    Options::new(lowercase.collect()).take_groups(section)
}

fn convert_middlewares(input: &Input<'_>, mut middlewares: Groups, services: &Groups, plan: &mut Plan) {
    let is_first = input.ingress.traefik_import.service.is_empty();
    let is_taken = |name: &String| is_first && input.ingress.middlewares.contains(name);

    // Other stacks use the middlewares in Traefik's own labels, which must outlive its service.
    for (name, options) in groups_in(labels(input.traefik.spec), "traefik.http.middlewares") {
        if middlewares.get(&name).is_some_and(|in_file| in_file.values != options.values) {
            let problem = "a middleware in Traefik's files has this name, and would replace it: rename one";
            plan.refuse(&options.key(""), problem);
        } else if !is_taken(&name) {
            middlewares.entry(name).or_insert(options);
        }
    }

    let chosen = parse_middlewares(&input.flags.middlewares_add.clone().unwrap_or_default(), "");
    for (name, mut options) in middlewares.into_iter().filter(|(name, _)| !chosen.contains_key(name)) {
        options.values.retain(|key, value| is_true(value) || !UNSUPPORTED_FLAGS.contains(&key.as_str()));
        inline_users(input, &mut options, plan);
        inline_error_servers(&mut options, services);

        let labels = options.labels(&name);
        match parse_middlewares(&labels, "").into_values().find_map(Result::err) {
            Some(error) => {
                plan.notes.push(format!("middleware {error}: define a replacement with --middleware"))
            }
            None if is_taken(&name) => {
                plan.refuse(&options.key(""), "a shared middleware has this name: remove that one first");
            }
            None => plan.request.middlewares_add.get_or_insert_default().extend(labels),
        }
    }
}

fn inline_users(input: &Input<'_>, options: &mut Options, plan: &mut Plan) {
    let Some(path) = options.take("basicauth.usersfile").map(|path| input.traefik.path(&path)) else {
        return;
    };

    // The managers can read a secret that a client cannot.
    let is_secret = input.traefik.mounts().get(&path) == Some(&Origin::Secret);
    if is_secret && input.files.get(&path).is_some_and(Result::is_err) {
        options.values.insert("basicauth.usersfile".into(), path);
        return;
    }

    let Some(files) = plan.read(input, &path) else { return };
    let Some(text) = files.get(&path) else { return plan.refuse_file(&path, "file not found") };

    let listed = options.take("basicauth.users");
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    options.values.insert("basicauth.users".into(), Vec::from_iter(lines.chain(listed.as_deref())).join(","));
}

fn inline_error_servers(options: &mut Options, services: &Groups) {
    if let Some(name) = options.values.get_mut("errors.service")
        && let Some(service) = services.get(name.to_ascii_lowercase().trim_end_matches("@file"))
    {
        let urls = service.values.iter().filter(|(key, _)| key.ends_with("].url"));
        *name = Vec::from_iter(urls.map(|(_, url)| url.as_str())).join(",");
    }
}

fn convert_routers(routers: Groups, services: &Groups, plan: &mut Plan) {
    for (name, service) in services {
        plan.import.routes.extend(service.labels(&format!("traefik.http.services.{name}@file")));
    }

    let settings = TraefikSettings { exposes_by_default: true, ..TraefikSettings::default() };
    for (name, mut router) in routers {
        let Some(service) = router.take("service").filter(|_| router.values.contains_key("rule")) else {
            plan.refuse(
                &router.key(""),
                "invalid router: expected a rule, a service and a name without dots",
            );
            continue;
        };
        let provider = if service.contains('@') { "" } else { "@file" };
        router.values.insert("service".into(), service + provider);
        if router.is_on("tls") {
            router.values.insert("tls".into(), "true".into());
        }

        let labels = router.labels(&format!("traefik.http.routers.{name}@file"));
        check_rules(&router.key(""), &Declaration::of(&labels, Some(&settings)), plan);
        plan.import.routes.extend(labels);
    }
}

/// Refuses the middlewares of entry points with which every route would reject its requests, and
/// removes those that the user ignores.
pub(super) fn check_entry_points(input: &Input<'_>, plan: &mut Plan) {
    let request = plan.request(input.flags.clone());
    let served = [request.traefik_http_entry_points, request.traefik_https_entry_points]
        .map(Option::unwrap_or_default)
        .concat();
    let definitions = definitions(input, &request.middlewares_add.unwrap_or_default());

    let mut entry_points = std::mem::take(&mut plan.import.entry_points);
    for entry_point in entry_points.iter_mut().filter(|it| served.contains(&it.name)) {
        let name = entry_point.name.clone();
        entry_point.middlewares.retain(|reference| {
            let Some(missing) = missing_part(reference, &definitions) else { return true };
            let problem = format!(
                "entry point {name} needs a middleware that is unsupported or not defined: add \
                 --middleware {missing}.KIND.OPTION=VALUE"
            );
            plan.refuse(reference, problem);
            !input.ignores(reference)
        });
    }
    plan.import.entry_points = entry_points;
}

/// Returns the names of all valid middlewares, each with the middlewares that it refers to.
fn definitions(input: &Input<'_>, shared: &Labels) -> BTreeMap<String, Vec<String>> {
    let mut all =
        BTreeMap::from_iter(input.ingress.middlewares.iter().map(|name| (name.clone(), Vec::new())));
    let in_labels =
        input.services.iter().flat_map(|spec| parse_middlewares(&labels(spec), "traefik.http.middlewares."));

    for (name, definition) in in_labels.chain(parse_middlewares(shared, "")) {
        match definition {
            Ok(Definition::Chain(names)) => all.insert(name, names),
            Ok(_) => all.insert(name, Vec::new()),
            Err(_) => None,
        };
    }
    all
}

/// Returns the name of a middleware that `reference` needs, and that has no definition.
fn missing_part(reference: &str, definitions: &BTreeMap<String, Vec<String>>) -> Option<String> {
    let mut seen = BTreeSet::new();
    let mut pending = vec![reference];
    while let Some(next) = pending.pop() {
        let name = next.split('@').next().unwrap_or_default();
        let Some(parts) = definitions.get(name) else { return Some(name.to_owned()) };
        if seen.insert(name) {
            pending.extend(parts.iter().map(String::as_str));
        }
    }
    None
}
