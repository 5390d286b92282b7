//! The value types of labels: their parsers, and their descriptions for errors and the reference.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use croner::Cron;
use ipnet::IpNet;
use jiff::tz::TimeZone;

use super::job::{self, Overlap};
use super::retention::Retention;
use super::rollout::{self, StepSize, StrategyKind};
use super::{FailureDelay, ImageUpdateMode};
use crate::grants::Grants;
use crate::is_local;
use crate::labels::{Device, Gpus, PERMISSIONS, bind_address};
use crate::objects::limits::{
    DURATION_MAX, EXPRESSIONS_MAX, MEMORY_BYTES_MAX, PLACEMENTS_MAX, PUBLISHED_HOSTS_MAX, REPLICAS_MAX,
};
use crate::objects::strategy::Strategy;
use crate::objects::{
    AlertKind, Balance, Expression, ExpressionKind, HttpServer, Promote, PublishedHost, is_datacenter_name,
};
use crate::units;
use crate::version::ShoalVersion;

/// Maximum number of bind addresses and ranges per port.
const ADDRESSES_MAX: usize = 16;
const SUBNETS_MAX: usize = 64;
const FAILOVER_MAX: usize = 8;
const NANOSECOND: Duration = Duration::from_nanos(1);
const HOUR: Duration = Duration::from_secs(3600);

#[derive(Debug)]
pub(super) struct ValueType<T> {
    /// Description of the valid values, which completes "expected ...".
    pub(super) expected: &'static str,
    parser: Parser<T>,
}

