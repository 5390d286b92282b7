//! Reads the middlewares that limit requests.

use std::num::NonZeroU32;
use std::time::Duration;

use super::error::ValueError;
use super::fields::{Fields, token};
use super::{BodyLimit, Criterion, InFlight, Middleware, RateLimit, parse_range};
use crate::labels::{Labels, ROUTE_MAX_BODY, ROUTE_RATE_LIMIT};
use crate::objects::limits::DURATION_MAX;
use crate::units::{parse_label_duration, parse_size};

/// One host can use all addresses of such a prefix.
const IPV6_PREFIX: u8 = 64;
const CLIENT: Criterion = Criterion::Client { depth: 0, excluded: Vec::new(), ipv6_prefix: IPV6_PREFIX };

/// Returns the limits in a service's `shoal.route.*` labels.
pub(super) fn native(labels: &Labels) -> Vec<Middleware> {
    let mut limits = Vec::new();
    if let Some((burst, period)) = ROUTE_RATE_LIMIT.stored(labels) {
        limits.push(Middleware::RateLimit(RateLimit { interval: period / burst, burst, criterion: CLIENT }));
    }
    if let Some(bytes) = ROUTE_MAX_BODY.stored(labels) {
        limits.push(Middleware::BodyLimit(BodyLimit {
            request_bytes: Some(bytes),
            response_bytes: None,
            measures_request: false,
        }));
    }
    limits
}

/// Returns `None` for an average of 0, which is the default and means no limit.
pub(super) fn rate_limit(fields: &mut Fields<'_>) -> Option<Middleware> {
    let average = fields.number::<u32>("ratelimit.average").unwrap_or(0);
    let period = fields.parse("ratelimit.period", period).unwrap_or(Duration::from_secs(1));
    let burst = fields.number::<u32>("ratelimit.burst").unwrap_or(1).max(1);
    let criterion = criterion(fields, "ratelimit").unwrap_or(CLIENT);

    Some(Middleware::RateLimit(RateLimit { interval: period.checked_div(average)?, burst, criterion }))
}

fn period(text: &str) -> Result<Duration, ValueError> {
    let period = parse_label_duration(text).filter(|period| !period.is_zero() && *period <= DURATION_MAX);
    period.ok_or_else(|| ValueError::Period(text.to_owned()))
}

pub(super) fn in_flight(fields: &mut Fields<'_>) -> Option<Middleware> {
    let criterion = criterion(fields, "inflightreq").unwrap_or(Criterion::Host);
    let amount = fields.number::<NonZeroU32>("inflightreq.amount")?.get();
    Some(Middleware::InFlight(InFlight { amount, criterion }))
}

fn criterion(fields: &mut Fields<'_>, kind: &str) -> Option<Criterion> {
    let field = |option: &str| format!("{kind}.sourcecriterion.{option}");
    let mut criteria = Vec::new();

    if fields.is_on(&field("ipstrategy")) || fields.has(&field("ipstrategy.")) {
        criteria.push(Criterion::Client {
            depth: fields.number(&field("ipstrategy.depth")).unwrap_or_default(),
            excluded: fields.list(&field("ipstrategy.excludedips"), parse_range),
            ipv6_prefix: fields.number::<u8>(&field("ipstrategy.ipv6subnet")).unwrap_or(IPV6_PREFIX).min(128),
        });
    }
    if let Some(name) = fields.parse(&field("requestheadername"), token) {
        criteria.push(Criterion::Header(name.to_ascii_lowercase()));
    }
    if fields.is_on(&field("requesthost")) {
        criteria.push(Criterion::Host);
    }

    if criteria.len() > 1 {
        let problem = "conflicting options: expected one of ipstrategy, requestheadername and requesthost";
        fields.fail(&format!("{kind}.sourcecriterion"), problem);
    }
    criteria.pop()
}

pub(super) fn buffering(fields: &mut Fields<'_>) -> Middleware {
    // Bodies are counted while they are streamed.
    for ignored in ["memrequestbodybytes", "memresponsebodybytes", "retryexpression"] {
        fields.text(&format!("buffering.{ignored}"));
    }

    let size = |text: &str| parse_size(text).ok_or_else(|| ValueError::Number(text.to_owned()));
    Middleware::BodyLimit(BodyLimit {
        request_bytes: fields.parse("buffering.maxrequestbodybytes", size).filter(|bytes| *bytes > 0),
        response_bytes: fields.parse("buffering.maxresponsebodybytes", size).filter(|bytes| *bytes > 0),
        measures_request: true,
    })
}
