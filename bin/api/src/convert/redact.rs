//! Hides the confidential values in specs.

use std::sync::Arc;

use shoal_api_types::{self as types, Driver, Map};
use shoal_model::Service;
use shoal_model::labels::{MIGRATE_STANDBY, URL_LABELS};
use shoal_state::auth::HIDDEN;

/// A one-off command may contain a password. Its task and container can outlive its job, so the
/// command of an unknown service is hidden too.
pub(crate) fn hides_command(service: Option<&Arc<Service>>) -> bool {
    service.is_none_or(|service| service.one_off.is_some())
}

pub(crate) fn service_spec(spec: &mut types::ServiceSpec, service: Option<&Arc<Service>>) {
    spec.labels.iter_mut().for_each(labels);
    spec.task_template.iter_mut().for_each(|task| task_spec(task, service));
}

/// Hides the labels that hold URLs, which often contain a token, or the settings of a service.
pub(crate) fn labels(labels: &mut Map) {
    for key in URL_LABELS.into_iter().chain([MIGRATE_STANDBY.key]) {
        labels.get_mut(key).into_iter().for_each(|value| HIDDEN.clone_into(value));
    }
}

pub(crate) fn task_spec(spec: &mut types::TaskSpec, service: Option<&Arc<Service>>) {
    spec.log_driver.iter_mut().for_each(driver);
    let Some(container) = &mut spec.container_spec else { return };
    if hides_command(service) {
        for words in [&mut container.command, &mut container.args].into_iter().flatten() {
            *words = vec![HIDDEN.to_owned()];
        }
    }

    container.env.iter_mut().flatten().for_each(variable);
    let volumes = container.mounts.iter_mut().flatten().filter_map(|mount| mount.volume_options.as_mut());
    volumes.filter_map(|options| options.driver_config.as_mut()).for_each(driver);
}

fn driver(driver: &mut Driver) {
    driver.options.iter_mut().flat_map(Map::values_mut).for_each(|value| HIDDEN.clone_into(value));
}

pub(crate) fn variable(text: &mut String) {
    if let Some((name, _)) = text.split_once('=') {
        *text = format!("{name}={HIDDEN}");
    }
}
