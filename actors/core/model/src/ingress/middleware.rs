//! Middlewares, which check or change requests and responses. They have the names and options of
//! Traefik's.

use std::collections::BTreeMap;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::fields::{Fields, header_value, name, token};
use super::{Regex, parse_range};
use crate::labels::{LabelError, Labels};
use crate::objects::{Secret, ServiceId, normalize_path};

/// The most expensive bcrypt hash, which takes about a second to verify.
const BCRYPT_COST_MAX: u8 = 14;
/// The options of the `headers` middleware that set one response header to their value.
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
/// The options that set one response header if they are true.
const FLAG_HEADERS: [(&str, &str, &str); 4] = [
    ("framedeny", "x-frame-options", "DENY"),
    ("browserxssfilter", "x-xss-protection", "1; mode=block"),
    ("contenttypenosniff", "x-content-type-options", "nosniff"),
    ("accesscontrolallowcredentials", "access-control-allow-credentials", "true"),
];
/// The headers that delimit a message or belong to one connection. Only the ingress sets them.
const FRAMING_HEADERS: [&str; 3] = ["content-length", "transfer-encoding", "te"];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Middleware {
    BasicAuth {
        /// Names with their bcrypt, `$apr1$` or `{SHA}` hashes.
        users: Vec<(String, Secret)>,
        realm: String,
        removes_header: bool,
        /// The request header that gets the user's name.
        user_header: Option<String>,
    },
    ForwardAuth(Box<ForwardAuth>),
    IpAllowList {
        ranges: Vec<IpNet>,
        /// The position of the client in `X-Forwarded-For`, counted from the right. With 0, the
        /// client is the first address from the right that is not in `excluded`, or else the peer.
        depth: usize,
        excluded: Vec<IpNet>,
    },
    Headers(Box<Headers>),
    RedirectScheme {
        scheme: String,
        port: Option<u16>,
        is_permanent: bool,
    },
    RedirectRegex {
        regex: Regex,
        replacement: String,
        is_permanent: bool,
    },
    StripPrefix(Vec<String>),
    AddPrefix(String),
    ReplacePath {
        regex: Regex,
        replacement: String,
    },
    Compress {
        bytes_min: u64,
        included_types: Vec<String>,
        excluded_types: Vec<String>,
    },
}

/// Asks another server whether a request is allowed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardAuth {
    pub is_https: bool,
    pub host: String,
    pub port: u16,
    /// The path and query.
    pub target: String,
    /// The service that `host` names. The state sets it.
    pub service: Option<ServiceId>,
    /// The request headers that the server gets. Empty for all.
    pub request_headers: Vec<String>,
    /// The server's headers that replace those of the request.
    pub response_headers: Vec<String>,
    pub response_headers_regex: Option<Regex>,
    /// The server's cookies that are added to the response.
    pub cookies: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Headers {
    /// Lowercase names with their values. An empty value removes the header.
    pub request: Vec<(String, String)>,
    pub response: Vec<(String, String)>,
    /// The value of `Strict-Transport-Security` in responses over HTTPS.
    pub strict_transport: Option<String>,
    pub cors: Option<Cors>,
}

/// The response to cross-origin requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cors {
    pub origins: Vec<String>,
    pub origin_patterns: Vec<Regex>,
    /// The headers of the response to a preflight request.
    pub preflight: Vec<(String, String)>,
    pub adds_vary: bool,
}

/// The meaning of a middleware's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Definition {
    Steps(Vec<Middleware>),
    /// The names of other middlewares.
    Chain(Vec<String>),
}

/// Parses the labels `{prefix}NAME.KIND.OPTION` into definitions by lowercase name.
#[must_use]
pub fn parse_middlewares(labels: &Labels, prefix: &str) -> BTreeMap<String, Result<Definition, LabelError>> {
    Fields::group(labels, prefix).into_iter().map(|(name, fields)| (name, parse(fields))).collect()
}

