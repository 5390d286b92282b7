//! Converts a service's `build` section.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::error::{Location, Result};
use super::fields::{At, Fields};
use super::host::Host;
use super::project::{ContentSource, Context, Service};
use super::service::{hosts, ulimits};
use super::tree::Data;
use super::unsupported::NO_EFFECT;
use crate::json::text;

/// How to build a service's image. Services with equal values share one image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Build {
    /// An absolute path or a URL.
    pub context: String,
    /// The path as written, which is relative to the context.
    pub dockerfile: Option<String>,
    pub dockerfile_inline: Option<String>,
    pub target: Option<String>,
    pub network: Option<String>,
    pub args: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    /// Absolute paths, URLs or `service:KEY`, by name.
    pub additional_contexts: BTreeMap<String, String>,
    /// Addresses by host name.
    pub extra_hosts: BTreeMap<String, String>,
    pub secrets: Vec<BuildSecret>,
    /// Entries such as `default` or `ID=PATH`.
    pub ssh: Vec<String>,
    pub cache_from: Vec<String>,
    pub cache_to: Vec<String>,
    /// The service's `platform`, or else the platforms that the image supports. Empty means any.
    pub platforms: Vec<String>,
    pub tags: Vec<String>,
    pub entitlements: Vec<String>,
    /// Entries such as `nofile=1024:2048`.
    pub ulimits: Vec<String>,
    pub shm_size: Option<i64>,
    pub no_cache: bool,
    pub pull: bool,
    /// The service's `image`, if it has one.
    pub image: Option<String>,
    pub location: Location,
}