#[derive(Debug)]
enum Parser<T> {
    /// Fails with `invalid {noun} "value": expected {expected}`.
    Simple { noun: &'static str, parse: fn(&str) -> Option<T> },
    /// Fails with its own message, which points to the invalid part of the value.
    Detailed(fn(&str) -> Result<T, String>),
}

impl<T> ValueType<T> {
    pub(super) fn parse(&self, text: &str) -> Result<T, String> {
        match &self.parser {
            Parser::Simple { noun, parse } => {
                parse(text).ok_or_else(|| format!("invalid {noun} {text:?}: expected {}", self.expected))
            }
            Parser::Detailed(parse) => parse(text),
        }
    }
}

const fn simple<T>(noun: &'static str, expected: &'static str, parse: fn(&str) -> Option<T>) -> ValueType<T> {
    ValueType { expected, parser: Parser::Simple { noun, parse } }
}

const fn detailed<T>(expected: &'static str, parse: fn(&str) -> Result<T, String>) -> ValueType<T> {
    ValueType { expected, parser: Parser::Detailed(parse) }
}

const fn duration(expected: &'static str, parse: fn(&str) -> Option<Duration>) -> ValueType<Duration> {
    simple("duration", expected, parse)
}

/// Accepts any text. `expected` is used only for documentation.
pub(super) const fn text(expected: &'static str) -> ValueType<String> {
    simple("value", expected, |text| Some(text.to_owned()))
}

pub(super) const DURATION: ValueType<Duration> =
    duration("a duration up to one year, such as 30s or 5m", |text| {
        duration_in(text, Duration::ZERO..=DURATION_MAX)
    });
pub(super) const DEADLINE: ValueType<Duration> =
    duration("a duration from 1s to one year, such as 5m", |text| {
        duration_in(text, Duration::from_secs(1)..=DURATION_MAX)
    });
/// The minimum is 10 seconds, because a new leader may take that long to evaluate a schedule.
pub(super) const LATENESS: ValueType<Duration> =
    duration("a duration from 10s to one year, such as 5m", |text| {
        duration_in(text, Duration::from_secs(10)..=DURATION_MAX)
    });
/// Rejects fractions, because routes store the drain timeout in whole seconds.
pub(super) const DRAIN_TIMEOUT: ValueType<Duration> =
    duration("up to 3600 seconds without a fraction, such as 45s or 2m", |text| {
        duration_in(text, Duration::ZERO..=HOUR).filter(|time| time.subsec_nanos() == 0)
    });
pub(super) const SESSION_TTL: ValueType<Duration> =
    duration("a duration from 1s to 1h", |text| duration_in(text, Duration::from_secs(1)..=HOUR));
pub(super) const LATENCY: ValueType<Duration> =
    duration("a duration up to 1 hour, such as 250ms", |text| duration_in(text, NANOSECOND..=HOUR));
pub(super) const HOLD_TIME: ValueType<Duration> =
    duration("a duration up to 5 minutes, such as 30s", |text| {
        duration_in(text, NANOSECOND..=Duration::from_secs(300))
    });
pub(super) const DELAY: ValueType<FailureDelay> =
    simple("delay", "a duration such as 30s or 5m, or \"never\"", |text| match text {
        "never" => Some(FailureDelay::Never),
        _ => duration_in(text, Duration::ZERO..=DURATION_MAX).map(FailureDelay::After),
    });

pub(super) const BACKUP_INTERVAL: ValueType<Duration> =
    duration("hourly, daily, weekly, or a duration from 10s to one year, such as 6h", |text| {
        let named =
            choice(text, &[("hourly", 1), ("daily", 24), ("weekly", 7 * 24)]).map(|hours| HOUR * hours);
        let interval = named.or_else(|| units::parse_duration_with_days(text));
        interval.filter(|it| (Duration::from_secs(10)..=DURATION_MAX).contains(it))
    });
pub(super) const PAUSE: ValueType<Option<Duration>> =
    simple("duration", "a duration from 1ms to 1m, or off", |text| match text {
        "off" => Some(None),
        _ => duration_in(text, Duration::from_millis(1)..=Duration::from_secs(60)).map(Some),
    });
pub(super) const RETENTION: ValueType<Retention> = simple(
    "retention",
    "a list of last, hourly, daily, weekly, monthly or yearly, each with a count from 1 to 1000, such as \
     daily=7,weekly=4",
    Retention::parse,
);
pub(super) const VOLUME_REPLICAS: ValueType<usize> =
    simple("count", "a number from 0 to 4", |text| text.parse().ok().filter(|count| *count <= 4));
/// Its errors do not repeat the value, which may contain a password.
pub(super) const COMMAND: ValueType<String> = detailed("a shell command of up to 4096 bytes", |text| {
    let is_valid = (1..=4096).contains(&text.trim().len()) && !text.contains('\0');
    is_valid.then(|| text.trim().to_owned()).ok_or_else(|| "invalid command: expected 1 to 4096 bytes".into())
});

pub(super) const SIZE: ValueType<u64> = simple("size", "a size such as 64m or 1.5g", |text| {
    units::parse_size(text).filter(|it| (1..=MEMORY_BYTES_MAX).contains(it))
});

pub(super) const BUDGET: ValueType<u64> = simple("size", "a size from 1m to 1t, such as 512m", |text| {
    units::parse_size(text).filter(|bytes| (1 << 20..=1 << 40).contains(bytes))
});

pub(super) const UTILIZATION: ValueType<f64> =
    simple("value", "a percentage up to 1000%, such as 70%", |text| fraction_in(text, 1..=1000));
pub(super) const THRESHOLD: ValueType<f64> =
    simple("value", "a percentage from 50% to 99%, such as 90%", |text| fraction_in(text, 50..=99));
/// An autoscaling target. It has a positive minimum, because the load is divided by it.
pub(super) const TARGET: ValueType<f64> =
    simple("value", "a number of at least 0.001, such as 100", |text| {
        text.trim().parse().ok().filter(|number| (0.001..=1e12).contains(number))
    });
pub(super) const FACTOR: ValueType<f64> = simple("value", "a factor from 1.5x to 100x, such as 2x", |text| {
    text.strip_suffix('x')?.parse().ok().filter(|factor| (1.5..=100.0).contains(factor))
});
pub(super) const PRIORITY: ValueType<i32> = simple("priority", "a number from -1000 to 1000", |text| {
    text.parse().ok().filter(|number| (-1000..=1000).contains(number))
});
pub(super) const REPLICA_RANGE: ValueType<(u64, u64)> =
    simple("range", "the minimum and maximum number of replicas (at most 10000), such as 2..10", |text| {
        let (min, max) = text.split_once("..")?;
        let (min, max): (u64, u64) = (min.trim().parse().ok()?, max.trim().parse().ok()?);
        (min <= max && (1..=REPLICAS_MAX).contains(&max)).then_some((min, max))
    });
pub(super) const GPUS: ValueType<Gpus> = simple("GPU count", "a positive number or all", |text| match text {
    "all" => Some(Gpus::All),
    _ => text.parse().ok().filter(|count| *count > 0).map(Gpus::Count),
});

pub(super) const BOOLEAN: ValueType<bool> = simple("value", "true or false", |text| text.parse().ok());
pub(super) const SWITCH: ValueType<bool> = simple("value", "on or off", |text| either(text, "on", "off"));
pub(super) const AUTOMATIC: ValueType<bool> =
    simple("value", "auto or manual", |text| either(text, "auto", "manual"));
pub(super) const RERUN: ValueType<bool> =
    simple("value", "always or on-change", |text| either(text, "always", "on-change"));
pub(super) const ROTATION: ValueType<bool> =
    simple("value", "auto or manual", |text| either(text, "auto", "manual").or_else(|| off_if_empty(text)));
pub(super) const PROXY_VERSION: ValueType<bool> =
    simple("value", "v2 or off", |text| either(text, "v2", "off").or_else(|| off_if_empty(text)));
pub(super) const NAMESPACE: ValueType<bool> =
    simple("value", "host or private", |text| either(text, "host", "private"));
pub(super) const SOCKET: ValueType<bool> =
    simple("value", "engine or cluster", |text| either(text, "engine", "cluster"));
pub(super) const ALLOW: ValueType<bool> = simple("value", "allow", |text| Some(text == "allow"));
pub(super) const BALANCE: ValueType<Balance> =
    simple("value", "one of round-robin, per-request, least-connections, local", |text| {
        choice(text, &Balance::NAMES)
    });
pub(super) const OVERLAP: ValueType<Overlap> = simple("value", "allow, forbid or replace", |text| {
    choice(text, &[("allow", Overlap::Allow), ("forbid", Overlap::Forbid), ("replace", Overlap::Replace)])
});
pub(super) const IMAGE_UPDATE: ValueType<ImageUpdateMode> = simple("value", "notify or apply", |text| {
    choice(text, &[("notify", ImageUpdateMode::Notify), ("apply", ImageUpdateMode::Apply)])
});
pub(super) const STRATEGY: ValueType<StrategyKind> =
    simple("value", "rolling, canary or blue-green", |text| {
        use StrategyKind::{BlueGreen, Canary, Rolling};
        choice(text, &[("rolling", Rolling), ("canary", Canary), ("blue-green", BlueGreen)])
    });
pub(super) const PLACEMENT: ValueType<Strategy> =
    simple("strategy", "spread, binpack or random", |text| choice(text, &Strategy::NAMES));
pub(super) const OVERCOMMIT: ValueType<f64> = simple("value", "a number above -1, such as 0.1", |text| {
    text.parse().ok().filter(|fraction: &f64| fraction.is_finite() && *fraction > -1.0)
});
pub(super) const PROMOTE: ValueType<Promote> =
    simple("value", "next or all", |text| choice(text, &[("next", Promote::Next), ("all", Promote::All)]));

pub(super) const URL: ValueType<String> =
    simple("value", "a URL that starts with http:// or https://", |text| {
        let rest = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"))?;
        let has_host = !rest.is_empty() && !rest.starts_with('/');
        (has_host && !rest.contains(char::is_whitespace)).then(|| text.to_owned())
    });
pub(super) const TIME_ZONE: ValueType<TimeZone> =
    simple("time zone", "a name such as Europe/Berlin or UTC", |text| {
        (1..=64).contains(&text.len()).then(|| TimeZone::get(text).ok()).flatten()
    });
pub(super) const CRON: ValueType<Cron> = detailed(job::CRON_SYNTAX, job::parse_cron);
pub(super) const STEPS: ValueType<Vec<StepSize>> =
    detailed("up to 20 increasing numbers or percentages of tasks, such as 1,25%,50%", rollout::parse_steps);
pub(super) const VERSION: ValueType<ShoalVersion> = detailed("a version such as 0.3", str::parse);
pub(super) const ADDRESSES: ValueType<Vec<IpNet>> =
    detailed("up to 16 IP addresses or subnets, such as 10.0.0.0/8,::1", |text| {
        list(text, "addresses", ADDRESSES_MAX, bind_address)
    });
pub(super) const STATIC_ADDRESSES: ValueType<Vec<IpAddr>> =
    detailed("up to 16 IPv4 addresses, such as 172.20.0.5,172.21.0.5", |text| {
        list(text, "addresses", ADDRESSES_MAX, |item| {
            let invalid =
                |_| format!("invalid address {item:?}: expected an IPv4 address such as 172.20.0.5");
            item.parse().map(IpAddr::V4).map_err(invalid)
        })
    });
pub(super) const PUBLIC_ADDRESSES: ValueType<Vec<IpAddr>> =
    detailed("up to 4 addresses, such as 203.0.113.1,2001:db8::1", |text| {
        list(text, "addresses", 4, |item| {
            let address = item.parse::<IpAddr>().ok().filter(|it| !is_local(*it) && !it.is_multicast());
            address.ok_or_else(|| format!("invalid address {item:?}: expected one such as 203.0.113.1"))
        })
    });
pub(super) const SUBNETS: ValueType<Vec<IpNet>> =
    detailed("up to 64 IPv4 subnets, such as 192.168.7.0/24,10.63.0.0/16", |text| {
        list(text, "subnets", SUBNETS_MAX, subnet)
    });
pub(super) const DEVICES: ValueType<Vec<Device>> =
    detailed("a list such as /dev/fuse,/dev/sda:/dev/xvda:r", |text| {
        list(text, "devices", PLACEMENTS_MAX, device)
    });
pub(super) const AFFINITIES: ValueType<Vec<Expression>> =
    detailed("a list such as service==db,service!=~web*", |text| {
        list(text, "affinities", EXPRESSIONS_MAX, affinity)
    });
pub(super) const CONSTRAINTS: ValueType<Vec<Expression>> =
    detailed("a list such as node==web*,storage==~ssd", |text| {
        list(text, "constraints", EXPRESSIONS_MAX, |item| {
            Expression::parse(ExpressionKind::Constraint, item).map_err(|error| error.to_string())
        })
    });
pub(super) const GRANTS: ValueType<Grants> =
    detailed("up to 64 grants, such as service:db:write,key:app/*:read", |text| {
        text.parse::<Grants>().map_err(|error| error.to_string())
    });
pub(super) const HOST_NAME: ValueType<String> = simple("host name", "a host name, such as consul", |text| {
    crate::objects::is_host_name(text).then(|| text.to_ascii_lowercase())
});
pub(super) const ROUTES: ValueType<Vec<PublishedHost>> =
    detailed("up to 2000 routes, such as app.example.com:8000/https,example.com/api:9000/https", |text| {
        list(text, "routes", PUBLISHED_HOSTS_MAX, |route| {
            route.parse::<PublishedHost>().map_err(|error| error.to_string())
        })
    });
pub(super) const MIDDLEWARES: ValueType<Vec<String>> =
    simple("value", "a list of middleware names, such as office,auth", |text| {
        let is_name = |name: &&str| name.split('@').all(crate::objects::is_word);
        text.split(',').map(|name| Some(name.trim()).filter(is_name).map(str::to_owned)).collect()
    });
pub(super) const REQUEST_RATE: ValueType<(u32, Duration)> =
    simple("rate", "a number of requests and a period up to 24h, such as 100/1m", |text| {
        let (count, period) = text.split_once('/')?;
        let count = count.parse::<u32>().ok().filter(|count| *count > 0)?;
        Some((count, duration_in(period, NANOSECOND..=HOUR * 24)?))
    });
pub(super) const HTTP_SERVERS: ValueType<Vec<HttpServer>> =
    simple("value", "up to 32 URLs without paths, such as `http://192.0.2.7:5000`", HttpServer::parse_list);
pub(super) const DATACENTER: ValueType<String> = simple(
    "datacenter",
    "up to 63 lowercase letters, digits, - and _, other than addr, node, query and service",
    |text| is_datacenter_name(text).then(|| text.to_owned()),
);
pub(super) const DATACENTERS: ValueType<Vec<String>> =
    detailed("up to 8 datacenters, such as dc2,dc3", |text| {
        list(text, "datacenters", FAILOVER_MAX, |name| DATACENTER.parse(name))
    });
pub(super) const ALERT_KINDS: ValueType<()> =
    detailed("a list of memory, disk, restarts or refused", |text| {
        check_words(text, "value", &AlertKind::ALL.map(|kind| kind.metric().name()))
    });
pub(super) const PERMISSION_LIST: ValueType<()> =
    detailed("a list of privileged, devices, gpus, ipc, pid, local-urls or all", |text| {
        check_words(text, "permission", &PERMISSIONS)
    });

fn duration_in(text: &str, range: RangeInclusive<Duration>) -> Option<Duration> {
    units::parse_label_duration(text).filter(|time| range.contains(time))
}

/// Parses a percentage within `range` into a fraction.
fn fraction_in(text: &str, range: RangeInclusive<u32>) -> Option<f64> {
    units::parse_percent(text).filter(|it| range.contains(it)).map(|percent| f64::from(percent) / 100.0)
}

fn choice<T: Copy>(text: &str, choices: &[(&str, T)]) -> Option<T> {
    choices.iter().find(|(name, _)| *name == text).map(|(_, value)| *value)
}

fn either(text: &str, yes: &str, no: &str) -> Option<bool> {
    choice(text, &[(yes, true), (no, false)])
}

fn off_if_empty(text: &str) -> Option<bool> {
    text.is_empty().then_some(false)
}

/// Parses a comma-separated list of at most `max` items.
fn list<T>(
    text: &str,
    noun: &str,
    max: usize,
    item: fn(&str) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let items = text.split(',').map(str::trim).map(item).collect::<Result<Vec<T>, String>>()?;
    if items.len() > max {
        return Err(format!("too many {noun} ({}): expected at most {max}", items.len()));
    }
    Ok(items)
}

/// Checks that a comma-separated list contains only `known` words.
fn check_words(text: &str, noun: &str, known: &[&str]) -> Result<(), String> {
    match text.split(',').map(str::trim).find(|word| !word.is_empty() && !known.contains(word)) {
        Some(word) => Err(format!("invalid {noun} {word:?}: expected one or more of {}", known.join(", "))),
        None => Ok(()),
    }
}

fn subnet(text: &str) -> Result<IpNet, String> {
    match text.parse::<IpNet>() {
        Ok(IpNet::V4(subnet)) if subnet == subnet.trunc() => Ok(subnet.into()),
        Ok(IpNet::V4(subnet)) => Err(format!("invalid subnet {text:?}: expected {}", subnet.trunc())),
        _ => Err(format!("invalid subnet {text:?}: expected an IPv4 subnet, such as 192.168.7.0/24")),
    }
}

fn affinity(text: &str) -> Result<Expression, String> {
    let expression = Expression::parse(ExpressionKind::Affinity, text).map_err(|error| error.to_string())?;
    if expression.is_image_affinity() {
        return Err(format!("invalid affinity {text:?}: expected the key service, container or a label"));
    }
    Ok(expression)
}

/// Parses a device such as `/dev/fuse`, `/dev/sda:/dev/xvda` or `/dev/sda:/dev/xvda:rw`.
fn device(text: &str) -> Result<Device, String> {
    let mut parts = text.split(':');
    let host = parts.next().unwrap_or_default();
    let container = parts.next().unwrap_or(host);
    let permissions = parts.next().unwrap_or("rwm");
    let is_path = |path: &str| path.starts_with('/') && !path.contains('\0');
    let are_valid = !permissions.is_empty() && permissions.chars().all(|one| "rwm".contains(one));
    if !is_path(host) || !is_path(container) || !are_valid || parts.next().is_some() {
        return Err(format!(
            "invalid device {text:?}: expected a value such as /dev/fuse or /dev/sda:/dev/xvda:rw"
        ));
    }
    Ok(Device { host: host.to_owned(), container: container.to_owned(), permissions: permissions.to_owned() })
}
