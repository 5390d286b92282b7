//! Builds the specification of a new service.

use serde_json::{Value, json};

use super::json::{edit_list, edit_map, put, put_if_some};
use super::{placement, settings, shared};
use crate::args::CreateArgs;
use crate::args::Mode;
use crate::error::{CliError, Outcome};
use crate::output::items;

/// Builds the body of `POST /services/create`. Unset flags are omitted, so the node's defaults
/// apply.
pub(crate) fn create(flags: &CreateArgs, env: Vec<String>) -> Outcome<Value> {
    let mut spec = json!({"TaskTemplate": {"ContainerSpec": {"Image": flags.image()}}});
    put_if_some(&mut spec, "Name", flags.name.clone());
    match flags.mode {
        Mode::Replicated => put(&mut spec, "Mode", json!({"Replicated": {}})),
        Mode::Global => put(&mut spec, "Mode", json!({"Global": {}})),
        Mode::ReplicatedJob => put(&mut spec, "Mode", json!({"ReplicatedJob": {}})),
        Mode::GlobalJob => put(&mut spec, "Mode", json!({"GlobalJob": {}})),
    }
    if let Some(most) = flags.max_concurrent {
        if flags.mode != Mode::ReplicatedJob {
            return Err(CliError::Usage("--max-concurrent can only be used with replicated-job mode".into()));
        }
        put(&mut spec, "Mode/ReplicatedJob/MaxConcurrent", most);
    }
    let mut list = |path: &str, add: Vec<Value>| edit_list(&mut spec, path, |list| list.extend(add));
    let texts = |texts: &[String]| texts.iter().map(|t| Value::from(t.as_str())).collect::<Vec<_>>();
    list("TaskTemplate/ContainerSpec/Args", texts(flags.args()));
    list("TaskTemplate/ContainerSpec/Env", texts(&env));
    list("TaskTemplate/ContainerSpec/Groups", texts(&flags.group));
    list("TaskTemplate/ContainerSpec/Mounts", flags.mount.clone());
    list("TaskTemplate/Placement/Constraints", texts(&flags.constraint));
    list("TaskTemplate/Placement/Preferences", flags.placement_pref.clone());
    list("EndpointSpec/Ports", flags.publish.iter().flat_map(items).cloned().collect());
    list("TaskTemplate/Networks", flags.network.clone());
    list("TaskTemplate/ContainerSpec/DNSConfig/Nameservers", texts(&flags.dns));
    list("TaskTemplate/ContainerSpec/DNSConfig/Search", texts(&flags.dns_search));
    list("TaskTemplate/ContainerSpec/DNSConfig/Options", texts(&flags.dns_option));
    list("TaskTemplate/ContainerSpec/Hosts", texts(&flags.add_host));
    list("TaskTemplate/ContainerSpec/Ulimits", flags.ulimit.clone());
    edit_map(&mut spec, "TaskTemplate/ContainerSpec/Sysctls", &flags.sysctl, &[]);
    settings::check_conflicts(&flags.settings, "--label", flags.label.iter().map(|(key, _)| key))?;
    settings::apply(&mut spec, &flags.settings);
    edit_map(&mut spec, "Labels", &flags.label, &[]);
    edit_map(&mut spec, "TaskTemplate/ContainerSpec/Labels", &flags.container_label, &[]);
    super::routes::edit(&mut spec, &flags.publish, &[])?;
    placement::into_labels(&mut spec, &[]);
    shared::apply(&mut spec, &flags.shared)?;
    Ok(spec)
}
