//! The handlers of Shoal's own operations. The method, path and access rule of each one are in its
//! [declaration](shoal_api_types::v1::operations).

use crate::cluster::containers::{explain_request, explain_scheduling};
use crate::handlers::{
    backup_destination, backup_files, backup_runs, backups, builds, certificates, container_list, departures,
    doctor, engines, history, ingress, log_search, maintenance, names, node_data, notifications, overview,
    peers, plans, port_forward, ports, preview_removal, previews, releases, remote, runs, schedules, sources,
    swarm, tenants, tokens, traffic, uploads, users, volume_drills, volume_import, volume_moves,
    volume_protection, volume_removal, volume_restores, volumes,
};
use crate::http::routes::Routes;

/// Adds the operations that also work in dry runs, because they only use the cluster state.
pub(super) fn plannable(routes: Routes) -> Routes {
    routes
        .operation(schedules::list)
        .operation(releases::submit::release)
        .operation(releases::roll_back)
        .operation(releases::remove)
        .operation(preview_removal::remove)
        .operation(releases::list)
        .operation(releases::list_stacks)
        .operation(releases::inspect)
        .operation(releases::stacks::inspect)
        .operation(releases::stacks::list_removed)
        .operation(releases::stacks::remove)
        .operation(releases::stacks::variables)
        .operation(releases::stacks::put_variables)
        .operation(releases::stacks::input)
        .operation(releases::stacks::inspect_rollback)
}

/// Adds all other operations.
pub(super) fn others(routes: Routes) -> Routes {
    let groups = [
        cluster_routes,
        releases_routes,
        sources_routes,
        volumes_routes,
        peers_routes,
        access_routes,
        ingress_routes,
        backups_routes,
        protection_routes,
        monitoring_routes,
    ];
    groups.into_iter().fold(routes, |routes, add| add(routes))
}

fn cluster_routes(routes: Routes) -> Routes {
    routes
        .operation(overview::show)
        .operation(doctor::run)
        .operation(history::list)
        .operation(names::list)
        .operation(ports::list)
        .operation(port_forward::open)
        .operation(container_list::list)
        .operation(engines::list)
        .operation(plans::make)
        .operation(plans::apply)
        .operation(runs::create)
        .operation(runs::wait)
        .operation(swarm::set_managers)
        .operation(maintenance::inspect)
        .operation(maintenance::begin)
        .operation(maintenance::end)
        .operation(maintenance::spread_status)
        .operation(maintenance::spread)
        .operation(explain_scheduling)
        .operation(explain_request)
}

fn releases_routes(routes: Routes) -> Routes {
    routes
        .operation(releases::source)
        .operation(releases::cancel)
        .operation(builds::check)
        .operation(uploads::check)
        .operation(uploads::create)
}

fn sources_routes(routes: Routes) -> Routes {
    routes
        .operation(sources::list)
        .operation(sources::inspect)
        .operation(sources::put)
        .operation(sources::remove)
        .operation(sources::resume)
        .operation(sources::report)
        .operation(sources::set_image)
}

fn volumes_routes(routes: Routes) -> Routes {
    routes
        .operation(volumes::list)
        .operation(volumes::inspect)
        .operation(volumes::pin)
        .operation(volumes::unpin)
        .operation(departures::list)
        .operation(departures::start)
        .operation(departures::remove)
        .operation(node_data::list)
        .operation(node_data::list_pending_replicas)
        .operation(volume_removal::plan)
        .operation(volume_removal::remove)
        .operation(volume_moves::list)
        .operation(volume_moves::start)
        .operation(volume_moves::cancel)
        .operation(volume_moves::export)
        .operation(volume_import::import)
        .operation(volume_import::import_for_stack)
}

fn peers_routes(routes: Routes) -> Routes {
    routes
        .operation(peers::list)
        .operation(peers::inspect)
        .operation(peers::create_token)
        .operation(peers::add)
        .operation(peers::set_exports)
        .operation(peers::remove)
}

fn access_routes(routes: Routes) -> Routes {
    routes
        .operation(remote::inspect)
        .operation(remote::enable)
        .operation(remote::disable)
        .operation(users::list)
        .operation(users::create)
        .operation(users::inspect)
        .operation(users::remove)
        .operation(users::update)
        .operation(users::renew)
        .operation(users::whoami)
        .operation(users::audit)
        .operation(previews::list)
        .operation(previews::enable)
        .operation(tenants::list)
        .operation(tenants::create)
        .operation(tenants::inspect)
        .operation(tenants::remove)
        .operation(tenants::update)
        .operation(tokens::list)
        .operation(tokens::create)
        .operation(tokens::inspect)
        .operation(tokens::remove)
}

fn ingress_routes(routes: Routes) -> Routes {
    routes
        .operation(ingress::inspect)
        .operation(ingress::update)
        .operation(ingress::list_routes)
        .operation(certificates::list)
        .operation(certificates::add)
        .operation(certificates::renew)
        .operation(certificates::remove)
}

fn backups_routes(routes: Routes) -> Routes {
    routes
        .operation(backups::list)
        .operation(backups::create)
        .operation(backups::download)
        .operation(backups::key)
        .operation(backups::verify)
        .operation(backups::restore)
        .operation(backups::status)
        .operation(backups::follow)
        .operation(backups::resume)
}

fn protection_routes(routes: Routes) -> Routes {
    routes
        .operation(backup_destination::inspect)
        .operation(backup_destination::set)
        .operation(backup_destination::remove)
        .operation(backup_destination::take_over)
        .operation(backup_destination::download_newest)
        .operation(backup_destination::upload)
        .operation(backup_destination::verify)
        .operation(volume_protection::list_backups)
        .operation(volume_protection::back_up)
        .operation(volume_drills::request)
        .operation(volume_protection::promote)
        .operation(volume_restores::restore)
        .operation(backup_runs::run)
        .operation(backup_files::list)
        .operation(backup_files::restore)
}

fn monitoring_routes(routes: Routes) -> Routes {
    routes
        .operation(notifications::list)
        .operation(notifications::add)
        .operation(notifications::remove)
        .operation(notifications::test)
        .operation(traffic::connections)
        .operation(traffic::paths)
        .operation(log_search::list)
}
