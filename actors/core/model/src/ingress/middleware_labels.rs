//! Reads the middlewares in Traefik's labels and in the settings of the ingress.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::error::ValueError;
use super::fields::{Fields, header_value, token};
use super::{
    Cors, Definition, ErrorPages, External, ForwardAuth, Headers, Middleware, PageServer, Regex,
    limit_labels, parse_range,
};
use crate::labels::{LabelError, Labels};
use crate::objects::{HttpServer, Secret, normalize_path};

/// The most expensive bcrypt hash, which takes about a second to verify.
pub(super) const BCRYPT_COST_MAX: u8 = 14;
/// The options of the `headers` middleware, each with the response header that gets its value.
const VALUE_HEADERS: [(&str, &str); 8] = [
    ("customframeoptionsvalue", "x-frame-options"),
    ("custombrowserxssvalue", "x-xss-protection"),
    ("contentsecuritypolicy", "content-security-policy"),
    ("contentsecuritypolicyreportonly", "content-security-policy-report-only"),
    ("referrerpolicy", "referrer-policy"),
    ("permissionspolicy", "permissions-policy"),
    ("featurepolicy", "feature-policy"),
    ("publickey", "public-key-pins"),
];
const FLAG_HEADERS: [FlagHeader; 4] = [
    FlagHeader { option: "framedeny", name: "x-frame-options", value: "DENY" },
    FlagHeader { option: "browserxssfilter", name: "x-xss-protection", value: "1; mode=block" },
    FlagHeader { option: "contenttypenosniff", name: "x-content-type-options", value: "nosniff" },
    FlagHeader { option: "accesscontrolallowcredentials", name: ALLOW_CREDENTIALS, value: "true" },
];
const ALLOW_CREDENTIALS: &str = "access-control-allow-credentials";
/// The headers that delimit a message or belong to one connection. Only the ingress sets them.
const FRAMING_HEADERS: [&str; 3] = ["content-length", "transfer-encoding", "te"];

/// An option of the `headers` middleware that sets one response header if it is true.
struct FlagHeader {
    option: &'static str,
    name: &'static str,
    value: &'static str,
}

/// Parses the labels `{prefix}NAME.KIND.OPTION` into definitions by lowercase name.
#[must_use]
pub fn parse_middlewares(labels: &Labels, prefix: &str) -> BTreeMap<String, Result<Definition, LabelError>> {
    Fields::group(labels, prefix).into_iter().map(|(name, fields)| (name, parse(fields))).collect()
}

fn parse(mut fields: Fields<'_>) -> Result<Definition, LabelError> {
    let kind = fields.kind();
    let definition = match kind.as_str() {
        "basicauth" => basic_auth(&mut fields),
        "chain" => chain(&mut fields),
        "headers" => Definition::Steps(headers(&mut fields)),
        "ratelimit" => Definition::Steps(Vec::from_iter(limit_labels::rate_limit(&mut fields))),
        // The ingress always retries the requests for which that is safe.
        "retry" => {
            fields.take_all("retry.");
            Definition::Steps(Vec::new())
        }
        _ => {
            let middleware = single(&mut fields, &kind);
            if middleware.is_none() {
                fields.fail(&kind, format_args!("missing option: expected {}", required_option(&kind)));
            }
            Definition::Steps(Vec::from_iter(middleware))
        }
    };
    fields.finish(definition)
}

/// Reads a kind that becomes one middleware. Returns `None` if it lacks its [`required_option`].
fn single(fields: &mut Fields<'_>, kind: &str) -> Option<Middleware> {
    match kind {
        "addprefix" => fields.parse("addprefix.prefix", path).map(Middleware::AddPrefix),
        "buffering" => Some(limit_labels::buffering(fields)),
        "compress" => Some(compress(fields)),
        "errors" => errors(fields),
        "forwardauth" => forward_auth(fields),
        "inflightreq" => limit_labels::in_flight(fields),
        "ipallowlist" | "ipwhitelist" => ip_allow_list(fields, kind),
        "redirectregex" => redirect_regex(fields),
        "redirectscheme" => redirect_scheme(fields),
        "replacepath" => replace_path(fields),
        "replacepathregex" => replace_path_regex(fields),
        "stripprefix" => strip_prefix(fields),
        _ => None,
    }
}

