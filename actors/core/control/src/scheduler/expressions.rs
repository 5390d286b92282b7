//! Matches constraint expressions against nodes, and affinities against containers and tasks.

use shoal_model::constraint::{Attribute, normalize_arch};
use shoal_model::labels::Labels;
use shoal_model::{
    ClusterContainer, Expression, ExpressionKind, Node, NodeId, ObjectId, Pattern, SHORT_ID_LEN, Task, TaskId,
};
use shoal_state::store::State;
use shoal_state::tenancy::Tenant;

use super::Scheduler;
use super::affinity_index::Field;
use super::attributes::{platform_of, value_of};
use super::bits::Bits;
use super::demand::Rule;
use super::filter::Filter;
use super::node_info::{Held, NodeTable};

/// The label in which Docker stores the service name on a task's container.
const SERVICE_NAME_LABEL: &str = "com.docker.swarm.service.name";

/// A compiled expression.
struct Matcher<'a> {
    key: &'a str,
    pattern: Pattern<'a>,
    /// Whether the value contains a word as long as a short ID. Only such values are compared with
    /// IDs, because a pattern like `db*` would match random IDs by chance.
    has_id: bool,
}

impl<'a> Matcher<'a> {
    fn new(expression: &'a Expression) -> Self {
        let mut words = expression.value.split(|it: char| !it.is_ascii_digit() && !it.is_ascii_lowercase());
        let has_id = words.any(|word| word.len() >= SHORT_ID_LEN);
        Self { key: &expression.key, pattern: expression.pattern(), has_id }
    }

    fn matches_id(&self, id: &str) -> bool {
        self.has_id
            && self.pattern.literal().map_or_else(|| self.pattern.matches(id), |short| id.starts_with(short))
    }

    fn matches_label(&self, labels: &Labels) -> bool {
        self.pattern.matches(labels.get(self.key).map_or("", String::as_str))
    }

    fn matches_node(&self, node: &Node, attribute: Option<&Attribute>) -> bool {
        let matches = |text: &str| self.pattern.matches(text);
        if self.key == "node" {
            // Compare a node ID only with IDs. Otherwise a worker could attract containers by
            // setting its hostname to another node's ID.
            if let Some(id) = self.pattern.literal().and_then(|text| text.parse::<NodeId>().ok()) {
                return node.id == id;
            }
            return matches(node.name())
                || matches(node.hostname())
                || self.has_id && self.matches_id(&node.id.to_string());
        }
        if let Some(attribute) = attribute {
            return matches(&value_of(attribute, node).unwrap_or_default());
        }
        let engine = node.description.as_ref().map(|description| &description.engine);
        // Node labels take precedence, because only managers can set them.
        let label = node.spec.labels.get(self.key).or_else(|| engine?.labels.get(self.key));
        let (os, architecture) = platform_of(node);
        match (label, self.key) {
            (Some(value), _) => matches(value),
            (None, "ostype") => matches(os),
            (None, "architecture") => matches(architecture) || matches(normalize_arch(architecture)),
            (None, key) => matches(engine.and_then(|engine| engine.property(key)).unwrap_or_default()),
        }
    }

    fn matches_container(&self, container: &ClusterContainer) -> bool {
        match self.key {
            "container" => self.pattern.matches(&container.name) || self.matches_id(&container.engine_id),
            _ => self.matches_label(&container.spec.labels),
        }
    }

    fn matches_task(&self, task: &Task) -> bool {
        let matches = |text: &str| self.pattern.matches(text);
        match self.key {
            "container" => {
                let name = task.name();
                matches(&name)
                    || name.rsplit_once('.').is_some_and(|(slot_name, _)| matches(slot_name))
                    || task.status.container.as_ref().is_some_and(|it| self.matches_id(&it.container_id))
            }
            "service" => {
                matches(&task.service_name) || self.has_id && self.matches_id(&task.service_id.to_string())
            }
            SERVICE_NAME_LABEL => matches(&task.service_name),
            _ => self.matches_label(&task.spec.container.labels),
        }
    }
}

impl Rule {
    /// Creates the rule for an expression. `nodes` are the nodes that satisfy it.
    pub(super) fn of_expression(expression: &Expression, nodes: Bits) -> Self {
        let filter = match expression.kind {
            ExpressionKind::Constraint => Filter::Constraints,
            ExpressionKind::Affinity => Filter::Affinity,
        };
        let rejection = format!("does not satisfy {} {expression}", expression.kind);
        Self { is_soft: expression.is_soft, ..Self::new(filter, nodes, expression.to_string(), rejection) }
    }
}