impl Build {
    /// Returns the paths at which the builder looks for the Dockerfile. An inline or remote one has none.
    pub fn dockerfile_paths(&self) -> Vec<PathBuf> {
        let (context, name) = (Path::new(&self.context), self.dockerfile.as_deref().unwrap_or_default());
        if self.dockerfile_inline.is_some() || !context.is_absolute() || name.contains("://") {
            return Vec::new();
        }

        let path = context.join(if name.is_empty() { "Dockerfile" } else { name });
        let fallback = path.ends_with("Dockerfile").then(|| path.with_file_name("dockerfile"));
        [path].into_iter().chain(fallback).collect()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BuildSecret {
    pub id: String,
    /// Never external.
    pub source: ContentSource,
}

pub(super) fn build(context: &mut Context<'_>, at: &At<'_>, service: &At<'_>) -> Result<Build> {
    let of_service = |key| Some(service.node.get(key)?.as_text()?.to_owned()).filter(|it| !it.is_empty());
    let mut fields = at.fields()?;
    let mut build = Build {
        context: fields.text("context")?.unwrap_or_else(|| context.directory.to_string_lossy().into_owned()),
        dockerfile: fields.text("dockerfile")?,
        dockerfile_inline: fields.text("dockerfile_inline")?,
        target: fields.text("target")?,
        network: fields.text("network")?,
        args: arguments(context, &mut fields)?,
        labels: map(context, &mut fields, "labels")?,
        additional_contexts: map(context, &mut fields, "additional_contexts")?,
        extra_hosts: extra_hosts(context, &mut fields)?,
        secrets: fields.items("secrets")?.iter().map(|at| secret(context, at)).collect::<Result<_>>()?,
        ssh: map(context, &mut fields, "ssh")?.into_iter().map(ssh_entry).collect(),
        cache_from: fields.texts("cache_from")?,
        cache_to: fields.texts("cache_to")?,
        platforms: fields.texts("platforms")?,
        tags: fields.texts("tags")?,
        entitlements: fields.texts("entitlements")?,
        ulimits: limits(&mut fields)?,
        shm_size: fields.take("shm_size").map(|at| at.bytes()).transpose()?,
        no_cache: fields.flag("no_cache")?,
        pull: fields.flag("pull")?,
        image: of_service("image"),
        location: at.location(),
    };

    if let Some(platform) = of_service("platform") {
        build.platforms = vec![platform];
    }
    build.no_cache |= !fields.texts("no_cache_filter")?.is_empty();
    if fields.flag("privileged")? {
        build.entitlements.push("security.insecure".to_owned());
    }
    for key in ["isolation", "provenance", "sbom"] {
        if let Some(at) = fields.take(key).filter(|at| at.flag() != Ok(false)) {
            context.warn(&at, NO_EFFECT);
        }
    }
    if build.dockerfile.is_some() && build.dockerfile_inline.is_some() {
        return Err(at.error("expected only one of dockerfile and dockerfile_inline"));
    }

    fields.finish()?;
    Ok(build)
}

/// Gives a build to the services that only name its image. That name must not reach a registry,
/// where a third party may own it.
pub(super) fn share(context: &mut Context<'_>, services: &mut [Service]) -> Result<()> {
    let builds: BTreeMap<String, (Build, usize)> = services
        .iter()
        .filter_map(|it| Some((it.image().to_owned(), (it.build.clone()?, it.source.bytes()))))
        .collect();

    for service in services {
        if let Some((build, bytes)) = builds.get(service.image()).filter(|_| service.build.is_none()) {
            context.spend(&service.at(), *bytes)?;
            service.build = Some(build.clone());
        }
    }
    Ok(())
}

/// An argument without a value takes that of the variable, or else keeps the Dockerfile's default.
fn arguments(context: &mut Context<'_>, fields: &mut Fields<'_>) -> Result<BTreeMap<String, String>> {
    let mut all = BTreeMap::new();
    for (name, at) in fields.take("args").map(|at| at.entries()).transpose()?.unwrap_or_default() {
        let value = match at.node.data {
            Data::Null => context.variables.at(Some(&at.path), |variables| variables.read(name)),
            _ => Some(at.value(&mut context.warnings)?),
        };
        if let Some(value) = value {
            context.spend(&at, value.len())?;
            all.insert(name.to_owned(), value);
        }
    }
    Ok(all)
}

fn map(
    context: &mut Context<'_>,
    fields: &mut Fields<'_>,
    key: &'static str,
) -> Result<BTreeMap<String, String>> {
    let pairs = fields.take(key).map(|at| at.pairs(&mut context.warnings)).transpose()?;
    Ok(pairs.into_iter().flatten().collect())
}

fn ssh_entry((id, path): (String, String)) -> String {
    if path.is_empty() { id } else { format!("{id}={path}") }
}

fn extra_hosts(context: &mut Context<'_>, fields: &mut Fields<'_>) -> Result<BTreeMap<String, String>> {
    let lines = fields.take("extra_hosts").map(|at| hosts(context, &at)).transpose()?.unwrap_or_default();
    let pairs = lines.iter().filter_map(|line| line.split_once(' '));
    Ok(pairs.map(|(address, name)| (name.to_owned(), address.to_owned())).collect())
}

fn limits(fields: &mut Fields<'_>) -> Result<Vec<String>> {
    let all = fields.take("ulimits").map(|at| ulimits(&at)).transpose()?.unwrap_or_default();
    Ok(all.iter().map(|it| format!("{}={}:{}", text(it, "/Name"), it["Soft"], it["Hard"])).collect())
}

fn secret(context: &mut Context<'_>, at: &At<'_>) -> Result<BuildSecret> {
    let (key, target) = match at.node.as_text() {
        Some(key) => (key.to_owned(), None),
        None => {
            let mut fields = at.fields()?;
            let key = fields.text("source")?.ok_or_else(|| at.error("source is missing"))?;
            let target = fields.text("target")?;
            // Compose ignores these too, because the Dockerfile sets them.
            let _ = (fields.take("uid"), fields.take("gid"), fields.take("mode"));
            fields.finish()?;
            (key, target)
        }
    };

    let source = context.secret_sources.get(&key).filter(|it| **it != ContentSource::External).cloned();
    let source = source.ok_or_else(|| {
        at.error(format!(
            "secret {key} has no value: add it to the top-level secrets, with file or environment"
        ))
    })?;
    if let ContentSource::Unset(name) = &source
        && !matches!(context.host, Host::Recorded(_))
    {
        return Err(at.error(format!("the variable {name} of this secret is not set")));
    }
    if let ContentSource::Text(value) = &source {
        context.spend(at, value.len())?;
    }
    Ok(BuildSecret { id: target.unwrap_or(key), source })
}
