//! Turns `x-shoal` keys, flags and a stack's remembered settings into service labels.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use shoal_api_types::v1::ProjectSettings;
use shoal_api_types::{Port, ServiceSpec};
use shoal_model::PublishedHost;
use shoal_model::labels::{ROUTE, VOLUME_BACKUP};

use super::spec::{has_public_port, is_data_volume};
use crate::compose::{ComposeErrors, ENV_FILE_FLAG, Extension, Project, Service};

/// The value of a flag that makes the stack forget a setting.
const OFF: &str = "off";
/// Stands for all services that have data.
const ALL: &str = shoal_model::release::ProjectSettings::ALL_SERVICES;

/// Returns whether `next` turns a stack that is not a copy over to other tracked variable files.
pub fn changes_env_files(earlier: &ProjectSettings, next: &ProjectSettings) -> bool {
    !next.is_copy && env_files(next).is_some_and(|files| env_files(earlier) != Some(files))
}

/// Returns whether `other` is a copy that was deployed with the variable files of `settings`.
pub fn is_copy_with_same_env_files(other: &ProjectSettings, settings: &ProjectSettings) -> bool {
    other.is_copy && env_files(settings).is_some_and(|files| env_files(other) == Some(files))
}

fn env_files(settings: &ProjectSettings) -> Option<&Vec<String>> {
    settings.selection.get(ENV_FILE_FLAG)
}

/// Records the values of `--route`, and returns the hosts that they add. A service keeps the host
/// names that it has in the stack's settings or in its `deployed` spec, unless a flag removes them.
pub fn remember_routes(
    settings: &mut ProjectSettings,
    project: &Project,
    deployed: &[ServiceSpec],
    flags: &[String],
) -> Result<Vec<String>, String> {
    let (removals, additions): (Vec<_>, Vec<_>) =
        flags.iter().map(|it| split(it)).partition(|(_, value)| *value == OFF);

    let served = |service: &Service| deployed.iter().find(|it| it.name() == service.name)?.label(ROUTE.key);
    let mut kept = BTreeMap::from_iter(
        project.services.iter().filter_map(|it| Some((&*it.key, parse_routes(served(it)?)))),
    );
    let stored = settings.routes.clone();
    kept.extend(stored.iter().map(|(key, routes)| (key.as_str(), parse_routes(routes))));

    let mut changed = BTreeSet::new();
    for (target, _) in removals {
        let is_service = |key: &str| stored.contains_key(key) || find(project, key).is_ok();
        match target {
            Some(address) if !is_service(address) => {
                let owners = take_address(&mut kept, &address.to_ascii_lowercase());
                if owners.is_empty() && !address.contains('.') {
                    find(project, address)?;
                }
                changed.extend(owners);
            }
            _ => {
                kept.retain(|key, _| target.is_some_and(|it| it != *key));
                settings.routes.retain(|key, _| target.is_some_and(|it| it != key));
            }
        }
    }

    let mut hosts = Vec::new();
    for (key, value) in additions {
        if key.is_none() && !value.contains('.') && find(project, value).is_ok() {
            return Err(format!(
                "invalid route {value:?}: expected a host name, as in {value}=app.example.com"
            ));
        }

        let service = key.map_or_else(|| front_service(project), |key| find(project, key))?;
        for route in parse_routes(&route(service, value)?) {
            if !kept.get(&*service.key).is_some_and(|routes| routes.contains(&route)) {
                changed.extend(take_address(&mut kept, &route.address()));
                kept.entry(&service.key).or_default().push(route.clone());
            }
            hosts.push(route.host);
        }
        changed.insert(&service.key);
    }

    for key in changed {
        let routes = Vec::from_iter(kept.get(key).into_iter().flatten().map(ToString::to_string));
        settings.routes.insert(key.to_owned(), routes.join(","));
    }
    settings.routes.retain(|_, routes| !routes.is_empty());
    Ok(hosts)
}

