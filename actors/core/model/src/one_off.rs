//! Derives one-off jobs from services, for `pre_start` steps and `shoal run`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::labels::{JobRule, LABEL_PREFIX, Labels, PLACEMENT_AFFINITY, PRIVILEGED, Rules, stack_of};
use crate::objects::{
    ContainerSpec, EndpointMode, EndpointSpec, HealthConfig, Notation, Reference, RegistryAuth,
    ResolvedImage, RestartCondition, RestartPolicy, Service, ServiceId, ServiceMode, ServiceSpec, TaskSpec,
    UploadRef, tool_label_prefix,
};
pub use crate::objects::{OneOff, Purpose};

/// How long the job of `shoal run` outlives its client or, if it is detached, its command.
pub const RUN_LINGER: Duration = Duration::from_secs(60);

/// How a one-off container differs from its service's. Empty fields keep the service's values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overrides {
    /// The arguments of the entrypoint. A `pre_start` step uses the entrypoint of the image.
    pub command: Vec<String>,
    pub image: String,
    /// What `image` was resolved to.
    pub resolved_image: Option<ResolvedImage>,
    /// The uploads of `image`, if another service of the release runs it.
    pub uploaded_image: BTreeMap<String, UploadRef>,
    /// The credentials for `image`. Without them, the service's apply within the same registry.
    pub registry_auth: Option<RegistryAuth>,
    /// Additional variables as `KEY=VALUE`.
    pub env: Vec<String>,
    pub user: String,
    /// Working directory.
    pub dir: String,
    pub privileged: bool,
}

impl Overrides {
    /// Returns a spec with only the command's own image, if it has one.
    #[must_use]
    pub fn image_spec(&self) -> Option<ContainerSpec> {
        let mut container = ContainerSpec::default();
        self.replace_image(&mut container);
        (!self.image.is_empty()).then_some(container)
    }

    fn apply(&self, task: &mut TaskSpec) {
        let container = &mut task.container;
        if !self.image.is_empty() && self.image != container.image {
            self.replace_image(container);
            task.placement.platforms = container.uploaded_platforms();
        }

        if !self.command.is_empty() {
            container.args.clone_from(&self.command);
        }
        if !self.user.is_empty() {
            container.user.clone_from(&self.user);
        }
        if !self.dir.is_empty() {
            container.dir.clone_from(&self.dir);
        }
        if self.privileged {
            container.labels.insert(PRIVILEGED.key.to_owned(), true.to_string());
        }

        container.env.retain(|old| self.env.iter().all(|new| new.split('=').next() != old.split('=').next()));
        container.env.extend_from_slice(&self.env);
    }

    fn replace_image(&self, container: &mut ContainerSpec) {
        let is_same_registry =
            Reference::parse(&self.image).registry() == Reference::parse(&container.image).registry();
        let inherited = container.registry_auth.take().filter(|_| is_same_registry);

        container.registry_auth = self.registry_auth.clone().or(inherited);
        container.image.clone_from(&self.image);
        container.resolved_image = self.resolved_image;
        container.uploaded_image.clone_from(&self.uploaded_image);
        container.command.clear();
        container.args.clear();
        // As in the Compose Specification. The service's user may not exist in this image.
        container.user.clear();
    }
}

/// Returns a job with one attempt, which has the image, variables, secrets, networks and mounts of
/// `parent`, but nothing that would bring it traffic.
#[must_use]
pub fn derive(id: ServiceId, parent: &ServiceSpec, purpose: Purpose, overrides: &Overrides) -> Service {
    let mut task = isolated(&parent.task);
    overrides.apply(&mut task);
    if purpose == Purpose::PreStart && !overrides.command.is_empty() {
        task.container.command.clear();
    }

    let spec = ServiceSpec {
        name: name(id, parent, purpose),
        labels: inherited_labels(parent),
        mode: ServiceMode::ReplicatedJob { completions: 1, concurrent: 1 },
        task: Arc::new(task),
        update: None,
        rollback: None,
        endpoint: EndpointSpec { mode: EndpointMode::Dnsrr, ports: Vec::new() },
    };
    Service { one_off: Some(OneOff { parent: parent.name.clone(), purpose }), ..Service::new(id, spec) }
}

fn inherited_labels(parent: &ServiceSpec) -> Labels {
    let mut labels = parent.labels.clone();
    labels.retain(|key, _| match Rules::of(key) {
        Some(rules) => rules.jobs == JobRule::Keep,
        // Other labels stay, because templates can refer to them.
        None => !key.starts_with(LABEL_PREFIX) && !is_for_tool(key),
    });

    // The replicas can occupy every node that avoids them, and do not exist yet for a migration.
    let applies = |item: &&str| item.split_once("==").is_some_and(|(_, value)| value != parent.name);
    let affinities = Vec::from_iter(PLACEMENT_AFFINITY.items(&labels).filter(applies)).join(",");
    labels.remove(PLACEMENT_AFFINITY.key);
    labels.extend((!affinities.is_empty()).then(|| (PLACEMENT_AFFINITY.key.to_owned(), affinities)));
    labels
}

fn isolated(parent: &TaskSpec) -> TaskSpec {
    let mut task = TaskSpec {
        restart: RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() },
        static_addresses: Vec::new(),
        lease: None,
        notation: Notation::default(),
        ..parent.clone()
    };
    task.networks.iter_mut().for_each(|network| network.aliases.clear());

    let container = &mut task.container;
    container.healthcheck = Some(HealthConfig { test: vec!["NONE".to_owned()], ..HealthConfig::default() });
    container.labels.retain(|key, _| !is_for_tool(key));
    container.tty = false;
    container.open_stdin = false;
    // Other containers can resolve a hostname.
    container.hostname.clear();
    task
}

