//! Keeps the stacks of one project apart, such as staging and production.

use std::collections::{BTreeMap, BTreeSet};

use shoal_api_types::{Mount, ServiceSpec};
use shoal_model::labels::{
    CopyRule, ROUTE, ROUTE_MIDDLEWARES, Rules, STACK_LABEL, STATIC_ADDRESSES, VOLUME_BACKUP,
    VOLUME_DISPOSABLE, VOLUME_REPLICAS, stack_of,
};

use super::spec::{below, host_data, is_data_volume};
use crate::compose::{ComposeErrors, Content, Network, Project, Service};
use crate::placement;

/// Replaces everything that the files name explicitly with the stack's own. Returns the differences
/// from the files, as messages.
pub(super) fn isolate(project: &mut Project, stack: &str) -> Result<BTreeSet<String>, ComposeErrors> {
    check_host_network(project)?;

    let mut isolation = Isolation { stack, notes: BTreeSet::new() };
    isolation.volumes(project);
    isolation.host_paths(project);
    isolation.networks(project);
    isolation.contents(&mut project.contents);
    for service in &mut project.services {
        isolation.ports(service);
        isolation.labels(service);
    }
    Ok(isolation.notes)
}

/// Like [`isolate`], for secrets and configs that belong to another stack than their project.
pub(super) fn scope_contents(contents: &mut [Content], stack: &str) -> BTreeSet<String> {
    let mut isolation = Isolation { stack, notes: BTreeSet::new() };
    isolation.contents(contents);
    isolation.notes
}

/// Rejects a host name for a service whose access only Traefik's labels restrict, because a copy omits those.
/// `routes` has the copy's own, by service key.
pub(super) fn check_restrictions(
    project: &Project,
    routes: &BTreeMap<String, String>,
) -> Result<(), ComposeErrors> {
    let exposed = |service: &Service| {
        let label =
            router_restriction(&service.spec).filter(|_| !ROUTE_MIDDLEWARES.is_set(service.spec.labels()))?;
        Some(service.location("deploy").error(format!(
            "the copy would be public, because it omits {label}: name its middlewares in the label {ROUTE_MIDDLEWARES}"
        )))
    };

    let errors =
        Vec::from_iter(project.services.iter().filter(|it| routes.contains_key(&it.key)).filter_map(exposed));
    if errors.is_empty() { Ok(()) } else { Err(ComposeErrors(errors)) }
}

/// Returns a label of a Traefik router that may restrict access.
pub(super) fn router_restriction(spec: &ServiceSpec) -> Option<&str> {
    spec.labels().iter().chain(spec.container_labels()).find_map(|(label, value)| {
        let lowercase = label.to_ascii_lowercase();
        let (_, option) = lowercase.strip_prefix("traefik.http.routers.")?.split_once('.')?;
        let restricts = matches!(option, "middlewares" | "tls.options") || value.contains("ClientIP");
        restricts.then_some(label.as_str())
    })
}

fn check_host_network(project: &Project) -> Result<(), ComposeErrors> {
    let uses_host = |it: &&Service| it.spec.networks().iter().any(|it| it.target() == "host");
    let problem = "a copy cannot use the host's network, where it would take the original's ports: publish \
                   ports instead, or pass --copy=false";

    let errors: Vec<_> = project
        .services
        .iter()
        .filter(uses_host)
        .map(|it| it.location("network_mode").error(problem))
        .collect();
    if errors.is_empty() { Ok(()) } else { Err(ComposeErrors(errors)) }
}

struct Isolation<'a> {
    stack: &'a str,
    notes: BTreeSet<String>,
}

