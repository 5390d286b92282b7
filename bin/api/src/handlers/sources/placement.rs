//! Selects the nodes that may run a source. Such a node can deploy with the source's token, which is
//! more than a worker is trusted with.

use shoal_model::{Availability, Node, Role};
use shoal_state::sources::Source;

use crate::http::error::HttpError;

pub(super) struct Placement {
    pub(super) constraint: Option<String>,
    pub(super) warning: Option<String>,
}

pub(super) fn select<'a>(
    source: &Source,
    nodes: impl Iterator<Item = &'a Node>,
) -> Result<Placement, HttpError> {
    let mut managers = nodes.filter(|node| node.role == Role::Manager);

    if let Some(id) = source.build_node {
        let is_exposed = source.is_administrator && !managers.any(|node| node.id == id);
        let warning = "the build node is a worker, and now has an administrator's token";
        return Ok(Placement {
            constraint: Some(format!("node.id=={id}")),
            warning: is_exposed.then(|| warning.to_owned()),
        });
    }

    if managers.any(|node| node.spec.availability == Availability::Active) {
        return Ok(Placement { constraint: Some("node.role==manager".to_owned()), warning: None });
    }
    if source.is_administrator {
        return Err(HttpError::conflict(
            "an administrator's source runs on a manager, but none is active: activate one, or name a \
             trusted node with --build-node",
        ));
    }

    let warning = format!(
        "no manager is active, so any worker can get the source's credentials: select trusted ones with \
         `shoal service update --constraint-add CONSTRAINT {}`",
        source.service_name()
    );
    Ok(Placement { constraint: None, warning: Some(warning) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_gets_no_token_without_a_warning() {
        let mut nodes = [Role::Manager, Role::Worker].map(|role| Node { role, ..Node::default() });
        nodes[0].spec.availability = Availability::Drain;
        assert!(select(&Source::default(), nodes.iter()).is_ok_and(|it| it.warning.is_some()));

        let mut source = Source { is_administrator: true, ..Source::default() };
        assert!(select(&source, nodes.iter()).is_err());

        source.build_node = Some(nodes[1].id);
        assert!(select(&source, nodes.iter().skip(1)).is_ok_and(|it| it.warning.is_some()));
    }
}
