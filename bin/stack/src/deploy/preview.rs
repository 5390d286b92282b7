//! Turns a project into a preview: a small copy with its own host names.

use std::collections::{BTreeMap, BTreeSet};

use shoal_api_types::v1::{ProjectSettings, StackPreviews};
use shoal_api_types::{Replicated, ReplicatedJob, ServiceMode, ServiceSpec};
use shoal_model::labels::{
    PreviewRule, ROUTE, ROUTE_MIDDLEWARES, ROUTE_SERVERS, Rules, SCALE, SCALE_HOLD, SCALE_REQUESTS, SCHEDULE,
    VOLUME_SINGLE_HOST,
};
use shoal_model::preview::{is_name, stack_name, tenant_name};
use shoal_model::{PublishedHost, RouteScheme, path_checksum};

use super::spec::has_public_port;
use super::{copy, settings};
use crate::compose::{ComposeErrors, ContentSource, Project, Service};

/// Leaves 20 of the 63 bytes of a service's name for its key.
const STACK_BYTES_MAX: usize = 42;
/// A hyphen and eight hexadecimal digits.
const CHECKSUM_BYTES: usize = 9;
/// The length that a name may have even if its parent's is long.
const NAME_BYTES_MIN: usize = 12;

/// Returns the name of a branch's preview. If it differs from the branch, it ends with a checksum,
/// so that `fix/a` and `fix-a` stay apart.
pub fn name(parent: &str, branch: &str) -> String {
    let limit = STACK_BYTES_MAX.saturating_sub(stack_name(parent, "").len()).max(NAME_BYTES_MIN);
    if is_name(branch) && branch.len() <= limit {
        return branch.to_owned();
    }

    let mut start = slug(branch);
    start.truncate(limit - CHECKSUM_BYTES);
    slug(&format!("{start}-{:08x}", path_checksum(branch)))
}

/// Returns whether the maximum allows a deployment of the preview `name`.
pub fn has_room(enabled: &StackPreviews, name: &str) -> bool {
    enabled.previews.len() < enabled.maximum as usize || enabled.previews.iter().any(|it| it.name == name)
}

fn slug(text: &str) -> String {
    let words = text.split(|it: char| !it.is_ascii_alphanumeric()).filter(|it| !it.is_empty());
    Vec::from_iter(words).join("-").to_ascii_lowercase()
}

#[derive(Debug, Clone)]
pub struct Preview {
    /// Production's stack.
    pub parent: String,
    pub name: String,
    pub domain: String,
    /// The routes that production has through `--route`, by service key.
    pub parent_routes: BTreeMap<String, String>,
    /// The middlewares of production's running services, by key. The files may not have them.
    pub parent_middlewares: BTreeMap<String, String>,
}

impl Preview {
    pub fn stack(&self) -> String {
        stack_name(&self.parent, &self.name)
    }

    /// Returns the variables with which the files can refer to the preview's host names.
    pub fn variables(&self) -> [(String, String); 3] {
        [
            ("SHOAL_PREVIEW".to_owned(), self.name.clone()),
            ("SHOAL_PREVIEW_DOMAIN".to_owned(), self.domain.clone()),
            ("SHOAL_PREVIEW_SUFFIX".to_owned(), format!("{}.{}", self.name, self.domain)),
        ]
    }

    /// Isolates and reduces the project, and returns the differences from the files as messages.
    /// `own_routes` come from the preview's `--route` flags.
    pub(super) fn convert(
        &self,
        project: &mut Project,
        own_routes: &BTreeMap<String, String>,
    ) -> Result<BTreeSet<String>, ComposeErrors> {
        let mut notes = omit_scheduled_jobs(project);
        let originals = self.original_routes(project, own_routes)?;
        for service in &mut project.services {
            if originals.iter().any(|(key, _)| *key == service.key) {
                notes.extend(self.keep_restrictions(service)?);
            } else if has_public_port(&service.spec) {
                // A firewall may protect the port, so it does not become a route by default.
                notes.insert(format!(
                    "{0} has no address: to make it public, pass --route {0}={1}:PORT",
                    service.key, self.domain
                ));
            }
            reduce(service);
        }

        // A preview's name is not known in advance, so all previews share external secrets and configs.
        let (mut external, own): (Vec<_>, Vec<_>) =
            project.contents.drain(..).partition(|it| it.source == ContentSource::External);
        project.contents = own;
        notes.extend(copy::isolate(project, &self.stack())?);
        notes.extend(copy::scope_contents(&mut external, &tenant_name(&self.parent)));
        project.contents.extend(external);

        // Only a request through the ingress wakes a service, so dependencies keep running.
        let needed: BTreeSet<String> =
            project.services.iter().flat_map(|it| it.needs.keys().cloned()).collect();
        for service in &mut project.services {
            let routes = self.routes(&service.key, &originals);
            if routes.is_empty() {
                continue;
            }

            service.spec.labels_mut().insert(ROUTE.key.to_owned(), routes.join(","));
            if !needed.contains(&service.key) {
                scale_to_zero(&mut service.spec);
            }
        }

        copy::drop_unused_options(project);
        Ok(notes)
    }

