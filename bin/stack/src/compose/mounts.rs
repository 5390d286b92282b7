//! Converts a service's volumes, tmpfs mounts and published ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

use serde_json::{Value, json};

use super::error::{Location, Result};
use super::fields::At;
use super::merge::compose_subject;
use super::project::Context;
use super::resolve::{has_drive, is_path, mount_parts};
use crate::json::{edit_list, items, object, put, text};
use crate::placement::HOST_IPS;

/// Approximate memory use of one port in a spec, in bytes.
const PORT_BYTES: usize = 1 << 10;

/// A mount of a path on the machine that loads the project.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProjectMount {
    /// The path from the project directory, with slashes: `data/db`, `.`, `../shared` or `~/media`.
    pub path: String,
    /// The absolute path on this machine.
    pub local: PathBuf,
    pub target: String,
    pub read_only: bool,
    pub location: Location,
}

/// Converts a service's `volumes` into the mounts for its spec, and those of this machine's paths.
pub(super) fn volumes(
    context: &mut Context<'_>,
    mut list: Vec<At<'_>>,
) -> Result<(Vec<Value>, Vec<ProjectMount>)> {
    let is_compose = context.dialect.is_compose();
    if is_compose {
        // The last mount of a target wins.
        let mut targets = BTreeSet::new();
        list.reverse();
        list.retain(|at| targets.insert(compose_subject(at.node, "volumes")));
        list.reverse();
    }

    let (mut mounts, mut project_mounts) = (Vec::new(), Vec::new());
    for at in &list {
        let mount =
            if at.node.as_text().is_some() { short_volume(context, at) } else { long_volume(context, at) };
        if !is_compose {
            mounts.push(mount?);
        } else if let Some(mount) = context.tolerate(mount.and_then(|mount| as_in_compose(at, mount))) {
            match project_mount(context, at, &mount) {
                Some(local) => project_mounts.push(local),
                None => mounts.push(mount),
            }
        }
    }
    Ok((mounts, project_mounts))
}

/// Cleans a mount's target, and lets the short syntax create a missing directory on the node.
fn as_in_compose(at: &At<'_>, mut mount: Value) -> Result<Value> {
    let names = text(&mount, "/Target").split('/').filter(|name| !matches!(*name, "" | "."));
    let target = format!("/{}", names.collect::<Vec<_>>().join("/"));
    put(&mut mount, "Target", target);

    let source = text(&mount, "/Source");
    if has_drive(source) {
        return Err(at.error(format!("nodes have no path {source}: use a relative path or a named volume")));
    }
    // A directory in the place of a missing socket or device would break its owner.
    let is_data = source.starts_with('/') && !source.ends_with(".sock") && !source.starts_with("/dev/");
    if is_data && at.node.as_text().is_some() && mount["ReadOnly"] != true {
        put(&mut mount, "BindOptions/CreateMountpoint", true);
    }
    Ok(mount)
}

fn project_mount(context: &mut Context<'_>, at: &At<'_>, mount: &Value) -> Option<ProjectMount> {
    let is_bind = mount["Type"] == "bind";
    let source = text(mount, if is_bind { "/Source" } else { "/VolumeOptions/DriverConfig/Options/device" });
    let path = source.strip_prefix("./").or_else(|| source.starts_with('~').then_some(source))?;
    if !is_bind {
        context.warn(
            at,
            &format!("this volume is mounted like {source}, so it does not start with the image's files"),
        );
    }

    let parts = [path.trim_end_matches('/'), text(mount, "/VolumeOptions/Subpath")];
    let path = parts.join("/").trim_matches('/').to_owned();
    Some(ProjectMount {
        local: context.host.absolute(&path, context.directory).into(),
        path: if path.is_empty() { ".".to_owned() } else { path },
        target: text(mount, "/Target").to_owned(),
        read_only: mount["ReadOnly"] == true,
        location: at.location(),
    })
}