impl Isolation<'_> {
    /// Gives a name the stack's prefix, unless it has it.
    fn scoped(&mut self, kind: &str, name: &str) -> String {
        let prefix = format!("{}_", self.stack);
        if name.starts_with(&prefix) {
            return name.to_owned();
        }

        self.notes.insert(format!("{kind} {name} is replaced by {prefix}{name}"));
        prefix + name
    }

    fn volumes(&mut self, project: &mut Project) {
        let mut names = BTreeMap::new();
        for volume in &mut project.volumes {
            // Keys are unique, so two volumes never become one.
            let own =
                names.entry(volume.name.clone()).or_insert_with(|| format!("{}_{}", self.stack, volume.key));
            if *own != volume.name {
                self.notes.insert(format!("volume {} is replaced by {own}", volume.name));
            }
            volume.name.clone_from(own);
            volume.is_external = false;
        }

        for service in &mut project.services {
            for mount in service.spec.mounts_mut() {
                if let Some(name) = names.get(mount.source()) {
                    self.mount_own_volume(mount, name);
                }
            }

            if let Some(list) = service.spec.labels_mut().get_mut(VOLUME_DISPOSABLE.key) {
                let renamed = list.split(',').map(|name| names.get(name.trim()).map_or(name, String::as_str));
                *list = Vec::from_iter(renamed).join(",");
            }
        }
    }

    fn mount_own_volume(&mut self, mount: &mut Mount, name: &str) {
        mount.source = Some(name.to_owned());
        let volume = mount.volume_options.get_or_insert_default();
        volume.labels.get_or_insert_default().insert(STACK_LABEL.to_owned(), self.stack.to_owned());

        // The options name the original's storage, such as an NFS export.
        let options = volume.driver_config.as_ref().and_then(|driver| driver.options.as_ref());
        if options.is_some_and(|it| it.get("type").is_none_or(|kind| kind != "tmpfs")) {
            volume.driver_config = None;
            self.notes.insert(format!("volume {name} is a local volume, without its driver_opts"));
        }
    }

    fn host_paths(&mut self, project: &mut Project) {
        let all = project.services.iter().flat_map(|service| service.spec.mounts());
        // A directory sorts before its contents, so nested paths keep their relation.
        let written: BTreeSet<String> = all.filter_map(host_data).map(str::to_owned).collect();

        for mount in project.services.iter_mut().flat_map(|service| service.spec.mounts_mut()) {
            let path = mount.source();
            let own =
                written.iter().find_map(|root| Some(format!("{root}-{}{}", self.stack, below(path, root)?)));

            if let Some(own) = own {
                self.notes.insert(format!("host path {path} is replaced by {own}"));
                mount.source = Some(own);
                mount.bind_options.get_or_insert_default().create_mountpoint = Some(true);
            }
        }
    }

    /// Replaces external networks too: in a shared one, `db` would also resolve to the original's.
    fn networks(&mut self, project: &mut Project) {
        let mut names = BTreeMap::new();
        for network in project.networks.iter_mut().filter(|it| !matches!(it.name.as_str(), "bridge" | "none"))
        {
            let own = self.scoped("network", &network.name);
            if own == network.name && network.body.is_none() {
                continue;
            }

            let body = network.body.get_or_insert_with(|| Network::overlay(&own, self.stack));
            body.name = Some(own.clone());
            if body.ipam.take().is_some() {
                self.notes.insert(format!("network {own} gets a subnet from the cluster"));
            }
            names.insert(std::mem::replace(&mut network.name, own.clone()), own);
        }

        let tasks = project.services.iter_mut().filter_map(|service| service.spec.task_template.as_mut());
        for network in tasks.flat_map(|task| task.networks.iter_mut().flatten()) {
            if let Some(name) = names.get(network.target()) {
                network.target = Some(name.clone());
            }
        }
    }

    /// Renames external ones too, which often have the original's credentials. The user creates those.
    fn contents(&mut self, contents: &mut [Content]) {
        for content in contents {
            let kind = content.kind.singular();
            content.name = self.scoped(kind, &content.name);
        }
    }

    /// Lets the cluster choose the ports. It cannot bind those to an address, so bound ones are closed.
    fn ports(&mut self, Service { key, spec, .. }: &mut Service) {
        let original = spec.ports().to_vec();
        let mut kept = Vec::new();
        for mut port in original.iter().cloned() {
            let is_bound = !placement::of(spec, &port).is_empty();
            if let Some(number) = port.published_port.take() {
                let result = if is_bound {
                    "not published: use `shoal port-forward`"
                } else {
                    "replaced by a free port"
                };
                self.notes.insert(format!("port {number} of {key} is {result}"));
            }
            if !is_bound && !kept.contains(&port) {
                kept.push(port);
            }
        }

        original.iter().for_each(|port| placement::unbind(spec, port));
        if let Some(endpoint) = &mut spec.endpoint_spec {
            endpoint.ports = Some(kept).filter(|kept| !kept.is_empty());
        }
    }

    fn labels(&mut self, Service { key, spec, extension, .. }: &mut Service) {
        if spec.labels_mut().remove(STATIC_ADDRESSES.key).is_some() {
            self.notes.insert(format!("{key} gets its addresses from the cluster"));
        }

        let count = |spec: &ServiceSpec| spec.labels().len() + spec.container_labels().len();
        let before = count(spec);

        spec.labels_mut().retain(|label, _| !is_for_original(label));
        if let Some(labels) = &mut spec.container_mut().labels {
            labels.retain(|label, _| !is_for_original(label));
        }

        let has_omitted = extension.is_some() || count(spec) < before;
        if has_omitted {
            self.notes.insert(format!("{key} gets host names and backups only from --route and --backup"));
        }
    }
}

