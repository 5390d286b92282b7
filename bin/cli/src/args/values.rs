//! Parsers for structured service flags, such as mounts, ports and placement preferences.

use serde_json::{Map, Value, json};
use shoal_model::PublishedHost;
use shoal_stack::json::put;
pub(crate) use shoal_stack::ports::{ports, target_port};

use crate::parse;

/// Returns whether a value of `--publish` starts with a host name instead of an address or a port.
fn is_route(text: &str) -> bool {
    let host = text.split([':', '/']).next().unwrap_or_default();
    let is_name = host.contains('.') && host.contains(|it: char| it.is_alphabetic()) && !host.contains('=');
    is_name
        || host == PublishedHost::ANY_HOST
        || text.contains("://")
        || ["/http", "/https", "/tls"].iter().any(|end| text.ends_with(end))
}

/// Parses a port or a range into a list of ports, or a route into its text.
pub(crate) fn published(text: &str) -> Result<Value, String> {
    if !is_route(text) {
        return ports(text);
    }
    let route = text.parse::<PublishedHost>().map_err(|error| error.to_string())?;
    Ok(route.to_string().into())
}

/// A value of `--publish-rm`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unpublished {
    /// A target port and its protocol.
    Port(u16, String),
    /// A host name and a path, in the form of [`PublishedHost::address`].
    Route(String),
}

pub(crate) fn unpublished(text: &str) -> Result<Unpublished, String> {
    if !is_route(text) && !text.starts_with("localhost") {
        return target_port(text).map(|(port, protocol)| Unpublished::Port(port, protocol));
    }
    let route = if text.contains(':') { text.parse::<PublishedHost>() } else { format!("{text}:80").parse() };
    Ok(Unpublished::Route(route.map_err(|error| error.to_string())?.address()))
}

/// Parses `SERVICE=REPLICAS`.
pub(crate) fn scale(text: &str) -> Result<(String, u64), String> {
    let parsed = text.rsplit_once('=').and_then(|(name, count)| Some((name, count.parse().ok()?)));
    match parsed {
        Some((name, count)) if !name.is_empty() => Ok((name.to_owned(), count)),
        _ => Err(format!("invalid scale {text:?}: expected SERVICE=REPLICAS")),
    }
}

/// Parses a placement preference, `spread=KEY`.
pub(crate) fn preference(text: &str) -> Result<Value, String> {
    match text.split_once('=') {
        Some(("spread", key)) if !key.is_empty() => Ok(json!({"Spread": {"SpreadDescriptor": key}})),
        _ => Err(format!("invalid placement preference {text:?}: expected spread=node.labels.KEY")),
    }
}

/// Parses a network in short (`back`) or long syntax (`name=back,alias=db,driver-opt=K=V`).
pub(crate) fn network(text: &str) -> Result<Value, String> {
    let (mut name, mut aliases, mut options) = (String::new(), Vec::new(), Map::new());
    if text.contains('=') {
        for field in parse::csv(text)? {
            match field.split_once('=').map(|(key, value)| (key.trim().to_ascii_lowercase(), value)) {
                Some((key, value)) if key == "name" => value.clone_into(&mut name),
                Some((key, value)) if key == "alias" && !value.is_empty() => aliases.push(value.to_owned()),
                Some((key, value)) if key == "driver-opt" && value.contains('=') => {
                    options.extend(value.split_once('=').map(|(key, value)| (key.to_owned(), json!(value))));
                }
                _ => {
                    return Err(format!(
                        "invalid network field {field:?}: expected name=NAME, alias=NAME or driver-opt=K=V"
                    ));
                }
            }
        }
    } else {
        text.clone_into(&mut name);
    }
    if name.is_empty() {
        return Err(format!("invalid network {text:?}: expected NAME or name=NAME,alias=NAME"));
    }
    let mut network = json!({"Target": name});
    if !aliases.is_empty() {
        put(&mut network, "Aliases", aliases);
    }
    if !options.is_empty() {
        put(&mut network, "DriverOpts", options);
    }
    Ok(network)
}

/// Converts `NAME:ADDRESS` into the API's `ADDRESS NAME` format.
pub(crate) fn host(text: &str) -> Result<String, String> {
    match text.split_once(':') {
        Some((name, address)) if !name.is_empty() && !address.is_empty() => Ok(format!("{address} {name}")),
        _ => Err(format!("invalid host {text:?}: expected NAME:ADDRESS")),
    }
}

/// Parses a ulimit, `NAME=SOFT[:HARD]`.
pub(crate) fn ulimit(text: &str) -> Result<Value, String> {
    let read = || {
        let (name, limits) = text.split_once('=')?;
        let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
        Some(json!({"Name": name, "Soft": soft.parse::<i64>().ok()?, "Hard": hard.parse::<i64>().ok()?}))
    };
    read().ok_or_else(|| format!("invalid ulimit {text:?}: expected a value such as nofile=1024:2048"))
}