fn required_option(kind: &str) -> &'static str {
    match kind {
        "addprefix" => "prefix",
        "errors" => "status and service",
        "forwardauth" => "address",
        "inflightreq" => "amount",
        "ipallowlist" | "ipwhitelist" => "sourcerange",
        "redirectscheme" => "scheme",
        "replacepath" => "path",
        "stripprefix" => "prefixes",
        _ => "regex and replacement",
    }
}

fn chain(fields: &mut Fields<'_>) -> Definition {
    let names = fields.names("chain.middlewares");
    if names.is_empty() {
        fields.fail("chain.middlewares", "missing value: expected the names of middlewares");
    }
    Definition::Chain(names)
}

fn path(text: &str) -> Result<String, ValueError> {
    match normalize_path(text) {
        Some(path) if !path.contains(['?', '#']) => Ok(path.into_owned()),
        _ => Err(ValueError::Path(text.to_owned())),
    }
}

fn header_name(text: &str) -> Result<String, ValueError> {
    let name = token(text)?.to_ascii_lowercase();
    if FRAMING_HEADERS.contains(&name.as_str()) {
        return Err(ValueError::FramingHeader(text.to_owned()));
    }
    Ok(name)
}

fn strip_prefix(fields: &mut Fields<'_>) -> Option<Middleware> {
    fields.flag("stripprefix.forceslash");
    let prefixes = fields.list("stripprefix.prefixes", path);
    (!prefixes.is_empty()).then_some(Middleware::StripPrefix(prefixes))
}

fn replace_path(fields: &mut Fields<'_>) -> Option<Middleware> {
    let replacement = fields.parse("replacepath.path", path)?.replace('$', "$$");
    Some(Middleware::ReplacePath { regex: "^.*$".parse().ok()?, replacement })
}

fn replace_path_regex(fields: &mut Fields<'_>) -> Option<Middleware> {
    let regex = fields.parse("replacepathregex.regex", str::parse::<Regex>);
    let replacement = fields.parse("replacepathregex.replacement", header_value);
    Some(Middleware::ReplacePath { regex: regex?, replacement: replacement? })
}

fn redirect_regex(fields: &mut Fields<'_>) -> Option<Middleware> {
    let is_permanent = fields.is_on("redirectregex.permanent");
    let regex = fields.parse("redirectregex.regex", str::parse::<Regex>);
    let replacement = fields.parse("redirectregex.replacement", header_value);
    Some(Middleware::RedirectRegex { regex: regex?, replacement: replacement?, is_permanent })
}

fn redirect_scheme(fields: &mut Fields<'_>) -> Option<Middleware> {
    let port = fields.number("redirectscheme.port");
    let is_permanent = fields.is_on("redirectscheme.permanent");
    let scheme = fields.parse("redirectscheme.scheme", token)?;
    Some(Middleware::RedirectScheme { scheme, port, is_permanent })
}

fn is_password_hash(hash: &str) -> bool {
    match hash.split('$').collect::<Vec<_>>()[..] {
        ["", "apr1", salt, sum] => salt.len() <= 8 && sum.len() == 22,
        ["", "2a" | "2b" | "2x" | "2y", cost, sum] => {
            cost.parse().is_ok_and(|cost: u8| cost <= BCRYPT_COST_MAX) && sum.len() == 53
        }
        _ => hash.strip_prefix("{SHA}").is_some_and(|sum| sum.len() == 28),
    }
}

/// Parses `NAME:HASH`.
fn user(text: &str) -> Result<(String, Secret), ValueError> {
    let (name, hash) = text.split_once(':').ok_or(ValueError::User)?;
    if !is_password_hash(hash) {
        return Err(ValueError::PasswordHash { user: name.to_owned() });
    }
    Ok((header_value(name)?, Secret(hash.into())))
}

fn basic_auth(fields: &mut Fields<'_>) -> Definition {
    let realm = fields.parse("basicauth.realm", header_value).unwrap_or_else(|| "shoal".to_owned());
    let removes_header = fields.is_on("basicauth.removeheader");
    let user_header = fields.parse("basicauth.headerfield", header_name);
    let users = fields.list("basicauth.users", user);
    let file = fields.text("basicauth.usersfile");
    if users.is_empty() && file.is_none() {
        fields.fail("basicauth", "missing option: expected users or usersfile");
    }

    let auth =
        Middleware::BasicAuth { users, realm: realm.replace(['"', '\\'], ""), removes_header, user_header };
    match file {
        Some(path) => Definition::UsersFile { path: path.to_owned(), auth: Box::new(auth) },
        None => Definition::Steps(vec![auth]),
    }
}

