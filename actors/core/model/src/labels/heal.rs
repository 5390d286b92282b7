//! Checks the self-healing labels against the service that they are set on.

use super::{HEAL_ERRORS, HEAL_MEMORY, LabelError};
use crate::objects::{PortMode, Protocol, ServiceMode, ServiceSpec};

pub(super) fn memory_threshold(spec: &ServiceSpec) -> Result<Option<f64>, LabelError> {
    let Some(threshold) = HEAL_MEMORY.get(&spec.labels)? else { return Ok(None) };
    let problem = if spec.task.resources.limits.memory_bytes == 0 {
        "requires a memory limit, because the threshold is a percentage of it: add --limit-memory"
    } else if !matches!(spec.mode, ServiceMode::Replicated { .. }) {
        "supported only for replicated services"
    } else if spec.endpoint.ports_in(PortMode::Host).next().is_some() {
        "the replacement task could not start while the old task holds a host-mode port: publish the \
         port in ingress mode"
    } else {
        return Ok(Some(threshold));
    };
    Err(HEAL_MEMORY.error(problem))
}

pub(super) fn error_factor(spec: &ServiceSpec) -> Result<Option<f64>, LabelError> {
    let Some(factor) = HEAL_ERRORS.get(&spec.labels)? else { return Ok(None) };
    let has_port = spec.endpoint.ports_in(PortMode::Ingress).any(|port| port.protocol == Protocol::Tcp);
    if !has_port && !super::scale::has_routes(&spec.labels) {
        let problem = "responses are counted at published TCP ports: publish a TCP port in ingress mode";
        return Err(HEAL_ERRORS.error(problem));
    }
    Ok(Some(factor))
}
