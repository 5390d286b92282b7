//! Validation of names, signals and image references.

use shoal_model::Availability;
use shoal_model::limits::{CONTENT_NAME_BYTES_MAX, NETWORK_NAME_BYTES_MAX, SERVICE_NAME_BYTES_MAX};

use super::{name_of, parse_name};
use crate::http::error::HttpError;

/// Maximum length of a DNS name.
const DNS_NAME_LEN_MAX: usize = 253;
/// Reserved names of Docker's built-in networks.
const RESERVED_NETWORK_NAMES: [&str; 5] = ["bridge", "host", "none", "ingress", "docker_gwbridge"];
/// Maximum length of an image reference.
const IMAGE_LEN_MAX: usize = 4096;

const AVAILABILITIES: [(&str, Availability); 3] =
    [("active", Availability::Active), ("pause", Availability::Pause), ("drain", Availability::Drain)];

/// Parses a node's availability. The default is `active`.
pub(crate) fn availability(path: &str, value: Option<&str>) -> Result<Availability, HttpError> {
    parse_name(path, value, &AVAILABILITIES)
}

pub(super) fn availability_name(value: Availability) -> Option<String> {
    name_of(value, &AVAILABILITIES)
}

/// Returns whether `name` is alphanumeric, allowing `-`, `_` and `.` except at either end.
fn is_plain(name: &str) -> bool {
    let edge = |c: char| c.is_ascii_alphanumeric();
    name.chars().all(|c| edge(c) || "-_.".contains(c)) && name.starts_with(edge) && name.ends_with(edge)
}

/// Validates a service name.
pub(super) fn name(path: &str, name: &str) -> Result<(), HttpError> {
    if !is_plain(name) {
        return Err(HttpError::field(
            path,
            format!(
                "invalid name {name:?}: expected letters and digits, with - _ . only between them, \
                 because it is used as a DNS name"
            ),
        ));
    }
    if name.len() > SERVICE_NAME_BYTES_MAX {
        return Err(HttpError::field(
            path,
            format!("the name must be {SERVICE_NAME_BYTES_MAX} characters or fewer"),
        ));
    }
    Ok(())
}

/// Validates a signal as the Docker engine does: a number, or a name with or without `SIG`. An
/// empty string selects the image's default.
pub(super) fn signal(path: &str, signal: &str) -> Result<(), HttpError> {
    const NAMES: &str = "ABRT ALRM BUS CHLD CLD CONT FPE HUP ILL INT IO IOT KILL PIPE POLL PROF PWR QUIT SEGV STKFLT STOP SYS \
                         TERM TRAP TSTP TTIN TTOU URG USR1 USR2 VTALRM WINCH XCPU XFSZ RTMIN RTMAX";
    let name = signal.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    let offset = |first: &str, sign| name.strip_prefix(first)?.strip_prefix(sign)?.parse().ok();
    let real_time: Option<u8> = offset("RTMIN", '+').or_else(|| offset("RTMAX", '-'));
    let is_known = signal.is_empty()
        || signal.parse().is_ok_and(|number: u8| (1..=64).contains(&number))
        || NAMES.split_whitespace().any(|known| known == name)
        || real_time.is_some_and(|offset| offset <= 15);
    match is_known {
        true => Ok(()),
        false => Err(HttpError::field(
            path,
            format!("invalid signal {signal:?}: expected a name or number such as SIGTERM or 15"),
        )),
    }
}

/// Validates a secret or config name.
pub(super) fn content_name(path: &str, name: &str) -> Result<(), HttpError> {
    if is_plain(name) && name.len() <= CONTENT_NAME_BYTES_MAX {
        return Ok(());
    }
    let wanted =
        format!("expected 1 to {CONTENT_NAME_BYTES_MAX} letters and digits, with - _ . only between them");
    Err(HttpError::field(path, format!("invalid name {name:?}: {wanted}")))
}

/// Validates a network name.
pub(super) fn network_name(path: &str, name: &str) -> Result<(), HttpError> {
    let inside = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    if !(inside && name.starts_with(|c: char| c.is_ascii_alphanumeric())) {
        return Err(HttpError::field(
            path,
            format!(
                "invalid name {name:?}: expected letters, digits and - _ . with a letter or digit \
                 first"
            ),
        ));
    }
    if name.len() > NETWORK_NAME_BYTES_MAX {
        let problem = format!("the name must be {NETWORK_NAME_BYTES_MAX} characters or fewer");
        return Err(HttpError::field(path, problem));
    }
    if RESERVED_NETWORK_NAMES.contains(&name) {
        let problem = format!("{name:?} is reserved for a predefined engine network: choose another name");
        return Err(HttpError::field(path, problem));
    }
    Ok(())
}