/// Parses a file from `htpasswd`.
///
/// # Errors
/// Returns the number of the first invalid line, whose text may be a secret.
pub fn parse_users(file: &str) -> Result<Vec<(String, Secret)>, usize> {
    let lines = file.lines().map(str::trim).enumerate();
    let entries = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    entries.map(|(index, line)| user(line).map_err(|_| index + 1)).collect()
}

/// Parses a URL into its server, and its path and query.
fn url(text: &str) -> Result<(HttpServer, String), ValueError> {
    let (server, rest) = HttpServer::split_url(text).ok_or(ValueError::Url)?;
    Ok((server, target(rest).map_err(|_| ValueError::Url)?))
}

/// Parses a path with a query.
fn target(text: &str) -> Result<String, ValueError> {
    if !text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#') {
        return Err(ValueError::Path(text.to_owned()));
    }
    Ok(format!("/{}", text.strip_prefix('/').unwrap_or(text)))
}

fn errors(fields: &mut Fields<'_>) -> Option<Middleware> {
    let statuses = fields.list("errors.status", status_range);
    let target = fields.parse("errors.query", target).unwrap_or_else(|| "/".to_owned());
    let server = fields.parse("errors.service", page_server)?;
    (!statuses.is_empty()).then(|| Middleware::Errors(Box::new(ErrorPages { statuses, target, server })))
}

fn status_range(text: &str) -> Result<RangeInclusive<u16>, ValueError> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse::<u16>(), last.parse::<u16>()) {
        (Ok(first @ 400..=599), Ok(last)) if first <= last => Ok(first..=last),
        _ => Err(ValueError::Status(text.to_owned())),
    }
}

/// Parses the name of a Traefik service, or URLs.
fn page_server(text: &str) -> Result<PageServer, ValueError> {
    if text.contains(':') {
        let servers = HttpServer::parse_list(text).ok_or(ValueError::Servers)?;
        return Ok(PageServer::External(External { servers, replaces_host: false, verifies: true }));
    }

    let name = text.trim_end_matches("@swarm").trim_end_matches("@docker");
    Ok(PageServer::Named(name.to_ascii_lowercase()))
}

fn forward_auth(fields: &mut Fields<'_>) -> Option<Middleware> {
    let trusts_forwarding = fields.is_on("forwardauth.trustforwardheader");
    // The response has a fixed limit.
    fields.number::<i64>("forwardauth.maxresponsebodysize");

    let request_headers = fields.list("forwardauth.authrequestheaders", header_name);
    let response_headers = fields.list("forwardauth.authresponseheaders", header_name);
    let response_headers_regex =
        fields.parse("forwardauth.authresponseheadersregex", |text| format!("(?i){text}").parse::<Regex>());
    let cookies = fields.list("forwardauth.addauthcookiestoresponse", token);
    let (HttpServer { is_https, host, port }, target) = fields.parse("forwardauth.address", url)?;

    Some(Middleware::ForwardAuth(Box::new(ForwardAuth {
        is_https,
        host,
        port,
        target,
        service: None,
        request_headers,
        response_headers,
        response_headers_regex,
        cookies,
        trusts_forwarding,
    })))
}

fn ip_allow_list(fields: &mut Fields<'_>, kind: &str) -> Option<Middleware> {
    let depth = fields.number(&format!("{kind}.ipstrategy.depth")).unwrap_or_default();
    let excluded = fields.list(&format!("{kind}.ipstrategy.excludedips"), parse_range);
    let ranges = fields.list(&format!("{kind}.sourcerange"), parse_range);
    (!ranges.is_empty()).then_some(Middleware::IpAllowList { ranges, depth, excluded })
}

fn compress(fields: &mut Fields<'_>) -> Middleware {
    fields.flag("compress");
    // Every client that accepts one of Traefik's encodings also accepts gzip.
    fields.text("compress.encodings");

    Middleware::Compress {
        bytes_min: fields.number("compress.minresponsebodybytes").unwrap_or(1_024),
        included_types: fields.names("compress.includedcontenttypes"),
        excluded_types: fields.names("compress.excludedcontenttypes"),
    }
}