fn parse(mut fields: Fields<'_>) -> Result<Definition, LabelError> {
    let kind = fields.kind();
    let middleware = match kind.as_str() {
        "chain" => {
            let names = fields.list("chain.middlewares", name);
            if names.is_empty() {
                fields.fail("chain.middlewares", "missing value: expected the names of middlewares");
            }
            return fields.finish(Definition::Chain(names));
        }
        // The ingress always retries the requests for which that is safe.
        "retry" => {
            fields.take_all("retry.");
            return fields.finish(Definition::Steps(Vec::new()));
        }
        "headers" => {
            let steps = headers(&mut fields);
            return fields.finish(Definition::Steps(steps));
        }
        "basicauth" => basic_auth(&mut fields),
        "forwardauth" => forward_auth(&mut fields),
        "ipallowlist" | "ipwhitelist" => ip_allow_list(&mut fields, &kind),
        "redirectscheme" => redirect_scheme(&mut fields),
        "redirectregex" => {
            let is_permanent = fields.is_on("redirectregex.permanent");
            substitution(&mut fields, &kind).map(|(regex, replacement)| Middleware::RedirectRegex {
                regex,
                replacement,
                is_permanent,
            })
        }
        "stripprefix" => {
            fields.flag("stripprefix.forceslash");
            Some(fields.list("stripprefix.prefixes", path))
                .filter(|it| !it.is_empty())
                .map(Middleware::StripPrefix)
        }
        "addprefix" => fields.parse("addprefix.prefix", path).map(Middleware::AddPrefix),
        "replacepath" => {
            let replacement = fields.parse("replacepath.path", path).map(|path| path.replace('$', "$$"));
            let all = Regex::try_from("^.*$".to_owned()).ok().zip(replacement);
            all.map(|(regex, replacement)| Middleware::ReplacePath { regex, replacement })
        }
        "replacepathregex" => substitution(&mut fields, &kind)
            .map(|(regex, replacement)| Middleware::ReplacePath { regex, replacement }),
        "compress" => Some(compress(&mut fields)),
        _ => None,
    };
    if middleware.is_none() {
        let required = match kind.as_str() {
            "addprefix" => "prefix",
            "basicauth" => "users",
            "forwardauth" => "address",
            "ipallowlist" | "ipwhitelist" => "sourcerange",
            "redirectscheme" => "scheme",
            "replacepath" => "path",
            "stripprefix" => "prefixes",
            _ => "regex and replacement",
        };
        fields.fail(&kind, format!("missing option: expected {required}"));
    }
    fields.finish(Definition::Steps(Vec::from_iter(middleware)))
}

fn path(text: &str) -> Result<String, String> {
    let normal = normalize_path(text).filter(|path| !path.contains(['?', '#']));
    normal
        .map(Into::into)
        .ok_or_else(|| format!("invalid path {text:.100?}: expected one that starts with /"))
}

fn header_name(text: &str) -> Result<String, String> {
    let name = token(text)?.to_ascii_lowercase();
    if FRAMING_HEADERS.contains(&name.as_str()) {
        return Err(format!("invalid header {text:?}: expected one that does not delimit the message"));
    }
    Ok(name)
}

fn substitution(fields: &mut Fields<'_>, kind: &str) -> Option<(Regex, String)> {
    let regex = fields.parse(&format!("{kind}.regex"), |text| text.to_owned().try_into());
    regex.zip(fields.parse(&format!("{kind}.replacement"), header_value))
}