    /// Keeps a routed service from losing production's access restrictions. Returns a note, if any.
    fn keep_restrictions(&self, service: &mut Service) -> Result<Option<String>, ComposeErrors> {
        if let Some(names) = self.parent_middlewares.get(&service.key) {
            service
                .spec
                .labels_mut()
                .entry(ROUTE_MIDDLEWARES.key.to_owned())
                .or_insert_with(|| names.clone());
        }

        let Some(label) = copy::router_restriction(&service.spec) else { return Ok(None) };
        let Some(names) = service.spec.label(ROUTE_MIDDLEWARES.key) else {
            let problem = format!(
                "the preview would be public, because it omits {label}: name its middlewares in the label \
                 {ROUTE_MIDDLEWARES}"
            );
            return Err(ComposeErrors(vec![service.location("deploy").error(problem)]));
        };
        Ok(Some(format!("{} has only the middlewares {names}, and omits {label}", service.key)))
    }

    fn host(&self, key: &str) -> String {
        format!("{}-{}.{}", slug(key), self.name, self.domain)
    }

    /// Returns the routes that production would have, each with its service's key.
    fn original_routes(
        &self,
        project: &Project,
        own_routes: &BTreeMap<String, String>,
    ) -> Result<Vec<(String, PublishedHost)>, ComposeErrors> {
        let labeled = |it: &Service| Some((it.key.clone(), it.spec.label(ROUTE.key)?.to_owned()));
        let mut all = ProjectSettings::default();
        all.routes.extend(project.services.iter().filter_map(labeled));
        all.routes.extend(settings::declared(project)?.routes);
        all.routes.extend(self.parent_routes.clone());
        all.routes.extend(own_routes.clone());

        let mut routes = Vec::new();
        for service in project.services.iter().filter(|it| !ROUTE_SERVERS.is_set(it.spec.labels())) {
            let Some(text) = all.routes.get(&service.key) else { continue };
            let parsed = ROUTE.parse(text).map_err(|error| service.location("deploy").error(error))?;
            routes.extend(parsed.into_iter().map(|route| (service.key.clone(), route)));
        }
        Ok(routes)
    }

    /// Moves a service's routes to its host. A path on another service's host, such as `/api`, also
    /// stays there, because that service's pages refer to it.
    fn routes(&self, key: &str, originals: &[(String, PublishedHost)]) -> Vec<String> {
        let mut routes = BTreeMap::new();

        for (_, route) in originals.iter().filter(|(owner, _)| owner == key) {
            let is_site = |it: &PublishedHost| it.host == route.host && it.path.is_empty();
            let site = originals.iter().find(|(_, it)| !route.path.is_empty() && is_site(it));
            let scheme = if route.scheme == RouteScheme::Http { RouteScheme::Https } else { route.scheme };

            for owner in std::iter::once(key).chain(site.map(|(owner, _)| owner.as_str())) {
                let moved = PublishedHost { host: self.host(owner), scheme, ..route.clone() };
                routes.entry((owner, &route.path)).or_insert_with(|| moved.to_string());
            }
        }
        routes.into_values().collect()
    }
}

/// Without its schedule, such a job would run with every release.
fn omit_scheduled_jobs(project: &mut Project) -> BTreeSet<String> {
    let (kept, omitted): (Vec<_>, Vec<_>) =
        project.services.drain(..).partition(|it| !SCHEDULE.is_set(it.spec.labels()));

    project.services = kept;
    for service in &mut project.services {
        service.needs.retain(|key, _| omitted.iter().all(|it| it.key != *key));
    }
    omitted.iter().map(|it| format!("{} is left out, because it has a schedule", it.key)).collect()
}

/// Leaves a service one task, and removes the settings that only production needs.
fn reduce(Service { spec, extension, build, .. }: &mut Service) {
    *extension = None;
    if let Some(build) = build {
        build.cache_to.clear();
    }
    spec.endpoint_spec.get_or_insert_default().ports = None;

    let is_stopped = spec.replicas() == Some(0) && !SCALE.is_set(spec.labels());
    let mode = spec.mode.get_or_insert_default();
    if mode.global_job.take().is_some() {
        mode.replicated_job = Some(ReplicatedJob { total_completions: Some(1), max_concurrent: Some(1) });
    } else if let Some(job) = &mut mode.replicated_job {
        job.max_concurrent = Some(1);
    } else if !is_stopped {
        *mode = replicated(Some(1));
    }

    let labels = spec.labels_mut();
    labels.retain(|key, _| Rules::of(key).is_none_or(|rules| rules.previews == PreviewRule::Keep));
    labels.entry(VOLUME_SINGLE_HOST.key.to_owned()).or_insert_with(|| "true".into());
}

fn replicated(replicas: Option<i64>) -> ServiceMode {
    ServiceMode { replicated: Some(Replicated { replicas }), ..ServiceMode::default() }
}