/// Returns a warning for each flag that removes a host name which the stack does not have.
pub fn unknown_routes(
    settings: &ProjectSettings,
    project: &Project,
    deployed: &[ServiceSpec],
    flags: &[String],
) -> Vec<String> {
    let own = deployed.iter().filter(|spec| project.services.iter().any(|it| it.name == spec.name()));
    let texts =
        own.filter_map(|spec| spec.label(ROUTE.key)).chain(settings.routes.values().map(String::as_str));
    let known = Vec::from_iter(texts.flat_map(parse_routes).map(|route| route.address()));

    let removed = flags.iter().filter_map(|flag| flag.strip_suffix(OFF)?.strip_suffix('='));
    let unknown = removed.filter(|it| {
        it.contains('.') && find(project, it).is_err() && !known.contains(&it.to_ascii_lowercase())
    });
    unknown
        .map(|it| format!("--route {it}=off removes nothing: the stack has [{}]", known.join(", ")))
        .collect()
}

/// Rejects a flag that removes a host name which the complete specs still have.
pub fn check_removed_routes(project: &Project, flags: &[String]) -> Result<(), String> {
    let removed = flags.iter().filter_map(|flag| flag.strip_suffix(OFF)?.strip_suffix('='));
    let routes = project.services.iter().flat_map(|it| ROUTE.stored(it.spec.labels()).unwrap_or_default());
    let served = Vec::from_iter(routes.map(|route| route.address()));

    match removed.map(str::to_ascii_lowercase).find(|address| served.contains(address)) {
        Some(address) => Err(format!("{address} would still be served: remove it from the Compose file")),
        None => Ok(()),
    }
}

/// Returns a warning for each service whose host names have come from the files, and are stored from now on.
pub fn overridden_routes(
    project: &Project,
    before: &ProjectSettings,
    after: &ProjectSettings,
) -> Vec<String> {
    let declared = declared(project).unwrap_or_default().routes;
    let is_in_files = |it: &&Service| declared.contains_key(&it.key) || ROUTE.is_set(it.spec.labels());

    let keys = project.services.iter().filter(is_in_files).map(|it| &it.key);
    keys.filter(|key| after.routes.contains_key(*key) && !before.routes.contains_key(*key))
        .map(|key| {
            format!(
                "the stack stores the host names of {key} from now on, and ignores changes of them in the \
                 Compose file: `shoal deploy --route {key}={OFF}` ends that"
            )
        })
        .collect()
}

/// Returns a warning for each host name in the files that the stored ones replace.
pub(super) fn hidden_routes(declared: &ProjectSettings, stored: &ProjectSettings) -> Vec<String> {
    let served =
        Vec::from_iter(stored.routes.values().flat_map(|it| parse_routes(it)).map(|it| it.address()));
    let mut warnings = Vec::new();

    for (key, routes) in declared.routes.iter().filter(|(key, _)| stored.routes.contains_key(*key)) {
        for route in parse_routes(routes).into_iter().filter(|route| !served.contains(&route.address())) {
            warnings.push(format!(
                "{} in x-shoal is not served, because the stack stores the host names of {key}: add it with \
                 --route {key}={route}",
                route.address()
            ));
        }
    }
    warnings
}

fn parse_routes(text: &str) -> Vec<PublishedHost> {
    ROUTE.parse(text).unwrap_or_default()
}

/// Removes the routes with a host name and path, and returns the keys of their services.
fn take_address<'a>(routes: &mut BTreeMap<&'a str, Vec<PublishedHost>>, address: &str) -> Vec<&'a str> {
    let mut owners = Vec::new();
    for (key, routes) in routes {
        if routes.extract_if(.., |route| route.address() == address).count() > 0 {
            owners.push(*key);
        }
    }
    owners
}

/// Records the values of `--backup`.
pub fn remember_backups(
    settings: &mut ProjectSettings,
    project: &Project,
    flags: &[String],
) -> Result<(), String> {
    for flag in flags {
        let (key, value) = split(flag);
        if value == OFF {
            forget(&mut settings.backups, key)?;
            continue;
        }

        key.map(|key| find(project, key)).transpose()?;
        settings.backups.insert(key.unwrap_or(ALL).to_owned(), interval(value)?);
    }
    Ok(())
}

/// Returns the routes and backups that the project's `x-shoal` keys ask for.
pub fn declared(project: &Project) -> Result<ProjectSettings, ComposeErrors> {
    let mut settings = ProjectSettings::default();
    let mut errors = Vec::new();

    let of_project = project.extension.iter().map(|extension| (None, extension));
    let of_services = project.services.iter().filter_map(|it| Some((Some(it), it.extension.as_ref()?)));
    for (service, extension) in of_project.chain(of_services) {
        errors
            .extend(declare(&mut settings, service, extension).err().map(|it| extension.location.error(it)));
    }
    for extension in project.volumes.iter().filter_map(|volume| volume.extension.as_ref()) {
        errors.push(extension.location.error("not supported on a volume: move it to the volume's service"));
    }

    if errors.is_empty() { Ok(settings) } else { Err(ComposeErrors(errors)) }
}