/// Parses the short volume syntax, `[SOURCE:]TARGET[:OPTIONS]`.
fn short_volume(context: &mut Context<'_>, at: &At<'_>) -> Result<Value> {
    let text = at.text()?;
    let parts = mount_parts(text);
    let (source, target, options) = match parts[..] {
        [target] => ("", target, ""),
        [source, target] => (source, target, ""),
        [source, target, options] => (source, target, options),
        _ => {
            return Err(
                at.error(format!("invalid volume {text:?}: too many colons, expected SOURCE:TARGET:OPTIONS"))
            );
        }
    };
    if !target.starts_with('/') {
        return Err(
            at.error(format!("invalid target {target:?}: expected an absolute path in the container"))
        );
    }
    let mut mount = json!({"Target": target});
    if is_path(source) {
        put(&mut mount, "Type", "bind");
        put(&mut mount, "Source", source);
    } else {
        named_volume(context, at, source, &mut mount)?;
    }
    let mut unknown = None;
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" | "rw" => put(&mut mount, "ReadOnly", option == "ro"),
            "z" | "Z" | "cached" | "delegated" | "consistent" => {}
            "nocopy" => put(&mut mount, "VolumeOptions/NoCopy", true),
            "shared" | "slave" | "private" | "rshared" | "rslave" | "rprivate" => {
                put(&mut mount, "BindOptions/Propagation", option);
            }
            _ => unknown = Some(option),
        }
    }
    if let Some(option) = unknown {
        context.warn(at, &format!("ignoring unknown option {option:?}: expected ro, rw or nocopy"));
    }
    Ok(mount)
}

fn named_volume(context: &mut Context<'_>, at: &At<'_>, source: &str, mount: &mut Value) -> Result<()> {
    put(mount, "Type", "volume");
    if source.is_empty() {
        return Ok(());
    }
    let volume = context.volumes.get(source).ok_or_else(|| {
        at.error(format!(
            "volume {source} is not declared: add it to the top-level volumes, or use ./{source} \
             for a directory"
        ))
    })?;
    put(mount, "Source", volume.name.as_str());
    put(mount, "VolumeOptions", volume.options.clone());
    context.spend(at, volume.bytes)
}

fn long_volume(context: &mut Context<'_>, at: &At<'_>) -> Result<Value> {
    let mut fields = at.fields()?;
    let kind =
        fields.take("type").ok_or_else(|| at.error("type is missing: expected bind, volume or tmpfs"))?;
    let target = fields.take("target").ok_or_else(|| at.error("target is missing"))?;
    let mut mount = json!({"Target": target.text()?, "Type": kind.text()?});
    let source = fields.take("source").filter(|at| !at.is_empty());
    match (kind.text()?, &source) {
        ("volume" | "", source) => {
            let source = source.as_ref().map(At::text).transpose()?.unwrap_or_default();
            named_volume(context, at, source, &mut mount)?;
        }
        ("bind", Some(source)) => put(&mut mount, "Source", source.text()?),
        ("bind", None) => return Err(at.error("source is required for a bind mount")),
        ("tmpfs", None) => {}
        ("tmpfs", Some(source)) => return Err(source.error("source is not allowed for a tmpfs mount")),
        (other, _) => {
            return Err(
                kind.error(format!("unsupported mount type {other:?}: expected bind, volume or tmpfs"))
            );
        }
    }
    if let Some(flag) = fields.take("read_only")
        && flag.flag()?
    {
        put(&mut mount, "ReadOnly", true);
    }
    if let Some(consistency) = fields.take("consistency") {
        put(&mut mount, "Consistency", consistency.text()?);
    }
    if let Some(bind) = fields.take("bind") {
        let mut bind = bind.fields()?;
        if let Some(propagation) = bind.take("propagation") {
            put(&mut mount, "BindOptions/Propagation", propagation.text()?);
        }
        if let Some(create) = bind.take("create_host_path")
            && create.flag()?
        {
            context.warn_extension(&create);
            put(&mut mount, "BindOptions/CreateMountpoint", true);
        }
        let _ = (bind.take("selinux"), bind.take("recursive"));
        context.tolerate(bind.finish());
    }
    if let Some(volume) = fields.take("volume") {
        let mut volume = volume.fields()?;
        if let Some(nocopy) = volume.take("nocopy") {
            put(&mut mount, "VolumeOptions/NoCopy", nocopy.flag()?);
        }
        if let Some(subpath) = volume.take("subpath") {
            put(&mut mount, "VolumeOptions/Subpath", subpath.text()?);
        }
        context.tolerate(volume.finish());
    }
    if let Some(tmpfs) = fields.take("tmpfs") {
        let mut tmpfs = tmpfs.fields()?;
        put(&mut mount, "TmpfsOptions", json!({}));
        if let Some(size) = tmpfs.take("size") {
            put(&mut mount, "TmpfsOptions/SizeBytes", size.bytes()?);
        }
        if let Some(mode) = tmpfs.take("mode")
            && let Some(bits) = context.tolerate(mode.mode())
        {
            context.warn_extension(&mode);
            put(&mut mount, "TmpfsOptions/Mode", bits);
        }
        context.tolerate(tmpfs.finish());
    }
    fields.finish()?;
    Ok(mount)
}

