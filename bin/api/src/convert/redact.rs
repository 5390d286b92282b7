//! Hides the confidential values in specs.

use shoal_api_types::{self as types, Driver, Map};
use shoal_model::labels::{MIGRATE_STANDBY, URL_LABELS};
use shoal_state::auth::HIDDEN;

pub(crate) fn service_spec(spec: &mut types::ServiceSpec) {
    spec.labels.iter_mut().for_each(labels);
    spec.task_template.iter_mut().for_each(task_spec);
}

/// Hides the labels that hold URLs, which often contain a token, or the settings of a service.
pub(crate) fn labels(labels: &mut Map) {
    for key in URL_LABELS.into_iter().chain([MIGRATE_STANDBY.key]) {
        labels.get_mut(key).into_iter().for_each(|value| HIDDEN.clone_into(value));
    }
}

pub(crate) fn task_spec(spec: &mut types::TaskSpec) {
    spec.log_driver.iter_mut().for_each(driver);
    let Some(container) = &mut spec.container_spec else { return };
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