fn user(text: &str) -> Result<(String, Secret), String> {
    let (name, hash) = text.split_once(':').ok_or("invalid user: expected NAME:HASH")?;
    let is_valid = match hash.split('$').collect::<Vec<_>>()[..] {
        ["", "apr1", salt, sum] => salt.len() <= 8 && sum.len() == 22,
        ["", "2a" | "2b" | "2x" | "2y", cost, sum] => {
            cost.parse().is_ok_and(|cost: u8| cost <= BCRYPT_COST_MAX) && sum.len() == 53
        }
        _ => hash.strip_prefix("{SHA}").is_some_and(|sum| sum.len() == 28),
    };
    if !is_valid {
        return Err(format!(
            "invalid password hash of user {name:.40?}: expected one from `htpasswd -nB` or `htpasswd -nm`, \
             with a bcrypt cost up to {BCRYPT_COST_MAX}. In a stack file, write each $ as $$"
        ));
    }
    Ok((header_value(name)?, Secret(hash.into())))
}

fn basic_auth(fields: &mut Fields<'_>) -> Option<Middleware> {
    let realm = fields.parse("basicauth.realm", header_value).unwrap_or_else(|| "shoal".to_owned());
    let removes_header = fields.is_on("basicauth.removeheader");
    let user_header = fields.parse("basicauth.headerfield", header_name);
    let users = Some(fields.list("basicauth.users", user)).filter(|users| !users.is_empty())?;
    Some(Middleware::BasicAuth { users, realm: realm.replace(['"', '\\'], ""), removes_header, user_header })
}

/// Splits a URL into whether it uses HTTPS, its host, its port, and its path and query.
fn url(text: &str) -> Result<(bool, String, u16, String), String> {
    let parts = || {
        let (scheme, rest) =
            text.split_once("://").filter(|(scheme, _)| matches!(*scheme, "http" | "https"))?;
        let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (host, port) =
            authority.split_once(':').unwrap_or((authority, if scheme == "http" { "80" } else { "443" }));
        let is_valid =
            crate::is_host_name(host) && target.bytes().all(|it| it.is_ascii_graphic() && it != b'#');
        let target = format!("/{}", target.strip_prefix('/').unwrap_or(target));
        is_valid.then_some((scheme == "https", host.to_ascii_lowercase(), port.parse().ok()?, target))
    };
    parts().ok_or_else(|| "invalid address: expected a URL such as http://auth:9091/verify".to_owned())
}

fn forward_auth(fields: &mut Fields<'_>) -> Option<Middleware> {
    // Forwarding headers are trusted by the sender's address, and the response has a fixed limit.
    fields.flag("forwardauth.trustforwardheader");
    fields.number::<i64>("forwardauth.maxresponsebodysize");
    let request_headers = fields.list("forwardauth.authrequestheaders", header_name);
    let response_headers = fields.list("forwardauth.authresponseheaders", header_name);
    let response_headers_regex =
        fields.parse("forwardauth.authresponseheadersregex", |text| format!("(?i){text}").try_into());
    let cookies = fields.list("forwardauth.addauthcookiestoresponse", token);
    let (is_https, host, port, target) = fields.parse("forwardauth.address", url)?;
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
    })))
}

fn ip_allow_list(fields: &mut Fields<'_>, kind: &str) -> Option<Middleware> {
    let depth = fields.number(&format!("{kind}.ipstrategy.depth")).unwrap_or_default();
    let excluded = fields.list(&format!("{kind}.ipstrategy.excludedips"), parse_range);
    let ranges = fields.list(&format!("{kind}.sourcerange"), parse_range);
    (!ranges.is_empty()).then_some(Middleware::IpAllowList { ranges, depth, excluded })
}

fn redirect_scheme(fields: &mut Fields<'_>) -> Option<Middleware> {
    let (port, is_permanent) =
        (fields.number("redirectscheme.port"), fields.is_on("redirectscheme.permanent"));
    Some(Middleware::RedirectScheme {
        scheme: fields.parse("redirectscheme.scheme", token)?,
        port,
        is_permanent,
    })
}

fn compress(fields: &mut Fields<'_>) -> Middleware {
    fields.flag("compress");
    // Every client that accepts one of Traefik's encodings also accepts gzip.
    fields.text("compress.encodings");
    Middleware::Compress {
        bytes_min: fields.number("compress.minresponsebodybytes").unwrap_or(1_024),
        included_types: fields.list("compress.includedcontenttypes", name),
        excluded_types: fields.list("compress.excludedcontenttypes", name),
    }
}