/// Temporary field that holds the name of a secret or config until its ID is known.
pub(crate) const SOURCE: &str = "Source";

/// Parses a secret or config reference in short (`key`) or long syntax
/// (`source=key,target=app.key,uid=1,mode=0400`).
pub(crate) fn grant(text: &str) -> Result<Value, String> {
    let mut grant = json!({"File": {"UID": "0", "GID": "0", "Mode": 0o444}});
    if !text.contains('=') {
        put(&mut grant, SOURCE, text);
        put(&mut grant, "File/Name", text);
        return Ok(grant);
    }
    for field in parse::csv(text)? {
        let (key, value) =
            field.split_once('=').ok_or_else(|| format!("invalid field {field:?}: expected KEY=VALUE"))?;
        match key.trim().to_ascii_lowercase().as_str() {
            "source" | "src" => put(&mut grant, SOURCE, value),
            "target" => put(&mut grant, "File/Name", value),
            "uid" => put(&mut grant, "File/UID", value),
            "gid" => put(&mut grant, "File/GID", value),
            "mode" => {
                let mode = u32::from_str_radix(value, 8)
                    .map_err(|_| format!("invalid file mode {value:?}: expected an octal number"))?;
                put(&mut grant, "File/Mode", mode);
            }
            other => {
                return Err(format!("unknown field {other:?}: expected source, target, uid, gid or mode"));
            }
        }
    }
    let source = grant[SOURCE]
        .as_str()
        .ok_or_else(|| format!("invalid value {text:?}: source=NAME is required"))?
        .to_owned();
    if grant["File"].get("Name").is_none() {
        put(&mut grant, "File/Name", source);
    }
    Ok(grant)
}

pub(crate) fn mount(text: &str) -> Result<Value, String> {
    let mut mount = json!({"Type": "volume"});
    for field in parse::csv(text)? {
        let (key, value) = field.split_once('=').map_or((field.as_str(), None), |(k, v)| (k, Some(v)));
        mount_field(&mut mount, &key.trim().to_ascii_lowercase(), value)?;
    }
    let kind = mount["Type"].as_str().unwrap_or_default();
    if mount["Target"].as_str().is_none_or(str::is_empty) {
        return Err(format!("invalid mount {text:?}: target=PATH is required"));
    }
    if kind == "bind" && mount["Source"].as_str().is_none_or(str::is_empty) {
        return Err(format!("invalid mount {text:?}: source=PATH is required for a bind mount"));
    }
    for (options, owner) in [("BindOptions", "bind"), ("VolumeOptions", "volume"), ("TmpfsOptions", "tmpfs")]
    {
        if mount.get(options).is_some() && kind != owner {
            return Err(format!("invalid mount {text:?}: {owner} options cannot be used with type {kind}"));
        }
    }
    Ok(mount)
}

fn mount_field(mount: &mut Value, key: &str, value: Option<&str>) -> Result<(), String> {
    if let ("readonly" | "ro", value) = (key, value) {
        put(mount, "ReadOnly", flag(key, value)?);
        return Ok(());
    }
    if key == "volume-nocopy" {
        put(mount, "VolumeOptions/NoCopy", flag(key, value)?);
        return Ok(());
    }
    let value = value.ok_or_else(|| format!("mount field {key:?} requires a value"))?;
    match key {
        "type" if matches!(value, "bind" | "volume" | "tmpfs") => put(mount, "Type", value),
        "type" => return Err(format!("invalid mount type {value:?}: expected bind, volume or tmpfs")),
        "source" | "src" => put(mount, "Source", value),
        "target" | "dst" | "destination" => put(mount, "Target", value),
        "bind-propagation" => put(mount, "BindOptions/Propagation", value),
        "volume-driver" => put(mount, "VolumeOptions/DriverConfig/Name", value),
        "volume-opt" => put_pair(mount, &["VolumeOptions", "DriverConfig", "Options"], value),
        "volume-label" => put_pair(mount, &["VolumeOptions", "Labels"], value),
        "tmpfs-size" => put(mount, "TmpfsOptions/SizeBytes", parse::bytes(value)?),
        "tmpfs-mode" => {
            let mode = u32::from_str_radix(value, 8)
                .map_err(|_| format!("invalid file mode {value:?}: expected an octal number"))?;
            put(mount, "TmpfsOptions/Mode", mode);
        }
        _ => return Err(format!("unknown mount field {key:?}")),
    }
    Ok(())
}

fn put_pair(mount: &mut Value, path: &[&str], text: &str) {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    let map: &mut Map<String, Value> = shoal_stack::json::object(mount, &path.join("/"));
    map.insert(key.to_owned(), Value::from(value));
}

fn flag(key: &str, value: Option<&str>) -> Result<bool, String> {
    match value {
        None | Some("true" | "1") => Ok(true),
        Some("false" | "0") => Ok(false),
        Some(other) => Err(format!("invalid value {other:?} for mount field {key}: expected true or false")),
    }
}
