//! Changes the path of a request. Its normal form decides whether a middleware applies, so that no
//! spelling avoids one.

use hyper::{StatusCode, Uri};
use shoal_model::ingress::{Regex, Work};
use shoal_model::{has_dot_segment, normalize_path, strip_path_prefix};

use super::exchange::{Exchange, TARGET_BYTES_MAX};
use super::headers::value;
use super::matching::Matching;

/// Maximum size of the text that a regular expression inserts into a path or URL.
const REPLACEMENT_BYTES_MAX: usize = 4 * TARGET_BYTES_MAX;

/// Returns the first of `prefixes` that a path has, and the rest of the path.
pub(super) fn split_prefix<'a, 'b>(prefixes: &'a [String], path: &'b str) -> Option<(&'a str, &'b str)> {
    prefixes.iter().find_map(|prefix| Some((prefix.as_str(), strip_path_prefix(path, prefix)?)))
}

/// Like [`split_prefix`], for an expression that only removes the start of a path.
pub(super) fn split_replaced<'a>(
    regex: &Regex,
    template: &str,
    path: &'a str,
    work: &Work,
) -> Option<(&'a str, &'a str)> {
    let result = regex.replace(path, template, REPLACEMENT_BYTES_MAX, work)?;
    let prefix = path.strip_suffix(result.trim_start_matches('/'))?;
    Some(path.split_at(prefix.len()))
}

pub(super) fn absolute(path: &str) -> String {
    format!("/{}", path.strip_prefix('/').unwrap_or(path))
}

pub(super) fn strip_prefix(exchange: &mut Exchange, prefixes: &[String]) -> Result<(), StatusCode> {
    let Some((prefix, rest)) = split_prefix(prefixes, exchange.path()) else { return Ok(()) };
    let path = absolute(rest);

    exchange.head.headers.append("x-forwarded-prefix", value(prefix));
    exchange.set_path(&path)
}

pub(super) fn add_prefix(exchange: &mut Exchange, prefix: &str) -> Result<(), StatusCode> {
    let path = format!("{}{}", prefix.trim_end_matches('/'), exchange.path());
    exchange.set_path(&path)
}

pub(super) async fn replace_path(
    matching: &Matching,
    exchange: &mut Exchange,
    regex: &Regex,
    template: &str,
) -> Result<(), StatusCode> {
    let (regex, template) = (regex.clone(), template.to_owned());
    let job = move |exchange: &Exchange, work: &Work| replaced(exchange, &regex, &template, work);
    let Some(path) = matching.run(exchange, job).await?? else { return Ok(()) };

    let original = value(exchange.path());
    exchange.head.headers.append("x-replaced-path", original);
    exchange.set_path(&path)
}

/// Returns the new path, in the client's spelling if that leads to an equivalent one.
fn replaced(
    exchange: &Exchange,
    regex: &Regex,
    template: &str,
    work: &Work,
) -> Result<Option<String>, StatusCode> {
    let replace =
        |path: &str| regex.replace(path, template, REPLACEMENT_BYTES_MAX, work).map(|it| absolute(&it));
    let Some(path) = replace(exchange.normal_path()) else { return Ok(None) };

    if exchange.path() != exchange.normal_path()
        && let Some(spelled) = replace(exchange.path())
        && is_same_path(&spelled, &path)
    {
        return Ok(Some(spelled));
    }

    let normal = normalize_path(&path).filter(|_| !has_dot_segment(&path)).ok_or(StatusCode::BAD_REQUEST)?;
    Ok(Some(normal.into_owned()))
}

/// Returns the URL to which an expression redirects a request, in the client's spelling if that
/// leads to an equivalent one.
pub(super) async fn location(
    matching: &Matching,
    exchange: &mut Exchange,
    regex: &Regex,
    template: &str,
) -> Result<Option<String>, StatusCode> {
    let scheme = if exchange.caller.is_secure { "https" } else { "http" };

    let (regex, template) = (regex.clone(), template.to_owned());
    let job = move |exchange: &Exchange, work: &Work| {
        let replace = |target: &str| {
            let url = format!("{scheme}://{}{target}", exchange.authority());
            regex.replace(&url, &template, REPLACEMENT_BYTES_MAX, work).filter(|location| *location != url)
        };

        let normal = replace(&exchange.normal_target())?;
        if exchange.path() == exchange.normal_path() {
            return Some(normal);
        }
        replace(exchange.target()).filter(|spelled| is_same_url(spelled, &normal)).or(Some(normal))
    };
    matching.run(exchange, job).await
}

fn is_same_url(spelled: &str, normal: &str) -> bool {
    let (Ok(a), Ok(b)) = (spelled.parse::<Uri>(), normal.parse::<Uri>()) else { return false };
    (a.scheme(), a.authority(), a.query()) == (b.scheme(), b.authority(), b.query())
        && is_same_path(a.path(), b.path())
}

/// A path that starts with `//` could be taken for a host.
fn is_same_path(spelled: &str, normal: &str) -> bool {
    !spelled.starts_with("//") && normalize_path(spelled).is_some_and(|path| path == normal)
}