/// Returns a function that checks whether a node satisfies a constraint.
pub(crate) fn constraint_filter(expression: &Expression) -> impl Fn(&Node) -> bool {
    let (matcher, attribute) = (Matcher::new(expression), expression.key.parse::<Attribute>().ok());
    move |node| expression.passes(matcher.matches_node(node, attribute.as_ref()))
}

impl NodeTable {
    pub(super) fn constraint_rule(&self, expression: &Expression) -> Rule {
        let passes = constraint_filter(expression);
        Rule::of_expression(expression, self.select(|_, node: &Node| passes(node)))
    }
}

impl Scheduler {
    /// Evaluates an affinity against the current cluster containers and the live tasks, including
    /// proposed ones. Skips the tasks and containers for which `is_ignored` returns `true`.
    ///
    /// It matches only what belongs to `owner`, because a tenant can choose any label. An
    /// administrator can also name a tenant's service or task.
    pub(super) fn affinity_rule(
        &self,
        state: &State,
        expression: &Expression,
        owner: Option<&Tenant>,
        is_ignored: impl Fn(TaskId) -> bool,
    ) -> Rule {
        let (matcher, tenants) = (Matcher::new(expression), state.tenants());
        let is_by_name = matches!(matcher.key, "container" | "service" | SERVICE_NAME_LABEL);
        let is_limited = tenants.iter().len() > 0 && (owner.is_some() || !is_by_name);
        let is_foreign = |id| {
            let holder = state.task(id).and_then(|task| tenants.owner(ObjectId::Service(task.service_id)));
            holder.map(|it| &it.name) != owner.map(|it| &it.name)
        };
        let is_ignored = |id| is_ignored(id) || is_limited && is_foreign(id);
        let mut matched = Bits::default();
        let add_task = |matched: &mut Bits, id: TaskId, held: &Held| {
            if held.live && !matched.get(held.slot) && !is_ignored(id) {
                matched.set(held.slot, state.task(id).is_some_and(|task| matcher.matches_task(task)));
            }
        };
        let mut scans_tasks = true;
        if let Some(name) = matcher.pattern.literal().filter(|_| matcher.key == "container") {
            let by_id = state.containers_with_id_prefix(name).filter(|_| matcher.has_id);
            let found: Vec<_> = state.container_named(name).into_iter().chain(by_id).collect();
            found
                .iter()
                .filter(|it| !is_ignored(it.id.as_task()))
                .filter_map(|it| self.containers.slot_of(it))
                .for_each(|slot| matched.set(slot, true));
            let service = name.split_once('.').and_then(|(service, _)| state.service_named(service));
            for task in service.into_iter().flat_map(|service| state.tasks_of_service(service.id)) {
                self.held.get(&task.id).into_iter().for_each(|held| add_task(&mut matched, task.id, held));
            }
            scans_tasks = found.is_empty() && matcher.has_id && name.bytes().all(|it| it.is_ascii_hexdigit());
        } else {
            self.match_containers(&matcher, &is_ignored, &mut matched);
        }
        if scans_tasks {
            self.held.iter().for_each(|(id, held)| add_task(&mut matched, *id, held));
        }
        Rule::of_expression(expression, self.table.select(|slot, _| expression.passes(matched.get(slot))))
    }

    /// Adds to `nodes` those that have a container that matches a label, or a pattern for its name.
    fn match_containers(
        &self,
        matcher: &Matcher<'_>,
        is_ignored: &impl Fn(TaskId) -> bool,
        nodes: &mut Bits,
    ) {
        // A missing label counts as empty, and is not in the index.
        let Some(index) = self.containers.index.as_ref().filter(|_| !matcher.pattern.matches("")) else {
            for (slot, container) in self.containers.current() {
                if !nodes.get(slot)
                    && !is_ignored(container.id.as_task())
                    && matcher.matches_container(container)
                {
                    nodes.set(slot, true);
                }
            }
            return;
        };
        let fields = match matcher.key {
            "container" if matcher.has_id => vec![Field::Name, Field::EngineId],
            "container" => vec![Field::Name],
            key => vec![Field::Label(key.to_owned())],
        };
        fields.iter().for_each(|field| index.find(field, &matcher.pattern, is_ignored, nodes));
    }
}

/// Updates a service's affinity rules after one of its tasks was placed on the node at `slot`.
/// `rules` and `affinities` correspond by position.
pub(super) fn count_placed(rules: &mut [Rule], affinities: &[Expression], task: &Task, slot: u32) {
    for (rule, expression) in rules.iter_mut().zip(affinities) {
        if Matcher::new(expression).matches_task(task) {
            rule.nodes.set(slot, expression.passes(true));
        }
    }
}
