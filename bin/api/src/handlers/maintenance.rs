//! Maintenance windows, and requests to spread replicas.
//!
//! Clients take a host down because of these responses, so they must not be stale.

use std::sync::Arc;
use std::time::Duration;

use shoal_api_types::Empty;
use shoal_api_types::v1::operations::{
    BeginMaintenance, EndMaintenance, GetEvacuation, GetSpread, StartSpread,
};
use shoal_api_types::v1::{EvacuatedTask, Evacuation, SpreadStatus, UnreadyService};
use shoal_control::orchestrator::{Evacuee, Obstacle, evacuation, has_failed_move, is_uneven};
use shoal_control::public_names::effects_of_absence;
use shoal_control::readiness::{exclusive_window, unfinished_work, unready_services};
use shoal_model::{ContainerState, Maintenance, ObjectId, Service};
use shoal_state::store::{State, Write};

use super::nodes::resolve;
use crate::context::Context;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};
use crate::{clock, scheduler};

const SECONDS_MAX: u64 = 24 * 3600;

pub(crate) async fn inspect(context: &Context, GetEvacuation { name }: GetEvacuation) -> Handled<Evacuation> {
    let state = context.read_fresh().await?;
    let node = resolve(context, &state, &name)?;
    let mut scheduler = scheduler::build(context, &state).await?;

    let mut response = Evacuation::default();
    for Evacuee { task, departure, interrupts } in evacuation(&state, &mut scheduler, node.id, clock::now()) {
        let stranded = matches!(departure, Err(Obstacle::NoNode(_)));
        let (list, reason) = match departure {
            Ok(departure) => (&mut response.moving, departure.to_string()),
            Err(obstacle) => (&mut response.staying, obstacle.to_string()),
        };
        list.push(EvacuatedTask {
            service: task.service_name.to_string(),
            task: task.slot_name(),
            reason,
            interrupts,
            stranded,
        });
    }

    let containers = state.containers_of_node(node.id).filter(|it| it.state == ContainerState::Running);
    response.staying.extend(containers.map(|container| EvacuatedTask {
        service: container.name.clone(),
        task: container.name.clone(),
        reason: "it is a container, and returns only by its restart or rescheduling policy".to_owned(),
        interrupts: true,
        stranded: false,
    }));

    response.unfinished = unfinished_work(&state, node.id, clock::now());
    response.visitors = effects_of_absence(&state, context.api.node_metrics().public_names(), &node);
    for (service, ready) in unready_services(&state) {
        response.unready.push(UnreadyService { name: service.spec.name.clone(), ready_tasks: ready as u64 });
    }
    Ok(Reply::json(&response))
}

pub(crate) async fn begin(
    context: &Context,
    BeginMaintenance { name, request }: BeginMaintenance,
) -> Handled<Empty> {
    let seconds = request.seconds.unwrap_or_default();
    if !(1..=SECONDS_MAX).contains(&seconds) {
        return Err(HttpError::invalid(format!(
            "invalid maintenance window of {seconds} seconds: expected 1 to {SECONDS_MAX}"
        )));
    }

    let state = context.read_fresh().await?;
    let node = resolve(context, &state, &name)?;
    let expects = exclusive_window(&state, node.id).map_err(|other| {
        HttpError::conflict(format!(
            "node {} is in maintenance until {}: finish its maintenance, or wait until then",
            other.node.name(),
            clock::text(other.until)
        ))
    })?;

    let now = clock::now();
    let window = Maintenance {
        started_at: node.maintenance.map_or(now, |window| window.started_at),
        until: now.plus(Duration::from_secs(seconds)),
    };
    let writes = vec![Write::NodeMaintenance(node.id, Some(window))];
    let description = format!("set a maintenance window until {}", clock::text(window.until));
    context.propose_described_if(expects, writes, ObjectId::Node(node.id), description).await?;
    Ok(Reply::empty_object())
}

pub(crate) async fn end(context: &Context, EndMaintenance { name }: EndMaintenance) -> Handled<Empty> {
    let state = context.read_fresh().await?;
    let node = resolve(context, &state, &name)?;

    if node.in_maintenance() {
        let (write, description) = (Write::NodeMaintenance(node.id, None), "ended the maintenance window");
        context.propose_described(write, ObjectId::Node(node.id), description.to_owned()).await?;
    }
    Ok(Reply::empty_object())
}

pub(crate) async fn spread_status(context: &Context, _: GetSpread) -> Handled<SpreadStatus> {
    let state = context.read_fresh().await?;

    // Clients poll until nothing moves, which needs no scheduler.
    let moving: Vec<_> = state.services().filter(|service| service.is_spreading).cloned().collect();
    let mut uneven = if moving.is_empty() { uneven_services(context, &state).await? } else { Vec::new() };

    // Any other task changes the best node for a single replica, so being uneven proves no failure.
    uneven.retain(|service| service.spec.mode.slots() > Some(1) || has_failed_move(&state, service));
    Ok(Reply::json(&SpreadStatus { moving: names(&moving), uneven: names(&uneven) }))
}

pub(crate) async fn spread(context: &Context, _: StartSpread) -> Handled<SpreadStatus> {
    let state = context.read_fresh().await?;
    let services = uneven_services(context, &state).await?;

    if !services.is_empty() {
        let writes = services.iter().map(|service| Write::ServiceSpreading(service.id, true)).collect();
        let description = "started to spread the stateless replicas".to_owned();
        context.propose_described_if(Vec::new(), writes, ObjectId::Cluster, description).await?;
    }
    Ok(Reply::json(&SpreadStatus { moving: names(&services), uneven: Vec::new() }))
}

/// Returns the services that are being spread, or could be.
async fn uneven_services(context: &Context, state: &State) -> Result<Vec<Arc<Service>>, HttpError> {
    let mut scheduler = scheduler::build(context, state).await?;

    let now = clock::now();
    let uneven = state.services().filter(|it| it.is_spreading || is_uneven(state, &mut scheduler, it, now));
    Ok(uneven.cloned().collect())
}

fn names(services: &[Arc<Service>]) -> Vec<String> {
    let mut names: Vec<String> = services.iter().map(|service| service.spec.name.clone()).collect();
    names.sort();
    names
}