fn headers(fields: &mut Fields<'_>) -> Vec<Middleware> {
    let request = custom_headers(fields, "headers.customrequestheaders.");
    let mut response = custom_headers(fields, "headers.customresponseheaders.");
    response.extend(security_headers(fields));

    let mut strict_transport = strict_transport(fields);
    if fields.is_on("headers.forcestsheader")
        && let Some(value) = strict_transport.take()
    {
        response.push(("strict-transport-security".to_owned(), value));
    }

    let cors = cors(fields, &mut response);

    let mut steps = Vec::from_iter(ssl_redirect(fields));
    steps.push(Middleware::Headers(Box::new(Headers { request, response, strict_transport, cors })));
    steps
}

fn custom_headers(fields: &mut Fields<'_>, prefix: &str) -> Vec<(String, String)> {
    let mut headers = Vec::new();
    for (name, value) in fields.take_all(prefix) {
        match (header_name(&name), header_value(value)) {
            (Ok(name), Ok(value)) => headers.push((name, value)),
            (Err(problem), _) | (_, Err(problem)) => fields.fail(&format!("{prefix}{name}"), problem),
        }
    }
    headers
}

fn security_headers(fields: &mut Fields<'_>) -> Vec<(String, String)> {
    let mut headers = Vec::new();
    for FlagHeader { option, name, value } in FLAG_HEADERS {
        if fields.is_on(&format!("headers.{option}")) {
            headers.push((name.to_owned(), value.to_owned()));
        }
    }

    for (option, name) in VALUE_HEADERS {
        if let Some(value) = fields.parse(&format!("headers.{option}"), header_value) {
            headers.push((name.to_owned(), value));
        }
    }
    headers
}

/// Returns the value of `Strict-Transport-Security`.
fn strict_transport(fields: &mut Fields<'_>) -> Option<String> {
    let seconds = fields.number::<u64>("headers.stsseconds");
    let subdomains = if fields.is_on("headers.stsincludesubdomains") { "; includeSubDomains" } else { "" };
    let preload = if fields.is_on("headers.stspreload") { "; preload" } else { "" };
    Some(format!("max-age={}{subdomains}{preload}", seconds?))
}

fn ssl_redirect(fields: &mut Fields<'_>) -> Option<Middleware> {
    // These configure how Traefik recognizes HTTPS and the host behind another proxy, and the
    // target of the redirect.
    fields.take_all("headers.sslproxyheaders.");
    fields.text("headers.hostsproxyheaders");
    fields.text("headers.sslhost");

    let is_temporary = fields.is_on("headers.ssltemporaryredirect");
    if !fields.is_on("headers.sslredirect") && !is_temporary {
        return None;
    }
    Some(Middleware::RedirectScheme { scheme: "https".into(), port: None, is_permanent: !is_temporary })
}

/// Reads the CORS options, and adds the headers of all responses to `response`.
fn cors(fields: &mut Fields<'_>, response: &mut Vec<(String, String)>) -> Option<Cors> {
    let mut header = |option: &str, name: &str| {
        let value = fields.list(&format!("headers.accesscontrol{option}"), header_value).join(",");
        (!value.is_empty()).then(|| (format!("access-control-{name}"), value))
    };
    response.extend(header("exposeheaders", "expose-headers"));

    let mut preflight = Vec::new();
    preflight.extend(header("allowheaders", "allow-headers"));
    preflight.extend(header("allowmethods", "allow-methods"));
    preflight.extend(header("maxage", "max-age"));
    preflight.extend(response.iter().filter(|(name, _)| name == ALLOW_CREDENTIALS).cloned());

    let mut origins = fields.list("headers.accesscontrolalloworiginlist", header_value);
    origins.extend(fields.parse("headers.accesscontrolalloworigin", header_value));
    let origin_patterns = fields.list("headers.accesscontrolalloworiginlistregex", str::parse::<Regex>);

    let cors = Cors { origins, origin_patterns, preflight, adds_vary: fields.is_on("headers.addvaryheader") };
    (cors != Cors::default()).then_some(cors)
}