fn custom_headers(fields: &mut Fields<'_>, prefix: &str) -> Vec<(String, String)> {
    let mut headers = Vec::new();
    for (name, value) in fields.take_all(prefix) {
        match header_name(&name).and_then(|name| Ok((name, header_value(value)?))) {
            Ok(header) => headers.push(header),
            Err(problem) => fields.fail(&format!("{prefix}{name}"), problem),
        }
    }
    headers
}

fn headers(fields: &mut Fields<'_>) -> Vec<Middleware> {
    let (request, mut response) = (
        custom_headers(fields, "headers.customrequestheaders."),
        custom_headers(fields, "headers.customresponseheaders."),
    );
    let flags = FLAG_HEADERS.into_iter().filter(|(option, ..)| fields.is_on(&format!("headers.{option}")));
    response.extend(flags.map(|(_, name, value)| (name.to_owned(), value.to_owned())));
    for (option, name) in VALUE_HEADERS {
        response
            .extend(fields.parse(&format!("headers.{option}"), header_value).map(|it| (name.to_owned(), it)));
    }
    let mut strict_transport =
        fields.number::<u64>("headers.stsseconds").map(|seconds| format!("max-age={seconds}"));
    for (option, directive) in
        [("headers.stsincludesubdomains", "; includeSubDomains"), ("headers.stspreload", "; preload")]
    {
        let is_on = fields.is_on(option);
        strict_transport.iter_mut().filter(|_| is_on).for_each(|value| value.push_str(directive));
    }
    if fields.is_on("headers.forcestsheader") {
        response.extend(strict_transport.take().map(|value| ("strict-transport-security".to_owned(), value)));
    }
    let cors = cors(fields, &mut response);
    // These tell Traefik how to recognize HTTPS and the host behind another proxy, and where to
    // redirect.
    fields.take_all("headers.sslproxyheaders.");
    fields.text("headers.hostsproxyheaders");
    fields.text("headers.sslhost");
    let is_temporary = fields.is_on("headers.ssltemporaryredirect");
    let redirect = (fields.is_on("headers.sslredirect") || is_temporary).then(|| {
        Middleware::RedirectScheme { scheme: "https".into(), port: None, is_permanent: !is_temporary }
    });
    let headers = Middleware::Headers(Box::new(Headers { request, response, strict_transport, cors }));
    redirect.into_iter().chain([headers]).collect()
}

/// Reads the CORS options, and adds the headers of all responses to `response`.
fn cors(fields: &mut Fields<'_>, response: &mut Vec<(String, String)>) -> Option<Cors> {
    let mut header = |option: &str, name: &str| {
        let value = fields.list(&format!("headers.accesscontrol{option}"), header_value).join(",");
        (!value.is_empty()).then(|| (format!("access-control-{name}"), value))
    };
    response.extend(header("exposeheaders", "expose-headers"));
    let options =
        [("allowheaders", "allow-headers"), ("allowmethods", "allow-methods"), ("maxage", "max-age")];
    let mut preflight: Vec<_> =
        options.into_iter().filter_map(|(option, name)| header(option, name)).collect();
    preflight.extend(response.iter().filter(|(name, _)| name == "access-control-allow-credentials").cloned());
    let mut origins = fields.list("headers.accesscontrolalloworiginlist", header_value);
    origins.extend(fields.parse("headers.accesscontrolalloworigin", header_value));
    let origin_patterns =
        fields.list("headers.accesscontrolalloworiginlistregex", |it| it.to_owned().try_into());
    let cors = Cors { origins, origin_patterns, preflight, adds_vary: fields.is_on("headers.addvaryheader") };
    (cors != Cors::default()).then_some(cors)
}
