//! URLs of the pages of cluster objects.

use shoal_api::extension::escape;
use shoal_model::{NodeId, TaskId};

pub(crate) fn service(name: &str) -> String {
    format!("/ui/services/{}", escape(name))
}

pub(crate) fn job(name: &str) -> String {
    format!("/ui/jobs/{}", escape(name))
}

pub(crate) fn stack(name: &str) -> String {
    format!("/ui/stacks/{}", escape(name))
}

pub(crate) fn stack_tab(name: &str, tab: &str) -> String {
    format!("{}?tab={tab}", stack(name))
}

pub(crate) fn volume(name: &str) -> String {
    format!("/ui/volumes/{}", escape(name))
}

/// Uses the ID, because a host that left and rejoined appears twice under the same name.
pub(crate) fn node(id: NodeId) -> String {
    format!("/ui/nodes/{id}")
}

pub(crate) fn task(id: TaskId) -> String {
    format!("/ui/tasks/{id}")
}

/// Containers have no page of their own, so this filters the list.
pub(crate) fn container(name: &str) -> String {
    format!("/ui/containers?q={}", escape(name))
}
