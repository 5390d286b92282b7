//! Parsers for published ports.

use serde_json::{Value, json};

use crate::json::put;
use crate::parse;
use crate::placement::HOST_IPS;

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
pub fn target_port(text: &str) -> Result<(u16, String), String> {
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
pub fn ports(text: &str) -> Result<Value, String> {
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
pub fn port(text: &str) -> Result<Value, String> {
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
