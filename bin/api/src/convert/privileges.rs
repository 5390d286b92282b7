//! Converts security options: seccomp, AppArmor, SELinux and no-new-privileges.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use shoal_model::{Privileges, SeLinux, Seccomp};

use super::{non_default, parse_name};
use crate::http::decode::reject;
use crate::http::error::HttpError;
use shoal_api_types as types;
use shoal_api_types::{AppArmor, SeLinuxContext};

/// Maximum size of a seccomp profile, about ten times that of the engine's default profile.
const PROFILE_BYTES_MAX: usize = 128 << 10;

#[derive(Clone, Copy, PartialEq)]
enum SeccompMode {
    Default,
    Unconfined,
    Custom,
}

const SECCOMP: [(&str, SeccompMode); 3] = [
    ("default", SeccompMode::Default),
    ("unconfined", SeccompMode::Unconfined),
    ("custom", SeccompMode::Custom),
];
/// AppArmor modes, and whether each disables AppArmor.
const APP_ARMOR: [(&str, bool); 2] = [("default", false), ("disabled", true)];

/// Converts and validates the security options.
///
/// # Errors
/// Returns 400 with the invalid field and a remedy.
pub(super) fn privileges(path: &str, json: types::Privileges) -> Result<Privileges, HttpError> {
    let remedy = "credential specifications are for Windows only: omit this field";
    reject(&format!("{path}.CredentialSpec"), json.credential_spec.as_ref(), remedy)?;
    let no_new_privileges = json.no_new_privileges.unwrap_or_default();
    let mode = json.app_armor.and_then(|profile| profile.mode);
    let is_apparmor_off = parse_name(&format!("{path}.AppArmor.Mode"), mode.as_deref(), &APP_ARMOR)?;
    let seccomp = seccomp(&format!("{path}.Seccomp"), json.seccomp.unwrap_or_default())?;
    let context = json.selinux_context.unwrap_or_default();
    let context = SeLinux {
        disable: context.disable.unwrap_or_default(),
        user: context.user.unwrap_or_default(),
        role: context.role.unwrap_or_default(),
        kind: context.kind.unwrap_or_default(),
        level: context.level.unwrap_or_default(),
    };
    Ok(Privileges { seccomp, is_apparmor_off, selinux: non_default(&context), no_new_privileges })
}

fn seccomp(path: &str, json: types::Seccomp) -> Result<Option<Seccomp>, HttpError> {
    let profile = json.profile.unwrap_or_default();
    let mode = parse_name(&format!("{path}.Mode"), json.mode.as_deref(), &SECCOMP)?;
    let path = format!("{path}.Profile");
    match mode {
        SeccompMode::Default => Ok(None),
        SeccompMode::Unconfined => Ok(Some(Seccomp::Unconfined)),
        SeccompMode::Custom => {
            let invalid = || HttpError::field(&path, "invalid seccomp profile: expected base64-encoded JSON");
            let bytes = STANDARD.decode(profile).map_err(|_| invalid())?;
            if bytes.len() > PROFILE_BYTES_MAX {
                let why =
                    format!("too large ({} bytes): expected at most {PROFILE_BYTES_MAX} bytes", bytes.len());
                return Err(HttpError::field(&path, why));
            }
            let is_object = serde_json::from_slice::<Value>(&bytes).is_ok_and(|profile| profile.is_object());
            let text = String::from_utf8(bytes).ok().filter(|_| is_object).ok_or_else(invalid)?;
            Ok(Some(Seccomp::Custom(text)))
        }
    }
}

/// Converts the security options to JSON. Returns `None` if all have their defaults.
pub(super) fn privileges_json(privileges: &Privileges) -> Option<types::Privileges> {
    let seccomp = privileges.seccomp.as_ref().map(|profile| match profile {
        Seccomp::Unconfined => types::Seccomp { mode: Some("unconfined".to_owned()), profile: None },
        Seccomp::Custom(profile) => {
            types::Seccomp { mode: Some("custom".to_owned()), profile: Some(STANDARD.encode(profile)) }
        }
    });
    let selinux_context = privileges.selinux.as_ref().map(|context| SeLinuxContext {
        disable: Some(context.disable),
        user: non_default(&context.user),
        role: non_default(&context.role),
        kind: non_default(&context.kind),
        level: non_default(&context.level),
    });
    non_default(&types::Privileges {
        credential_spec: None,
        selinux_context,
        seccomp,
        app_armor: privileges.is_apparmor_off.then(|| AppArmor { mode: Some("disabled".to_owned()) }),
        no_new_privileges: non_default(&privileges.no_new_privileges),
    })
}