/// Returns whether a program such as Traefik acts on the label.
fn is_for_tool(key: &str) -> bool {
    tool_label_prefix(key).is_some_and(|prefix| prefix != LABEL_PREFIX && prefix != "com.docker.")
}

/// Returns a name such as `shop_web-run-x3k9q2`. It starts with the stack, which determines its owner.
fn name(id: ServiceId, parent: &ServiceSpec, purpose: Purpose) -> String {
    let prefix = stack_of(&parent.labels).map(|stack| format!("{stack}_")).unwrap_or_default();
    let key = parent.name.strip_prefix(&prefix).unwrap_or(&parent.name);
    let kind = if purpose == Purpose::PreStart { "pre-start" } else { "run" };
    let suffix: String = id.to_string().chars().rev().take(6).collect();

    format!("{prefix}{key}-{kind}-{suffix}")
}

/// Returns whether `name` has the form of the name of a one-off job of `parent`.
#[must_use]
pub fn is_job_name_of(name: &str, parent: &str) -> bool {
    let Some((start, suffix)) = name.rsplit_once('-') else { return false };
    let base = start.strip_suffix("-run").or_else(|| start.strip_suffix("-pre-start"));

    // With an underscore, the name could belong to another stack.
    base == Some(parent) && !suffix.contains('_')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::labels::{PLACEMENT_CONSTRAINT, ROUTE, STACK_LABEL, VOLUME_BACKUP};
    use crate::objects::{NetworkAttachment, NetworkId, PortConfig, Secret};

    fn derived(purpose: Purpose, overrides: &Overrides) -> ServiceSpec {
        let container = ContainerSpec {
            image: "registry.example/app".into(),
            registry_auth: Some(RegistryAuth::Header(Secret(vec![1]))),
            labels: [("traefik.enable".into(), "true".into())].into(),
            hostname: "web".into(),
            user: "app".into(),
            command: vec!["entrypoint".into()],
            args: vec!["serve".into()],
            env: vec!["A=1".into(), "B=1".into()],
            ..ContainerSpec::default()
        };
        let networks = vec![NetworkAttachment::new(NetworkId::from_u128(1), vec!["web".into()])];
        let labels = [STACK_LABEL, ROUTE.key, VOLUME_BACKUP.key, "traefik.enable", "team"];
        let parent = ServiceSpec {
            name: "shop_web".into(),
            labels: labels.map(|key| (key.to_owned(), "shop".to_owned())).into(),
            mode: ServiceMode::Global,
            task: Arc::new(TaskSpec { container, networks, ..TaskSpec::default() }),
            update: None,
            rollback: None,
            endpoint: EndpointSpec { ports: vec![PortConfig::default()], ..EndpointSpec::default() },
        };
        derive(ServiceId::from_u128(1), &parent, purpose, overrides).spec
    }

    #[test]
    fn job_has_nothing_that_attracts_traffic() {
        let job = derived(Purpose::Attached, &Overrides::default());

        assert!(job.name.starts_with("shop_web-run-"));
        assert_eq!(Vec::from_iter(job.labels.keys()), [STACK_LABEL, "team"]);
        assert!(job.endpoint.ports.is_empty() && job.task.networks[0].aliases.is_empty());
        assert!(job.task.container.labels.is_empty() && job.task.container.hostname.is_empty());
    }

    #[test]
    fn job_runs_where_its_service_must_but_need_not_avoid_it() {
        let mut parent = derived(Purpose::Attached, &Overrides::default());
        parent.name = "shop_web".into();
        parent.labels.insert(PLACEMENT_CONSTRAINT.key.into(), "node==n3".into());
        parent.labels.insert(PLACEMENT_AFFINITY.key.into(), "service!=shop_web,service==shop_db".into());

        let job = derive(ServiceId::from_u128(2), &parent, Purpose::PreStart, &Overrides::default()).spec;

        assert_eq!(job.labels[PLACEMENT_CONSTRAINT.key], "node==n3");
        assert_eq!(job.labels[PLACEMENT_AFFINITY.key], "service==shop_db");
    }

    #[test]
    fn command_keeps_the_entrypoint_except_in_a_step() {
        let overrides =
            Overrides { command: vec!["migrate".into()], env: vec!["A=2".into()], ..Overrides::default() };

        let run = derived(Purpose::Attached, &overrides);
        assert_eq!(run.task.container.command, ["entrypoint"]);
        assert_eq!(run.task.container.args, ["migrate"]);
        assert_eq!(run.task.container.env, ["B=1", "A=2"]);
        assert!(derived(Purpose::PreStart, &overrides).task.container.command.is_empty());
    }

    #[test]
    fn another_image_does_not_inherit_the_user() {
        for (image, user, expected) in [("", "", "app"), ("tools", "", ""), ("tools", "admin", "admin")] {
            let overrides = Overrides { image: image.into(), user: user.into(), ..Overrides::default() };
            assert_eq!(derived(Purpose::PreStart, &overrides).task.container.user, expected);
        }
    }

    #[test]
    fn credentials_do_not_reach_another_registry() {
        let has_credentials = |image: &str| {
            let overrides = Overrides { image: image.into(), ..Overrides::default() };
            derived(Purpose::PreStart, &overrides).task.container.registry_auth.is_some()
        };

        assert!(has_credentials("registry.example/tools"));
        assert!(!has_credentials("other.example/tools"));
    }

    #[test]
    fn job_name_matches_only_its_parent() {
        for purpose in [Purpose::Attached, Purpose::PreStart] {
            let name = derived(purpose, &Overrides::default()).name;
            assert!(is_job_name_of(&name, "shop_web") && !is_job_name_of(&name, "shop"));
        }
        assert!(!is_job_name_of("db-run-a_web", "db"));
    }
}