fn is_for_original(label: &str) -> bool {
    let label = label.to_ascii_lowercase();
    match Rules::of(&label) {
        Some(rules) => rules.copies == CopyRule::Omit,
        None => label.starts_with("traefik.") && !label.starts_with("traefik.http.middlewares."),
    }
}

/// Removes the options of the original's routes and backups from services that have none of their own.
pub(super) fn drop_unused_options(project: &mut Project) {
    for service in &mut project.services {
        let labels = service.spec.labels_mut();
        let is_routed = ROUTE.is_set(labels);
        let has_replicas = labels.get(VOLUME_REPLICAS.key).is_some_and(|count| count != "0");
        let is_protected = has_replicas || VOLUME_BACKUP.is_set(labels);

        labels.retain(|label, _| match Rules::of(label).map(|rules| rules.copies) {
            Some(CopyRule::IfRouted) => is_routed,
            Some(CopyRule::IfProtected) => is_protected,
            Some(CopyRule::Keep | CopyRule::Omit) | None => true,
        });
    }
}

/// The data that a service may share with its twin: the service with the same key in another stack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// The project is a checkout of a repository, which the other stack may have come from.
    Nothing,
    /// The project is in no repository, so `external` is taken at its word.
    ExternalVolumes,
    /// The user has declared that the stack is no copy.
    ExternalVolumesAndHostPaths,
}