/// Sets the labels, and warns of settings without an effect. The specs must have all their mounts.
pub(super) fn apply(project: &mut Project, settings: &ProjectSettings) {
    let has_data = |service: &Service| service.spec.mounts().iter().any(is_data_volume);

    for service in &mut project.services {
        let has_own = VOLUME_BACKUP.is_set(service.spec.labels());
        let default = settings.backups.get(ALL).filter(|_| has_data(service) && !has_own);
        let backup = settings.backups.get(&service.key).or(default);

        for (label, value) in [(ROUTE.key, settings.routes.get(&service.key)), (VOLUME_BACKUP.key, backup)] {
            if let Some(value) = value {
                service.spec.labels_mut().insert(label.to_owned(), value.clone());
            }
        }
    }

    if settings.backups.contains_key(ALL) && !project.services.iter().any(has_data) {
        project.warnings.push("nothing is backed up, because no service mounts a volume".to_owned());
    }
    for (flag, values) in [("route", &settings.routes), ("backup", &settings.backups)] {
        for key in values.keys().filter(|key| *key != ALL) {
            if find(project, key).is_err() {
                project.warnings.push(format!(
                    "the {flag} of {key} is not applied, because the project has no such service: remove it \
                     with --{flag} {key}={OFF}"
                ));
            }
        }
    }
}

fn declare(
    settings: &mut ProjectSettings,
    service: Option<&Service>,
    extension: &Extension,
) -> Result<(), String> {
    for (key, value) in extension.value.as_object().ok_or("expected a map with route or backup")? {
        match (key.as_str(), service) {
            ("route", Some(service)) => {
                let values = value.as_array().map_or_else(|| std::slice::from_ref(value), Vec::as_slice);
                let routes: Result<Vec<_>, _> =
                    values.iter().map(|it| route(service, string(key, it)?)).collect();
                settings.routes.insert(service.key.clone(), routes?.join(","));
            }
            ("route", None) => {
                return Err("a route needs a service: move it to that service's x-shoal".into());
            }
            ("backup", _) => {
                let owner = service.map_or(ALL, |service| &service.key);
                settings.backups.insert(owner.to_owned(), interval(string(key, value)?)?);
            }
            _ => return Err(format!("unknown key {key:?}: expected route or backup")),
        }
    }
    Ok(())
}

fn string<'a>(key: &str, value: &'a Value) -> Result<&'a str, String> {
    value.as_str().ok_or_else(|| format!("invalid {key}: expected a string"))
}

/// Splits `[SERVICE=]VALUE`.
fn split(flag: &str) -> (Option<&str>, &str) {
    flag.split_once('=').map_or((None, flag), |(key, value)| (Some(key), value))
}

fn forget(values: &mut BTreeMap<String, String>, key: Option<&str>) -> Result<(), String> {
    match key {
        Some(key) if values.contains_key(ALL) && !values.contains_key(key) => {
            return Err(format!(
                "the setting applies to all services: pass {OFF}, and then name those that keep it"
            ));
        }
        Some(key) => drop(values.remove(key)),
        None => values.clear(),
    }
    Ok(())
}

fn find<'a>(project: &'a Project, key: &str) -> Result<&'a Service, String> {
    project.services.iter().find(|service| service.key == key).ok_or_else(|| {
        let keys: Vec<_> = project.services.iter().map(|service| service.key.as_str()).collect();
        format!("invalid service {key:?}: expected one of {}", keys.join(", "))
    })
}

/// Returns the only service, or the only one with a public port.
fn front_service(project: &Project) -> Result<&Service, String> {
    let mut candidates =
        project.services.iter().filter(|it| project.services.len() == 1 || has_public_port(&it.spec));

    match (candidates.next(), candidates.next()) {
        (Some(service), None) => Ok(service),
        _ => Err("the service is ambiguous: expected SERVICE=HOST[:PORT]".to_owned()),
    }
}