/// Parses a `tmpfs` entry such as `/run` or `/run:size=64m,mode=1770`.
pub(super) fn tmpfs(context: &mut Context<'_>, at: &At<'_>) -> Result<Value> {
    let mut unknown = None;
    let (target, options) = at.text()?.split_once(':').unwrap_or((at.text()?, ""));
    if !target.starts_with('/') {
        return Err(
            at.error(format!("invalid target {target:?}: expected an absolute path in the container"))
        );
    }
    let mut mount = json!({"Type": "tmpfs", "Target": target});
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option.split_once('=') {
            Some(("size", size)) => {
                let size = crate::parse::bytes(size).map_err(|problem| at.error(problem))?;
                put(&mut mount, "TmpfsOptions/SizeBytes", size);
            }
            Some(("mode", mode)) => {
                let mode = u32::from_str_radix(mode, 8);
                put(
                    &mut mount,
                    "TmpfsOptions/Mode",
                    mode.map_err(|_| at.error("invalid mode: expected an octal number"))?,
                );
            }
            None if matches!(option, "ro" | "rw") => put(&mut mount, "ReadOnly", option == "ro"),
            None if option == "exec" && context.dialect.is_compose() => {
                put(&mut mount, "TmpfsOptions/Options", json!([["exec"]]));
                context.warn(at, "the option exec has no effect before Docker Engine 27");
            }
            // The engine sets these options by default.
            None if matches!(option, "noexec" | "nosuid" | "nodev") => {}
            _ => unknown = Some(option),
        }
    }
    if let Some(option) = unknown {
        let warning = format!("ignoring unsupported option {option:?}: expected size, mode or ro");
        context.unsupported(at, &warning, &format!("remove the option {option}, or use a volume"));
    }
    Ok(mount)
}

/// Reads a value that Swarm replaces with its default unless it is one of the `known` ones.
fn one_of<'a>(context: &mut Context<'_>, at: Option<At<'a>>, known: &[&str]) -> &'a str {
    let read = |at: At<'a>| {
        let text = at.text()?;
        let is_known = text.is_empty() || known.iter().any(|known| known.eq_ignore_ascii_case(text));
        let invalid = || at.error(format!("invalid value {text:?}: expected one of {}", known.join(", ")));
        is_known.then_some(text).ok_or_else(invalid)
    };
    at.and_then(|at| context.tolerate(read(at))).unwrap_or_default()
}