/// Validates a service's network alias.
pub(super) fn alias(path: &str, alias: &str) -> Result<(), HttpError> {
    let inside = alias.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    let labels = || alias.split('.').all(|label| (1..=63).contains(&label.len()));
    if !(inside && labels() && alias.len() <= DNS_NAME_LEN_MAX) {
        let problem = format!(
            "invalid DNS name {alias:?}: expected dot-separated parts that contain only \
                 letters, digits, - and _"
        );
        return Err(HttpError::field(path, problem));
    }
    Ok(())
}

/// Validates the syntax of an image reference.
pub(super) fn image(path: &str, image: &str) -> Result<(), HttpError> {
    if image.is_empty() {
        return Err(HttpError::field(path, "image reference must be provided"));
    }
    let bad =
        |why: &str| Err(HttpError::field(path, format!("{image:?} is not a valid repository/tag: {why}")));
    if image.len() > IMAGE_LEN_MAX {
        return Err(HttpError::field(path, format!("must be {IMAGE_LEN_MAX} characters or fewer")));
    }
    if !image.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:@+[]".contains(c)) {
        return bad("expected only letters, digits and - _ . / : @");
    }
    if !image.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '[') {
        return bad("must begin with a letter or digit");
    }
    let (rest, digest) = image.split_once('@').map_or((image, None), |(rest, digest)| (rest, Some(digest)));
    if digest.is_some_and(|d| d.split_once(':').is_none_or(|(a, hex)| a.is_empty() || hex.len() < 32)) {
        return bad("expected a digest such as sha256:… after @");
    }
    let (domain, path_and_tag) = match rest.split_once('/') {
        Some((first, tail)) if first.contains(['.', ':', '[']) || first == "localhost" => (Some(first), tail),
        _ => (None, rest),
    };
    let (name, tag) = path_and_tag.split_once(':').map_or((path_and_tag, None), |(n, t)| (n, Some(t)));
    if domain == Some("") || name.is_empty() || name.split('/').any(str::is_empty) {
        return bad("missing repository name");
    }
    if name.chars().any(|c| c.is_ascii_uppercase()) {
        return bad("repository name must be lowercase");
    }
    if tag.is_some_and(|t| t.is_empty() || t.len() > 128 || t.contains(['/', ':'])) {
        return bad("expected a tag after the colon");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn service_names_are_validated() {
        for good in ["web", "a", "my-web_1.x", "0", &"a".repeat(63)] {
            assert!(name("Spec.Name", good).is_ok(), "{good}");
        }
        for bad in ["-web", "web-", "we b", "wéb", "a/b", &"a".repeat(64)] {
            let error = name("Spec.Name", bad).unwrap_err().message;
            assert!(error.starts_with("Spec.Name: "), "{error}");
        }
    }

    #[test]
    fn network_names_are_validated() {
        for good in ["web", "a", "0-_.", "my-net_1.x-", &"a".repeat(128)] {
            assert!(network_name("Name", good).is_ok(), "{good}");
        }
        for bad in [
            "",
            "-net",
            ".net",
            "a b",
            "é",
            "a/b",
            "bridge",
            "host",
            "none",
            "ingress",
            "docker_gwbridge",
            &"a".repeat(129),
        ] {
            let error = network_name("Name", bad).unwrap_err().message;
            assert!(error.starts_with("Name: "), "{error}");
        }
    }

    #[test]
    fn image_references_are_checked() {
        for good in [
            "nginx",
            "nginx:1.27",
            "library/nginx",
            "r.example:5000/a/b_c:t",
            "localhost/x",
            "a@sha256:0123456789012345678901234567890123456789012345678901234567890123",
            "Registry.example:80/a",
        ] {
            assert!(image("Image", good).is_ok(), "{good}");
        }
        for bad in ["", " ", "Nginx", "a:", "a b", "a//b", "-a", "a@sha256", "a@sha256:12", "a:b:c", "é"] {
            assert!(image("Image", bad).is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn checks_never_panic(text: String) {
            let _ = name("x", &text);
            let _ = image("x", &text);
            let _ = network_name("x", &text);
            let _ = availability("x", Some(&text));
        }
    }
}