/// Validates a route. Its port defaults to the only TCP port that the service publishes.
fn route(service: &Service, text: &str) -> Result<String, String> {
    let parse =
        |text: &str| text.parse::<PublishedHost>().map(|it| it.to_string()).map_err(|it| it.to_string());
    if let Some((_, address)) = text.split_once("://") {
        return Err(format!("invalid route {text:?}: expected no scheme in front, as in {address}"));
    }
    if text.contains(':') {
        let route = parse(text)?;
        return check_container_port(service, &route).map(|()| route);
    }

    let published = service.spec.ports().iter().filter(|it| it.protocol() == "tcp");
    let targets: BTreeSet<_> = published.filter_map(Port::target_port).collect();
    let (address, scheme) =
        text.rsplit_once('/').filter(|(_, end)| matches!(*end, "http" | "https")).unwrap_or((text, "https"));

    match targets.first() {
        Some(port) if targets.len() == 1 => parse(&format!("{address}:{port}/{scheme}")),
        _ => Err(format!(
            "invalid route {text:?}: expected HOST:PORT, with the port on which {} listens",
            service.key
        )),
    }
}

/// Rejects a route to the host's side of a port mapping. `route` must have its canonical form.
fn check_container_port(service: &Service, route: &str) -> Result<(), String> {
    let mappings =
        || service.spec.ports().iter().filter_map(|it| Some((it.published_port(), it.target_port()?)));
    let is_routed = |port: u64| route.contains(&format!(":{port}/"));

    match mappings().find(|(published, _)| published.is_some_and(is_routed)) {
        Some((Some(published), target)) if !mappings().any(|(_, target)| is_routed(target)) => Err(format!(
            "invalid route {route:?}: expected the container's port {target}, not the published port {published}"
        )),
        _ => Ok(()),
    }
}

