//! Parsers for structured service flags, such as mounts, ports and placement preferences.

use serde_json::{Map, Value, json};

use super::json::put;
use super::placement::HOST_IPS;
use crate::parse;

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

fn protocol(text: &str) -> Result<String, String> {
    match text {
        "tcp" | "udp" | "sctp" => Ok(text.to_owned()),
        _ => Err(format!("invalid protocol {text:?}: expected tcp, udp or sctp")),
    }
}

fn port_number(text: &str) -> Result<u16, String> {
    match text.parse::<u16>() {
        Ok(port) if port != 0 => Ok(port),
        _ => Err(format!("invalid port {text:?}: expected a number from 1 to 65535, or a range")),
    }
}

/// Parses a target port for `--publish-rm`, such as `80` or `80/udp`.
pub(crate) fn target_port(text: &str) -> Result<(u16, String), String> {
    let (port, proto) = text.split_once('/').unwrap_or((text, "tcp"));
    Ok((port_number(port)?, protocol(proto)?))
}

/// Parses a host IP address or CIDR range. The node does the full validation.
fn host_address(text: &str) -> Result<String, String> {
    let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
    let (address, length) = bare.split_once('/').unwrap_or((bare, "0"));
    if address.parse::<std::net::IpAddr>().is_ok() && length.parse::<u8>().is_ok() {
        return Ok(bare.to_owned());
    }
    Err(format!(
        "invalid host address {text:?}: expected an address or subnet such as 192.0.2.7, \
         10.0.0.0/8 or [::1]"
    ))
}

/// Splits off the `/protocol` suffix (default `tcp`), without mistaking a CIDR prefix length for
/// it.
fn with_protocol(text: &str) -> Result<(&str, String), String> {
    match text.rsplit_once('/') {
        Some((ports, given)) if !given.contains([':', ']']) => Ok((ports, protocol(given)?)),
        _ => Ok((text, "tcp".to_owned())),
    }
}

/// Maximum number of ports in a range.
const RANGE_MAX: u16 = 1_000;

/// Parses a port or port range into a list of ports: `8000-8010:80-90` or
/// `target=80-90,published=8000-8010`.
pub(crate) fn ports(text: &str) -> Result<Value, String> {
    let is_part = |c: char| c.is_ascii_digit() || c == '-';
    let range = |word: &str| {
        let (first, last) = word.split_once('-')?;
        Some((first.parse::<u16>().ok()?, last.parse::<u16>().ok()?))
    };
    let runs: Vec<&str> = text.split(|c: char| !is_part(c)).filter(|run| range(run).is_some()).collect();
    let Some(count) = runs.first().and_then(|run| range(run)).map(|(first, last)| last.checked_sub(first))
    else {
        return port(text).map(|port| Value::from(vec![port]));
    };
    let has_count = |run: &&str| range(run).and_then(|(first, last)| last.checked_sub(first)) == count;
    let count = count.filter(|count| *count < RANGE_MAX && runs.iter().all(has_count)).ok_or_else(|| {
        format!(
            "invalid port ranges {text:?}: expected as many published ports as target ports, and \
             at most {RANGE_MAX}"
        )
    })?;
    let nth = |at: u16| {
        let mut one = text.to_owned();
        for run in &runs {
            let (first, _) = range(run).unwrap_or_default();
            one = one.replacen(run, &(first + at).to_string(), 1);
        }
        port(&one)
    };
    (0..=count).map(nth).collect::<Result<Vec<_>, _>>().map(Value::from)
}

/// Parses a port in short (`127.0.0.1:8080:80/tcp`) or long syntax
/// (`mode=host,target=80,published=8080,protocol=tcp,host-ip=10.0.0.0/8`). The default mode is
/// ingress, as in Docker. Bind addresses are stored under [`HOST_IPS`].
pub(crate) fn port(text: &str) -> Result<Value, String> {
    let (mut target, mut published, mut proto, mut mode) =
        (None, None, "tcp".to_owned(), "ingress".to_owned());
    let mut addresses = Vec::new();
    if text.contains('=') {
        for field in parse::csv(text)? {
            let (key, value) = field
                .split_once('=')
                .ok_or_else(|| format!("invalid field {field:?}: expected KEY=VALUE"))?;
            match key.trim().to_ascii_lowercase().as_str() {
                "target" => target = Some(port_number(value)?),
                "published" => published = Some(port_number(value)?),
                "protocol" => proto = protocol(value)?,
                "host-ip" => addresses.push(host_address(value)?),
                "mode" if matches!(value, "host" | "ingress") => value.clone_into(&mut mode),
                "mode" => return Err(format!("invalid publish mode {value:?}: expected host or ingress")),
                other => {
                    return Err(format!(
                        "unknown port field {other:?}: expected target, published, protocol, mode \
                         or host-ip"
                    ));
                }
            }
        }
    } else {
        let (ports, given) = with_protocol(text)?;
        proto = given;
        match ports.rsplit_once(':') {
            Some((outside, inside)) => {
                let (address, outside) =
                    outside.rsplit_once(':').map_or((None, outside), |(address, port)| (Some(address), port));
                addresses.extend(address.map(host_address).transpose()?);
                (published, target) = (Some(port_number(outside)?), Some(port_number(inside)?));
            }
            None => target = Some(port_number(ports)?),
        }
    }
    let target = target.ok_or_else(|| format!("invalid port {text:?}: target=PORT is required"))?;
    let mut port = json!({"Protocol": proto, "TargetPort": target, "PublishMode": mode});
    if let Some(published) = published {
        put(&mut port, "PublishedPort", published);
    } else if !addresses.is_empty() {
        return Err(format!("invalid port {text:?}: published=PORT is required with a host address"));
    }
    if !addresses.is_empty() {
        put(&mut port, HOST_IPS, addresses);
    }
    Ok(port)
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
    let map: &mut Map<String, Value> = super::json::object(mount, &path.join("/"));
    map.insert(key.to_owned(), Value::from(value));
}

fn flag(key: &str, value: Option<&str>) -> Result<bool, String> {
    match value {
        None | Some("true" | "1") => Ok(true),
        Some("false" | "0") => Ok(false),
        Some(other) => Err(format!("invalid value {other:?} for mount field {key}: expected true or false")),
    }
}