pub(super) fn port(context: &mut Context<'_>, at: &At<'_>) -> Result<Vec<Value>> {
    let (short, long);
    let (address, published, target, options) = if at.node.as_text().is_some() {
        short = at.decimal_text()?;
        let (ports, protocol) =
            short.rsplit_once('/').filter(|(_, it)| !it.contains(':')).unwrap_or((&short, ""));
        let mut parts = ports.rsplitn(3, ':');
        let [target, published, address] = [(); 3].map(|()| parts.next().unwrap_or_default());
        (address, published, target, [protocol, ""])
    } else {
        let mut fields = at.fields()?;
        let _ = (fields.take("name"), fields.take("app_protocol"));
        let protocol = one_of(context, fields.take("protocol"), &["tcp", "udp", "sctp"]);
        let mode = one_of(context, fields.take("mode"), &["host", "ingress"]);
        let mut take = |key| fields.take(key).map_or(Ok(String::new()), |at| at.decimal_text());
        long = [take("host_ip")?, take("published")?, take("target")?];
        fields.finish()?;
        (long[0].as_str(), long[1].as_str(), long[2].as_str(), [protocol, mode])
    };
    let range = |text: &str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let range =
            first.parse::<u16>().ok().zip(last.parse::<u16>().ok()).filter(|(first, last)| first <= last);
        let invalid =
            || at.error(format!("invalid port {text:?}: expected a number up to 65535, or a range"));
        range.map(|(first, last)| first..=last).ok_or_else(invalid)
    };
    let (targets, published) = (range(target)?, range(if published.is_empty() { "0" } else { published })?);
    if targets.len() > 1 && published != (0..=0) && published.len() != targets.len() {
        return Err(at.error("invalid port ranges: expected as many published ports as target ports"));
    }
    let count = targets.len().max(published.len());
    context.spend(at, count * (PORT_BYTES + address.len()))?;
    let address = address.trim_start_matches('[').trim_end_matches(']');
    // `0.0.0.0` and `::` mean all addresses, which is also the Docker CLI's behavior.
    let has_address = !(address.is_empty() || address.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()));
    let is_bound = has_address && published != (0..=0);
    if is_bound {
        context.warn_extension(at);
    } else if has_address && context.dialect.is_compose() {
        let problem = "this port is not published, because a random port would be open on all addresses: \
                       specify a published port, or use `shoal port-forward`";
        context.warn(at, problem);
        return Ok(Vec::new());
    } else if has_address {
        let problem = "ignoring the host address, as the Docker CLI does: the port is published on all \
                       addresses unless you specify a published port";
        context.warn(at, problem);
    }
    let mut common = Vec::new();
    for (name, value) in ["protocol", "mode"].into_iter().zip(options).filter(|(_, value)| !value.is_empty())
    {
        common.push(format!("{name}={}", value.to_ascii_lowercase()));
    }
    common.extend(is_bound.then(|| format!("host-ip={address}")));
    let port = |(target, published): (u16, u16)| {
        let mut fields = common.clone();
        fields.push(format!("target={target}"));
        fields.extend((published != 0).then(|| format!("published={published}")));
        crate::ports::port(&fields.join(",")).map_err(|problem| at.error(problem))
    };
    targets.cycle().zip(published.cycle()).take(count).map(port).collect()
}

/// Combines the ports that differ only in their addresses, such as `127.0.0.1` and `::1`.
pub(super) fn combine_ports(ports: Vec<Value>) -> Vec<Value> {
    let mut combined = BTreeMap::new();
    for mut port in ports {
        let addresses = object(&mut port, "").remove(HOST_IPS);
        combined.entry(port.to_string()).or_insert_with(|| (port, Vec::new())).1.push(addresses);
    }

    let bind = |(mut port, addresses): (Value, Vec<Option<Value>>)| {
        // An entry without an address already covers all of them.
        if addresses.iter().all(Option::is_some) {
            let all: BTreeSet<&str> =
                addresses.iter().flatten().flat_map(items).filter_map(Value::as_str).collect();
            edit_list(&mut port, HOST_IPS, |list| list.extend(all.into_iter().map(Value::from)));
        }
        port
    };
    combined.into_values().map(bind).collect()
}
