//! Reads the user's registry credentials from Docker's `config.json` for `--with-registry-auth`.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE};
use std::io::Write as _;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::connection::docker_config_dir;
use crate::error::{CliError, Outcome};
use crate::output::text;

/// Docker Hub's key in `config.json`.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Returns the `X-Registry-Auth` value for an image, if the user has credentials for its registry.
pub(crate) fn auth_for(image: &str) -> Outcome<Option<String>> {
    let Some(path) = docker_config_dir().map(|dir| dir.join("config.json")) else { return Ok(None) };
    let config = match read(&path) {
        Ok(config) => config,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(CliError::Failed(format!("failed to read {}: {error}", path.display()))),
    };
    let registry = registry_of(image);
    let found = match helper_for(&config, &registry) {
        Some(helper) => run_credential_helper(&helper, &registry)?,
        None => from_file(&config, &registry)?,
    };
    Ok(found.map(|auth| URL_SAFE.encode(auth.to_string().as_bytes())))
}

/// Adds a login to the content of a `config.json`.
pub(crate) fn add_login(config: &mut Value, registry: &str, user: &str, password: &str) {
    let entry = json!({"auth": STANDARD.encode(format!("{user}:{password}"))});

    if registry == "docker.io" {
        config["auths"][DOCKER_HUB_KEY] = entry.clone();
    }
    config["auths"][registry] = entry;
}

fn read(path: &std::path::Path) -> std::io::Result<Value> {
    use std::io::Read as _;
    let mut text = String::new();
    std::fs::File::open(path)?.take(FILE_BYTES_MAX).read_to_string(&mut text)?;
    // The parser's error gives only a position, so it cannot leak credentials.
    serde_json::from_str(&text).map_err(std::io::Error::other)
}

/// Returns the registry of an image reference.
pub(crate) fn registry_of(image: &str) -> String {
    match image.split_once('/') {
        Some((first, _)) if first.contains(['.', ':']) || first == "localhost" => first.to_owned(),
        _ => DOCKER_HUB_KEY.to_owned(),
    }
}

fn helper_for(config: &Value, registry: &str) -> Option<String> {
    let own = config.get("credHelpers").and_then(|helpers| helpers.get(registry));
    let name = own.or_else(|| config.get("credsStore")).and_then(Value::as_str)?;
    let fits = !name.is_empty()
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'));
    fits.then(|| format!("docker-credential-{name}"))
}

fn run_credential_helper(helper: &str, registry: &str) -> Outcome<Option<Value>> {
    let failed =
        |e: std::io::Error| CliError::Failed(format!("failed to get credentials from {helper}: {e}"));
    let mut child = Command::new(helper)
        .arg("get")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .map_err(failed)?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(registry.as_bytes()).map_err(failed)?;
    }
    let output = child.wait_with_output().map_err(failed)?;
    if !output.status.success() {
        return Ok(None);
    }
    let credentials: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let (user, secret) = (text(&credentials, "/Username"), text(&credentials, "/Secret"));
    Ok(Some(match user {
        "<token>" => json!({"identitytoken": secret, "serveraddress": registry}),
        _ => json!({"username": user, "password": secret, "serveraddress": registry}),
    }))
}

fn from_file(config: &Value, registry: &str) -> Outcome<Option<Value>> {
    let auths = config.get("auths").and_then(Value::as_object);
    let bare = |key: &str| key.trim_start_matches("https://").trim_end_matches('/').to_owned();
    let entry = auths.and_then(|auths| auths.iter().find(|(key, _)| bare(key) == bare(registry)));
    let Some((_, entry)) = entry else { return Ok(None) };
    if let Some(token) = entry.get("identitytoken").and_then(Value::as_str) {
        return Ok(Some(json!({"identitytoken": token, "serveraddress": registry})));
    }
    let broken =
        || CliError::Failed(format!("the credentials for {registry} in Docker's config.json are malformed"));
    let pair = decode(text(entry, "/auth")).and_then(|b| String::from_utf8(b).ok()).ok_or_else(broken)?;
    let (user, password) = pair.split_once(':').ok_or_else(broken)?;
    Ok(Some(json!({"username": user, "password": password, "serveraddress": registry})))
}

/// Decodes standard or URL-safe base64, padded or not. Clients write all of these forms.
fn decode(text: &str) -> Option<Vec<u8>> {
    let usual = text.trim_end_matches('=').replace('-', "+").replace('_', "/");
    STANDARD_NO_PAD.decode(usual).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registry_is_first_component_if_it_looks_like_host() {
        for (image, registry) in [
            ("busybox", DOCKER_HUB_KEY),
            ("library/busybox:1", DOCKER_HUB_KEY),
            ("registry.example/team/app:1", "registry.example"),
            ("localhost/app", "localhost"),
            ("host:5000/app", "host:5000"),
        ] {
            assert_eq!(registry_of(image), registry, "{image}");
        }
    }

    #[test]
    fn credentials_key_may_have_scheme_and_trailing_slash() {
        let config = json!({"auths": {"https://registry.example/": {"auth": "dXNlcjpwYTpzcw=="}}});
        let found = from_file(&config, "registry.example")
            .expect("the configuration should be valid")
            .expect("the credentials should be found");
        assert_eq!((text(&found, "/username"), text(&found, "/password")), ("user", "pa:ss"));
        assert_eq!(from_file(&config, "other.example").expect("the configuration should be valid"), None);
    }

    #[test]
    fn malformed_credentials_error_does_not_leak_them() {
        let config = json!({"auths": {"r.example": {"auth": "c2VjcmV0"}}});
        let error = from_file(&config, "r.example")
            .expect_err("credentials without a colon should be rejected")
            .to_string();
        assert!(
            error.contains("r.example") && !error.contains("secret") && !error.contains("c2Vj"),
            "{error}"
        );
    }

    #[test]
    fn base64_decoding_accepts_all_variants() {
        for text in ["+/8=", "-_8=", "+/8", "-_8"] {
            assert_eq!(decode(text), Some(vec![0xfb, 0xff]), "{text}");
        }
        assert_eq!(decode("*"), None);
    }
}
