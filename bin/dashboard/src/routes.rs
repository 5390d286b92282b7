//! Maps paths to pages and actions. To add a page, add an arm to [`show`], and one to [`perform`]
//! if it has forms or buttons.
//!
//! Every role can reach every route. Pages must therefore hide what the user may not see, and
//! actions must change the cluster only through the methods of `Context`, which authorize them.

use shoal_api::extension::HttpError;

use crate::pages::{containers, events, jobs, map, networks, node, nodes, overview, service, services, task};
use crate::ui::Page;
use crate::visit::{Outcome, Visit};

/// Renders the page at the visit's path. For an open page, this runs again after each commit.
///
/// # Errors
/// 404 if there is no such page or object.
pub(crate) async fn show(visit: &Visit) -> Result<Page, HttpError> {
    match visit.segments()[..] {
        [] | [""] => Ok(overview::show(visit)),
        ["services"] => Ok(services::show(visit)),
        ["services" | "jobs", name] => service::show(visit, name),
        ["jobs"] => Ok(jobs::show(visit)),
        ["tasks", id] => task::show(visit, id),
        ["containers"] => Ok(containers::show(visit)),
        ["nodes"] => Ok(nodes::show(visit)),
        ["nodes", name] => node::show(visit, name),
        ["map"] => Ok(map::show(visit)),
        ["networks"] => Ok(networks::show(visit)),
        ["events"] => Ok(events::show(visit)),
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
        _ => Err(HttpError::no_route()),
    }
}
