//! Maps paths to pages and actions. To add a page, add an arm to [`show`], and one to [`perform`]
//! if it has forms or buttons.
//!
//! Every role can reach every route. Pages must therefore hide what the user may not see, and
//! actions must change the cluster only through the methods of `Context`, which authorize them.

use shoal_api::extension::HttpError;
use shoal_model::ContentKind::{Config, Secret};

use crate::pages::{
    Outcome, audit, backups, catalog, connections, containers, contents, doctor, events, ingress, jobs, keys,
    log_search, map, networks, node, nodes, overview, peers, search, service, services, stacks, task,
    tenants, users, volumes,
};
use crate::ui::Page;
use crate::visit::Visit;

/// Renders the page at the visit's path. For an open page, this runs again after each commit.
///
/// # Errors
/// 404 if there is no such page or object.
pub(crate) async fn show(visit: &Visit) -> Result<Page, HttpError> {
    match visit.segments()[..] {
        [] | [""] => Ok(overview::show(visit)),
        ["services"] => Ok(services::show(visit)),
        ["services" | "jobs", name] => service::show(visit, name).await,
        ["jobs"] => Ok(jobs::show(visit)),
        ["tasks", id] => task::show(visit, id).await,
        ["log-search"] => log_search::show(visit).await,
        ["search"] => search::show(visit).await,
        ["doctor"] => doctor::show(visit).await,
        ["containers"] => Ok(containers::show(visit)),
        ["nodes"] => Ok(nodes::show(visit)),
        ["nodes", name] => node::show(visit, name),
        ["map"] => Ok(map::show(visit)),
        ["connections"] => connections::show(visit).await,
        ["networks"] => Ok(networks::show(visit)),
        ["routes"] => Ok(ingress::show(visit)),
        ["events"] => Ok(events::show(visit)),
        ["stacks"] => Ok(stacks::list(visit)),
        ["stacks", stacks::NEW] => stacks::editor::show(visit, None).await,
        ["stacks", name] => stacks::stack::show(visit, name).await,
        ["stacks", name, "edit"] => stacks::editor::show(visit, Some(name)).await,
        ["secrets"] => Ok(contents::list(visit, Secret)),
        ["secrets", name] => contents::show(visit, Secret, name).await,
        ["configs"] => Ok(contents::list(visit, Config)),
        ["configs", name] => contents::show(visit, Config, name).await,
        ["volumes"] => volumes::list(visit).await,
        ["volumes", name] => volumes::show(visit, name).await,
        ["catalog"] => catalog::list(visit).await,
        ["catalog", name] => catalog::show(visit, name).await,
        ["keys"] => keys::show(visit).await,
        ["peers"] => peers::show(visit).await,
        ["backups"] => backups::show(visit).await,
        ["tenants"] => tenants::show(visit).await,
        ["users"] => users::show(visit).await,
        ["audit"] => audit::show(visit).await,
        _ => Err(HttpError::no_route()),
    }
}

/// Performs the action that was posted to the visit's path.
///
/// # Errors
/// Any error is shown on the page at the same path, together with the user's input.
pub(crate) async fn perform(visit: &Visit) -> Result<Outcome, HttpError> {
    match visit.segments()[..] {
        ["services" | "jobs", name] => service::perform(visit, name).await,
        ["jobs"] => service::perform(visit, visit.field("name")?).await,
        ["nodes", name] => node::perform(visit, name).await,
        ["stacks", stacks::NEW] => stacks::deploy::perform(visit, None).await,
        ["stacks", name] => stacks::stack::perform(visit, name).await,
        ["stacks", name, "edit"] => stacks::deploy::perform(visit, Some(name)).await,
        ["secrets"] => contents::create(visit, Secret).await,
        ["secrets", name] => contents::perform(visit, Secret, name).await,
        ["configs"] => contents::create(visit, Config).await,
        ["configs", name] => contents::perform(visit, Config, name).await,
        ["volumes", name] => volumes::perform(visit, name).await,
        ["keys"] => keys::perform(visit).await,
        ["peers"] => peers::perform(visit).await,
        ["backups"] => backups::perform(visit).await,
        ["users"] => users::perform(visit).await,
        _ => Err(HttpError::no_route()),
    }
}
