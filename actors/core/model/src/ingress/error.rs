//! The errors in the rules and options of routes.

use super::middleware_labels::BCRYPT_COST_MAX;
use super::rule_parser::{DEPTH_MAX, RULE_BYTES_MAX};
use crate::objects::limits::ROUTES_MAX;
use crate::objects::{InvalidHost, Quoted};

/// A regular expression that is malformed or too large.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid expression {}: {cause}", Quoted(.text))]
pub struct InvalidRegex {
    pub(super) text: String,
    pub(super) cause: regex_lite::Error,
}

/// A text that is neither an IP address nor a subnet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid address {}: expected one such as 192.0.2.7 or 10.0.0.0/8", Quoted(.0))]
pub struct InvalidRange(pub(super) String);

/// Why a text is not a [`Rule`](super::Rule).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    #[error("invalid rule: expected at most {max} bytes", max = RULE_BYTES_MAX)]
    TooLong,
    #[error("invalid rule: expected at most {max} levels of nesting", max = DEPTH_MAX)]
    TooDeep,
    #[error("too many regular expressions: expected at most {max} in one service", max = ROUTES_MAX)]
    TooManyExpressions,
    #[error("invalid rule: expected {expected} at its end")]
    UnexpectedEnd { expected: &'static str },
    #[error("invalid rule: expected {expected} at {}", Quoted(.rest))]
    UnexpectedText { expected: &'static str, rest: String },
    #[error("invalid rule: expected a name and a value in {matcher}")]
    Arguments { matcher: String },
    #[error(
        "invalid matcher {}: expected Host, HostRegexp, Path, PathPrefix, PathRegexp, Method, Header, \
         HeaderRegexp, Query, QueryRegexp or ClientIP",
        Quoted(.0)
    )]
    UnknownMatcher(String),
    #[error("invalid matcher {}: expected HostSNI, HostSNIRegexp or ClientIP", Quoted(.0))]
    UnknownTcpMatcher(String),
    #[error("invalid rule: expected HostSNIRegexp only as an alternative to HostSNI")]
    NarrowedServerName,
    #[error("invalid path {}: expected one that starts with /", Quoted(.0))]
    Path(String),
    #[error(transparent)]
    Host(#[from] InvalidHost),
    #[error(transparent)]
    Regex(#[from] InvalidRegex),
    #[error(transparent)]
    Range(#[from] InvalidRange),
}

/// Why the value of an option is invalid. The label's key is added when it is reported. Variants
/// omit the values that may be credentials.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum ValueError {
    #[error("invalid value {}: expected a number", Quoted(.0))]
    Number(String),
    #[error("invalid value {}: expected true or false", Quoted(.0))]
    Flag(String),
    #[error("invalid name {}: expected letters, digits and -", Quoted(.0))]
    Name(String),
    #[error("invalid value: expected no control characters")]
    ControlCharacter,
    #[error("invalid path {}: expected one that starts with /", Quoted(.0))]
    Path(String),
    #[error("invalid header {0:?}: expected one that does not delimit the message")]
    FramingHeader(String),
    #[error("invalid user: expected NAME:HASH")]
    User,
    #[error(
        "invalid password hash of user {}: expected one from `htpasswd -nB` or `htpasswd -nm`, \
         with a bcrypt cost up to {max}. In a stack file, write each $ as $$",
        Quoted(.user),
        max = BCRYPT_COST_MAX
    )]
    PasswordHash { user: String },
    #[error("invalid address: expected a URL such as http://auth:9091/verify")]
    Url,
    #[error("invalid scheme {}: expected http, h2c or https", Quoted(.0))]
    Scheme(String),
    #[error("invalid address: expected up to 32 URLs without paths, such as http://192.0.2.7:5000")]
    Servers,
    #[error("invalid period {}: expected a duration such as 1s or 5m", Quoted(.0))]
    Period(String),
    #[error("invalid status {}: expected codes from 400 to 599, such as 404,500-599", Quoted(.0))]
    Status(String),
    #[error("unsupported label")]
    Unsupported,
}
