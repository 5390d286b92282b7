//! Gives a service the mounts of the services in its `volumes_from`.

use std::collections::BTreeSet;

use serde_json::Value;

use super::error::Result;
use super::fields::At;
use super::project::{Condition, Context, Draft};
use super::unsupported;
use crate::json::{edit_list, items, put, text};

pub(super) fn resolve(context: &mut Context<'_>, services: &mut [Draft]) {
    for index in 0..services.len() {
        let Some(list) = services[index].source.get("volumes_from").cloned() else { continue };
        let entries = At::new(services[index].location("volumes_from").path, &list).items();

        // For each target, the service's own mount wins, and then that of the last entry.
        for at in entries.iter().flatten().rev() {
            let result = inherit(context, services, index, at);
            context.errors.extend(result.err());
        }
    }
}

fn inherit(context: &mut Context<'_>, services: &mut [Draft], heir: usize, at: &At<'_>) -> Result<()> {
    let entry = at.text()?;
    let key = entry.trim_end_matches(":ro").trim_end_matches(":rw");
    let is_read_only = entry.ends_with(":ro");
    let Some(owner) = services.iter().find(|it| it.key == key && has_only_sharable_mounts(it)) else {
        return Err(at.error(unsupported::problem("mount the same named volumes in both services")));
    };
    let inherited: Vec<Value> = lasting_mounts(owner).cloned().collect();
    let project_mounts = owner.project_mounts.clone();
    context.spend(at, owner.source.bytes() + owner.spec.to_string().len())?;

    let heir = &mut services[heir];
    let targets = mounts(heir).iter().map(|it| text(it, "/Target").to_owned());
    let taken: BTreeSet<String> =
        targets.chain(heir.project_mounts.iter().map(|it| it.target.clone())).collect();
    edit_list(&mut heir.spec, "TaskTemplate/ContainerSpec/Mounts", |list| {
        for mut mount in inherited.into_iter().filter(|it| !taken.contains(text(it, "/Target"))) {
            if is_read_only {
                put(&mut mount, "ReadOnly", true);
            }
            list.push(mount);
        }
    });
    for mut mount in project_mounts.into_iter().filter(|it| !taken.contains(&it.target)) {
        mount.read_only |= is_read_only;
        heir.project_mounts.push(mount);
    }

    heir.needs.entry(key.to_owned()).or_insert(Condition::Started);
    context.warn(at, &format!("this shares the volumes that {key} lists, but no other VOLUME of its image"));
    Ok(())
}

fn mounts(service: &Draft) -> &[Value] {
    items(&service.spec["TaskTemplate"]["ContainerSpec"]["Mounts"])
}

fn lasting_mounts(service: &Draft) -> impl Iterator<Item = &Value> {
    mounts(service).iter().filter(|mount| mount["Type"] != "tmpfs")
}

/// An anonymous volume has no name by which to share it. A service without mounts has only such
/// volumes, from its image.
fn has_only_sharable_mounts(service: &Draft) -> bool {
    service.source.get("volumes_from").is_none()
        && lasting_mounts(service).all(|mount| mount.get("Source").is_some())
        && (lasting_mounts(service).next().is_some() || !service.project_mounts.is_empty())
}