fn interval(text: &str) -> Result<String, String> {
    match VOLUME_BACKUP.parse(text) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err(format!(
            "invalid interval {text:?}: expected hourly, daily, weekly, or a duration such as 6h"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compose::testing::compose_project;

    const FILE: &str = "services:
  db: {image: db, ports: ['127.0.0.1:5432:5432'], volumes: ['data:/data']}
  web: {image: web, ports: ['80:8000'], x-shoal: {route: [a.test, b.test/http]}}
volumes: {data: {}}
x-shoal: {backup: daily}
";

    fn project(text: &str) -> Project {
        compose_project("shop", &[("compose.yaml", text)]).0
    }

    fn labels<'a>(project: &'a Project, key: &str) -> Vec<&'a str> {
        project.services.iter().map(|it| it.spec.label(key).unwrap_or_default()).collect()
    }

    #[test]
    fn extension_keys_become_labels_and_only_services_with_data_are_backed_up() {
        let mut project = project(FILE);
        let settings = declared(&project).unwrap();
        apply(&mut project, &settings);

        assert_eq!(labels(&project, ROUTE.key), ["", "a.test:8000/https,b.test:8000/http"]);
        assert_eq!(labels(&project, VOLUME_BACKUP.key), ["daily", ""]);
    }

    #[test]
    fn host_name_stays_until_a_flag_removes_it() {
        let project = project(FILE);
        let mut settings = ProjectSettings::default();
        let mut deploy = |flags: &[&str]| {
            let flags = Vec::from_iter(flags.iter().map(|it| (*it).to_owned()));
            remember_routes(&mut settings, &project, &[], &flags).unwrap();
            Vec::from_iter(settings.routes.iter().map(|(key, routes)| format!("{key}={routes}"))).join(" ")
        };

        assert_eq!(deploy(&["c.test"]), "web=c.test:8000/https");
        assert_eq!(deploy(&[]), "web=c.test:8000/https");
        assert_eq!(deploy(&["d.test"]), "web=c.test:8000/https,d.test:8000/https");
        assert_eq!(deploy(&["c.test"]), "web=c.test:8000/https,d.test:8000/https");
        assert_eq!(deploy(&["web=d.test:81"]), "web=c.test:8000/https,d.test:81/https");
        assert_eq!(deploy(&["db=d.test:81"]), "db=d.test:81/https web=c.test:8000/https");
        assert_eq!(deploy(&["D.test=off"]), "web=c.test:8000/https");
        assert_eq!(deploy(&["e.test", "web=off"]), "web=e.test:8000/https");
        assert_eq!(deploy(&["off"]), "");
    }

    #[test]
    fn first_route_flag_keeps_the_host_names_that_the_files_have_deployed() {
        let mut project = project(FILE);
        let declared = declared(&project).unwrap();
        apply(&mut project, &declared);
        let deployed = Vec::from_iter(project.services.iter().map(|it| it.spec.clone()));

        let mut settings = ProjectSettings::default();
        let hosts = remember_routes(&mut settings, &project, &deployed, &["typo.test".into()]).unwrap();

        assert_eq!(settings.routes["web"], "a.test:8000/https,b.test:8000/http,typo.test:8000/https");
        assert_eq!(hosts, ["typo.test"]);
    }

    #[test]
    fn first_flag_that_overrides_the_files_causes_a_warning() {
        let project = project(FILE);
        let mut settings = ProjectSettings::default();
        let mut warnings = |flag: &str| {
            let before = settings.clone();
            remember_routes(&mut settings, &project, &[], &[flag.into()]).unwrap();
            overridden_routes(&project, &before, &settings).len()
        };

        assert_eq!(["db=c.test:80", "web=d.test", "web=e.test"].map(&mut warnings), [0, 1, 0]);
    }

    #[test]
    fn route_with_a_published_port_or_a_scheme_is_rejected_with_the_correction() {
        let project = project(FILE);
        let web = find(&project, "web").unwrap();

        assert!(route(web, "a.test:80").unwrap_err().contains("container's port 8000"));
        assert!(route(web, "https://a.test").unwrap_err().ends_with("as in a.test"));
        assert_eq!(route(web, "a.test:8000").unwrap(), "a.test:8000/https");
    }

    fn deployed_with(env_file: &str, is_copy: bool) -> ProjectSettings {
        let selection = BTreeMap::from([(ENV_FILE_FLAG.to_owned(), vec![env_file.to_owned()])]);
        ProjectSettings { is_copy, selection, ..ProjectSettings::default() }
    }

    #[test]
    fn only_new_env_files_of_an_original_count_as_a_change() {
        let (defaults, production) = (ProjectSettings::default(), deployed_with("production.env", false));

        assert!(changes_env_files(&defaults, &production));
        assert!(changes_env_files(&production, &deployed_with("staging.env", false)));
        assert!(!changes_env_files(&production, &production));
        assert!(!changes_env_files(&production, &defaults));
        assert!(!changes_env_files(&defaults, &deployed_with("staging.env", true)));
    }

    #[test]
    fn env_files_belong_only_to_a_copy_that_names_them() {
        let (mistake, defaults) = (deployed_with("staging.env", false), ProjectSettings::default());

        assert!(is_copy_with_same_env_files(&deployed_with("staging.env", true), &mistake));
        assert!(!is_copy_with_same_env_files(&deployed_with("staging.env", false), &mistake));
        assert!(!is_copy_with_same_env_files(&deployed_with("demo.env", true), &mistake));
        assert!(!is_copy_with_same_env_files(
            &ProjectSettings { is_copy: true, ..defaults.clone() },
            &defaults
        ));
    }

    #[test]
    fn service_name_is_not_taken_for_a_host_name() {
        let result = remember_routes(&mut ProjectSettings::default(), &project(FILE), &[], &["web".into()]);

        assert!(result.unwrap_err().contains("web=app.example.com"));
    }

    #[test]
    fn ambiguous_or_invalid_flags_are_rejected() {
        let project = project(&FILE.replace("127.0.0.1:", ""));
        let mut settings = ProjectSettings::default();

        for flag in ["a.test", "wbe=a.test", "web=https://a.test"] {
            assert!(remember_routes(&mut settings, &project, &[], &[flag.into()]).is_err(), "{flag}");
        }
        for flag in ["often", "bd=daily"] {
            assert!(remember_backups(&mut settings, &project, &[flag.into()]).is_err(), "{flag}");
        }
        assert!(remember_backups(&mut settings, &project, &["daily".into(), "db=off".into()]).is_err());
    }

    #[test]
    fn invalid_extension_keys_are_reported_together_with_their_lines() {
        let errors =
            declared(&project(&FILE.replace("route", "rout").replace("daily", "often"))).unwrap_err();

        assert_eq!(Vec::from_iter(errors.0.iter().map(|it| it.location.line)), [5, 3]);
    }
}