fn scale_to_zero(spec: &mut ServiceSpec) {
    if spec.replicas() != Some(1) {
        return;
    }

    // With a count, an unchanged project would differ from its idle preview.
    spec.mode = Some(replicated(None));
    // Autoscaling requires a target, although it has no effect on one replica.
    for (key, value) in [(SCALE.key, "0..1"), (SCALE_REQUESTS.key, "100"), (SCALE_HOLD.key, "2m")] {
        spec.labels_mut().insert(key.to_owned(), value.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compose::testing::compose_project;

    const FILE: &str = "services:
  api: {image: api, deploy: {labels: {shoal.route: 'shop.test/api:9000', shoal.route.middlewares: auth}}}
  db:
    image: db
    volumes: ['data:/data']
    secrets: [pay]
    deploy:
      mode: global
      labels: {shoal.volume.replicas: '1', shoal.volume.backup: daily, shoal.volume.pause: 2s}
  mail: {image: mail, deploy: {mode: replicated-job, labels: {shoal.schedule: '0 3 * * *'}}}
  web:
    image: web
    ports: ['8080:80']
    depends_on: [api]
    deploy: {replicas: 3, labels: {shoal.update.strategy: canary}}
volumes: {data: {name: shop_data}}
secrets: {pay: {external: true}}
";

    fn preview(parent_route: Option<&str>) -> Preview {
        let parent_routes = parent_route.map(|it| ("web".to_owned(), it.to_owned())).into_iter().collect();
        let parent_middlewares = BTreeMap::from([("admin".to_owned(), "office".to_owned())]);
        Preview {
            parent: "shop".into(),
            name: "a".into(),
            domain: "p.test".into(),
            parent_routes,
            parent_middlewares,
        }
    }

    fn converted(text: &str, parent_route: Option<&str>) -> Project {
        let preview = preview(parent_route);
        let mut project = compose_project(&preview.stack(), &[("compose.yaml", text)]).0;
        preview.convert(&mut project, &BTreeMap::new()).unwrap();
        project
    }

    fn labels<'a>(project: &'a Project, key: &str) -> Vec<&'a str> {
        project.services.iter().map(|it| it.spec.label(key).unwrap_or_default()).collect()
    }

    #[test]
    fn similar_branches_get_distinct_valid_names() {
        let long = "x".repeat(80);
        let branches = ["fix-a", "fix/a", "Fix-a", "fix_a", "-fix-a", "ü", &long[..], &long[1..]];
        let names = BTreeSet::from(branches.map(|branch| name("shop", branch)));

        assert_eq!(names.len(), branches.len());
        assert!(names.contains("fix-a"));
        for one in names {
            assert!(is_name(&one) && stack_name("shop", &one).len() <= STACK_BYTES_MAX, "{one}");
            assert_eq!(name("shop", &one), one);
        }
    }

    #[test]
    fn routes_move_to_the_domain_with_their_paths_and_middlewares() {
        let project = converted(FILE, Some("shop.test:80/http,www.shop.test:80/https"));

        assert_eq!(
            labels(&project, ROUTE.key),
            ["api-a.p.test/api:9000/https,web-a.p.test/api:9000/https", "", "web-a.p.test:80/https"]
        );
        assert_eq!(labels(&project, "shoal.route.middlewares"), ["auth", "", ""]);
        assert_eq!(labels(&project, SCALE.key), ["", "", "0..1"]);
    }

    #[test]
    fn preview_has_one_replica_and_nothing_of_production() {
        let project = converted(FILE, None);

        assert_eq!(project.contents[0].name, "shop-preview_pay");
        for Service { spec, .. } in &project.services {
            assert_eq!(spec.mode, Some(replicated(Some(1))));
            for original in ["shop.test", "shop_data", "Ports", "daily", "volume.replicas", "pause", "canary"]
            {
                assert!(!serde_json::json!(spec).to_string().contains(original), "{original} is in {spec:?}");
            }
        }
    }

    #[test]
    fn published_port_does_not_become_a_route() {
        let project = converted("services: {web: {image: web, ports: ['8080:80']}}", None);

        assert_eq!(labels(&project, ROUTE.key), [""]);
    }

    #[test]
    fn preview_inherits_the_middlewares_of_the_running_service() {
        let project = converted("services: {admin: {image: web, x-shoal: {route: 'a.test:80'}}}", None);

        assert_eq!(labels(&project, ROUTE_MIDDLEWARES.key), ["office"]);
    }

    #[test]
    fn route_that_would_bypass_a_traefik_restriction_is_rejected() {
        for (option, value) in [("middlewares", "auth"), ("rule", "ClientIP(`10.0.0.0/8`)")] {
            let label = format!("traefik.http.routers.a.{option}");
            let text = format!("services:\n  web:\n    image: web\n    labels: ['{label}={value}']");
            let mut project = compose_project("shop-preview-a", &[("compose.yaml", text.as_str())]).0;

            let error = preview(Some("a.test:80")).convert(&mut project, &BTreeMap::new()).unwrap_err();
            assert!(error.to_string().contains(&label), "{error}");
        }
    }
}