/// Rejects a project that would start to use the data of another stack, as a second checkout of the
/// same files would. `deployed` has the specs of the cluster's services. The cluster itself rejects
/// another stack's ports and host names.
///
/// External volumes and host paths count only if the service's twin has them.
pub fn check_takeover(
    project: &mut Project,
    stack: &str,
    deployed: &[ServiceSpec],
    sharing: Sharing,
) -> Result<(), ComposeErrors> {
    let mut errors = Vec::new();
    for service in &project.services {
        for mount in service.spec.mounts() {
            let source = mount.source();
            let Some((owner, users)) = other_stack(deployed, stack, source) else { continue };

            let is_own_volume = project.volumes.iter().any(|it| it.name == source && !it.is_external);
            let has_twin = users.contains(&format!("{owner}_{}", service.key).as_str());
            let is_written = is_data_volume(mount) || host_data(mount).is_some();
            let may_share = match sharing {
                Sharing::Nothing => false,
                Sharing::ExternalVolumes => project.volumes.iter().any(|it| it.name == source),
                Sharing::ExternalVolumesAndHostPaths => true,
            };
            let at = service.location("volumes");

            if is_own_volume || is_written && has_twin && !may_share {
                let remedy = if is_own_volume { "declare it as external" } else { "pass --copy=false" };
                errors.push(at.error(format!(
                    "stack {owner} uses {source}: pass `-p {owner}` to update that stack, or --copy for separate \
                     data. To share it, {remedy}"
                )));
            } else if is_written {
                project.warnings.push(at.error(format!("stack {owner} also uses {source}")).to_string());
            }
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(ComposeErrors(errors)) }
}

/// Returns a stack that mounts `source`, and all services that do, unless `stack` already mounts it.
fn other_stack<'a>(
    deployed: &'a [ServiceSpec],
    stack: &str,
    source: &str,
) -> Option<(&'a str, Vec<&'a str>)> {
    let users: Vec<_> =
        deployed.iter().filter(|spec| spec.mounts().iter().any(|it| it.source() == source)).collect();
    let stacks: BTreeSet<_> = users.iter().filter_map(|spec| stack_of(spec.labels())).collect();

    let owner = stacks.first().filter(|_| !source.is_empty() && !stacks.contains(stack))?;
    Some((owner, users.iter().map(|spec| spec.name()).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compose::testing::compose_project;

    const FILE: &str = "services:
  db:
    image: db
    ports: ['127.0.0.1:5432:5432', '8080:80']
    networks: {back: {ipv4_address: 172.20.0.5}, proxy: }
    volumes: ['data:/a', 'old:/b', 'nfs:/c', '/srv/db:/d', '/srv/db/logs:/e:ro', '/etc/localtime:/f']
    configs: [conf]
    labels: {traefik.http.routers.a.rule: Host(`a.test`)}
    deploy:
      labels: {shoal.route: 'a.test:80', shoal.route.middlewares: auth, shoal.volume.backup: daily}
networks: {back: {name: back}, proxy: {external: true}}
volumes: {data: {name: pgdata}, old: {external: true}, nfs: {driver_opts: {device: ':/export'}}}
configs: {conf: {name: conf, content: x}}
";

    #[test]
    fn routed_copy_is_rejected_if_it_would_lose_a_restriction() {
        let isolate = |labels: &str, route: Option<&str>| {
            let file = format!("services: {{web: {{image: a, deploy: {{labels: {{{labels}}}}}}}}}");
            let routes = route.map(|it| ("web".to_owned(), it.to_owned())).into_iter().collect();
            let settings = shoal_api_types::v1::ProjectSettings { routes, ..Default::default() };

            let mut project = compose_project("staging", &[("compose.yaml", &file)]).0;
            crate::deploy::Kind::Copy.isolate(&mut project, "staging", &settings).is_ok()
        };
        let (restricted, route) = ("traefik.http.routers.a.middlewares: auth", Some("b.test:80/https"));

        assert!(!isolate(restricted, route));
        assert!(isolate(restricted, None));
        assert!(isolate(&format!("{restricted}, shoal.route.middlewares: auth"), route));
    }

    fn project(stack: &str) -> Project {
        compose_project(stack, &[("compose.yaml", FILE)]).0
    }

    #[test]
    fn copy_shares_nothing_that_the_file_names() {
        let mut copy = project("qa");
        isolate(&mut copy, "qa").unwrap();

        let spec = &copy.services[0].spec;
        let sources = Vec::from_iter(spec.mounts().iter().map(Mount::source));
        assert_eq!(
            sources,
            ["qa_data", "qa_old", "qa_nfs", "/srv/db-qa", "/srv/db-qa/logs", "/etc/localtime"]
        );

        let networks = spec.networks().iter().map(|it| it.target());
        assert_eq!(Vec::from_iter(networks), ["qa_back", "qa_proxy"]);
        assert!(copy.networks.iter().all(|it| it.body.as_ref().unwrap().name.as_ref() == Some(&it.name)));
        assert_eq!(copy.contents[0].name, "qa_conf");
        assert_eq!(spec.ports().len(), 1);

        for original in ["a.test", "daily", "5432", "8080", "export", "172.20"] {
            assert!(!serde_json::json!(spec).to_string().contains(original), "{original} is in {spec:?}");
        }
    }

    #[test]
    fn copy_keeps_middlewares_only_with_a_route_of_its_own() {
        for has_route in [true, false] {
            let mut copy = project("qa");
            isolate(&mut copy, "qa").unwrap();
            if has_route {
                copy.services[0].spec.labels_mut().insert(ROUTE.key.into(), "qa.test:80".into());
            }
            drop_unused_options(&mut copy);

            assert_eq!(copy.services[0].spec.label("shoal.route.middlewares") == Some("auth"), has_route);
        }
    }

    #[test]
    fn copy_keeps_the_pause_only_with_recovery_points() {
        for (label, value, is_kept) in [
            (VOLUME_BACKUP.key, "daily", true),
            (VOLUME_REPLICAS.key, "1", true),
            (VOLUME_REPLICAS.key, "0", false),
        ] {
            let mut copy = project("qa");
            copy.services[0].spec.labels_mut().insert("shoal.volume.pause".into(), "2s".into());
            isolate(&mut copy, "qa").unwrap();
            copy.services[0].spec.labels_mut().insert(label.into(), value.into());
            drop_unused_options(&mut copy);

            assert_eq!(copy.services[0].spec.label("shoal.volume.pause") == Some("2s"), is_kept);
        }
    }

    #[test]
    fn copy_needs_its_own_external_secret() {
        let text = "services: {web: {image: web, secrets: [pay]}}\nsecrets: {pay: {external: true}}";
        let mut copy = compose_project("qa", &[("compose.yaml", text)]).0;
        isolate(&mut copy, "qa").unwrap();

        assert_eq!(copy.contents[0].name, "qa_pay");
    }

    #[test]
    fn second_checkout_is_rejected_unless_it_is_a_copy() {
        let deployed = [project("shop").services.remove(0).spec];
        assert!(check_takeover(&mut project("shop"), "shop", &deployed, Sharing::Nothing).is_ok());

        let mut second = project("qa");
        let errors = check_takeover(&mut second, "qa", &deployed, Sharing::Nothing).unwrap_err().to_string();
        assert!(errors.contains("shop uses pgdata") && errors.contains("shop uses /srv/db:"), "{errors}");
        assert!(errors.contains("shop uses old"), "{errors}");

        let mut errors_with = |sharing| check_takeover(&mut second, "qa", &deployed, sharing).unwrap_err();
        let errors = errors_with(Sharing::ExternalVolumes).to_string();
        assert!(errors.contains("shop uses /srv/db:") && !errors.contains("shop uses old"), "{errors}");
        assert_eq!(errors_with(Sharing::ExternalVolumesAndHostPaths).0.len(), 1);

        isolate(&mut second, "qa").unwrap();
        assert!(check_takeover(&mut second, "qa", &deployed, Sharing::Nothing).is_ok());
    }
}
