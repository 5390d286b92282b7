//! Mounts as project files the configs and secrets that the cluster's store cannot represent. Compose
//! mounts all of them from the project.

use std::path::MAIN_SEPARATOR;

use shoal_model::ContentKind;

use super::mounts::ProjectMount;
use super::project::{Content, ContentSource, Context, Draft, Grant, Kind};

pub(super) fn resolve(context: &Context<'_>, services: &mut [Draft], contents: &[Content]) {
    for content in contents {
        let Some(mount) = mount(context, content) else { continue };
        let is_use = |grant: &Grant| content.is_granted_by(grant);

        for service in services.iter_mut() {
            let uses = service.grants.iter().filter(|grant| is_use(grant));
            service
                .project_mounts
                .extend(uses.map(|it| ProjectMount { target: target(it), ..mount.clone() }));
            service.grants.retain(|grant| !is_use(grant));
        }
    }
}

/// Returns the mount without its target. Project files are not encrypted, so a secret must be empty.
fn mount(context: &Context<'_>, content: &Content) -> Option<ProjectMount> {
    let ContentSource::File(local) = &content.source else { return None };
    let path = local.strip_prefix(context.directory).ok()?.to_str()?;
    let file = context.host.inspect(local)?;

    let is_plain_config = content.kind == Kind::Config && content.body.templating.is_none();
    let is_storable =
        !file.is_executable && file.bytes.is_some_and(|it| it < ContentKind::Config.bytes_max() as u64);
    (file.bytes == Some(0) || is_plain_config && !is_storable).then(|| ProjectMount {
        path: if path.is_empty() { ".".to_owned() } else { path.replace(MAIN_SEPARATOR, "/") },
        local: local.clone(),
        target: String::new(),
        read_only: true,
        location: content.location.clone(),
    })
}

fn target(grant: &Grant) -> String {
    let name = grant.file.name().trim_end_matches('/');
    match grant.kind {
        _ if name.starts_with('/') => name.to_owned(),
        Kind::Secret => format!("/run/secrets/{name}"),
        Kind::Config => format!("/{name}"),
    }
}
