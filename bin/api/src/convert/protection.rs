//! Converts the destination of backups, and the state of replicas and backups.

use hyper::Uri;
use shoal_api_types::v1;
use shoal_control::volume_protection::Snapshot;
use shoal_model::Secret;
use shoal_state::protection::{Destination, DrillResult, Wait, WorkStatus};

use crate::clock;
use crate::http::error::HttpError;

/// Maximum size of a URL or another short field.
const FIELD_BYTES_MAX: usize = 1024;
/// Maximum size of a field that holds a file.
const FILE_BYTES_MAX: usize = 64 << 10;
const URL_FORMS: &str = "s3:https://HOST/BUCKET/PATH, sftp:USER@HOST:PATH, sftp://USER@HOST:PORT//PATH or an \
                         absolute path";

/// The server of an SFTP destination. Its parts are safe as arguments of `ssh`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SftpUrl<'a> {
    pub user: &'a str,
    pub host: &'a str,
    pub port: u16,
}

impl<'a> SftpUrl<'a> {
    /// Parses restic's two notations, `sftp:USER@HOST:PATH` and `sftp://USER@HOST[:PORT]/PATH`.
    #[must_use]
    pub fn parse(url: &'a str) -> Option<Self> {
        let rest = url.strip_prefix("sftp:")?;
        let (server, path) =
            rest.strip_prefix("//").map_or_else(|| rest.split_once(':'), |it| it.split_once('/'))?;
        let (user, address) = server.split_once('@')?;
        let (host, port) = match address.rsplit_once(':').filter(|_| !address.ends_with(']')) {
            Some((host, port)) => (host, port.parse().ok()?),
            None => (address, 22),
        };
        let host = host.trim_matches(['[', ']']);

        let is_name = |name: &str| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-:".contains(&byte);
            !name.is_empty() && !name.starts_with('-') && name.bytes().all(is_allowed)
        };
        let is_valid = is_name(user) && !user.contains(':') && is_name(host) && !path.is_empty();
        is_valid.then_some(Self { user, host, port })
    }
}

fn is_s3_url(url: &str) -> bool {
    let Some(rest) = url.strip_prefix("s3:").filter(|rest| !rest.starts_with("//")) else { return false };
    let uri = if rest.contains("://") { rest.parse::<Uri>() } else { format!("https://{rest}").parse() };
    uri.is_ok_and(|uri| {
        matches!(uri.scheme_str(), Some("http" | "https"))
            && uri.authority().is_some_and(|it| !it.as_str().contains('@'))
            && uri.path().len() > 1
            && uri.query().is_none()
    })
}

/// Whether a kind of destination uses a field.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Usage {
    Required,
    Optional,
    Unused,
}

/// Validates a destination. No error repeats a value, because even a URL can contain a password.
pub(crate) fn destination(request: &v1::DestinationRequest) -> Result<Destination, HttpError> {
    let url = request.url.clone().unwrap_or_default();
    let is_s3 = is_s3_url(&url);
    let is_sftp = SftpUrl::parse(&url).is_some();
    let has_known_form = is_s3 || is_sftp || url.starts_with('/');
    if !has_known_form || url.len() > FIELD_BYTES_MAX || url.contains(char::is_control) {
        let problem = format!("invalid URL: expected {URL_FORMS}, without a password");
        return Err(HttpError::field("Url", problem));
    }

    let s3_credential = if is_s3 { Usage::Required } else { Usage::Unused };
    let s3_option = if is_s3 { Usage::Optional } else { Usage::Unused };
    let sftp_credential = if is_sftp { Usage::Required } else { Usage::Unused };
    let short = |name, value, usage| text_field(name, value, usage, FIELD_BYTES_MAX);
    Ok(Destination {
        access_key_id: short("AccessKeyId", request.access_key_id.as_deref(), s3_credential)?,
        secret_access_key: Secret(
            short("SecretAccessKey", request.secret_access_key.as_deref(), s3_credential)?.into(),
        ),
        region: short("Region", request.region.as_deref(), s3_option)?,
        ca: file_field("Ca", request.ca.as_deref(), s3_option)?,
        ssh_key: Secret(file_field("SshKey", request.ssh_key.as_deref(), sftp_credential)?.into()),
        known_hosts: file_field("KnownHosts", request.known_hosts.as_deref(), sftp_credential)?,
        url,
    })
}

/// Returns the trimmed value of a field, which is empty if the field is absent.
fn text_field(name: &str, value: Option<&str>, usage: Usage, bytes_max: usize) -> Result<String, HttpError> {
    let problem = match value.map(str::trim).unwrap_or_default() {
        "" if usage == Usage::Required => "missing value: this kind of destination needs it".to_owned(),
        "" => return Ok(String::new()),
        _ if usage == Usage::Unused => "invalid value: this kind of destination does not use it".to_owned(),
        text if text.len() > bytes_max || text.contains('\0') => {
            format!("invalid value: expected up to {bytes_max} bytes of text")
        }
        text => return Ok(text.to_owned()),
    };
    Err(HttpError::field(name, problem))
}

fn file_field(name: &str, value: Option<&str>, usage: Usage) -> Result<String, HttpError> {
    let mut text = text_field(name, value, usage, FILE_BYTES_MAX)?;
    // OpenSSH rejects a key without a final newline.
    if !text.is_empty() {
        text.push('\n');
    }
    Ok(text)
}

pub(crate) fn status_json(status: &WorkStatus) -> v1::WorkStatus {
    v1::WorkStatus {
        succeeded_at: status.succeeded_at.map(clock::text),
        is_pending: status.requested_at.is_some(),
        copied_bytes: status.copied_bytes,
        waiting_for: status.waits_for.map_or("", Wait::text).to_owned(),
        error: status.failure.as_ref().map(|failure| failure.summary().to_owned()).unwrap_or_default(),
    }
}

/// Like [`status_json`], but with the output of a command that has failed.
pub(crate) fn confidential_status_json(status: &WorkStatus) -> v1::WorkStatus {
    let error = status.failure.as_ref().map(|failure| failure.message.clone()).unwrap_or_default();
    v1::WorkStatus { error, ..status_json(status) }
}

pub(crate) fn drill_json(result: &DrillResult, shows_output: bool) -> v1::DrillResult {
    let error =
        result.failure.as_ref().map(|it| if shows_output { it.message.as_str() } else { it.summary() });
    v1::DrillResult {
        requested_at: result.requested_at.map(clock::text),
        backup: result.backup.clone(),
        backup_created_at: clock::text(result.backup_at),
        error: error.unwrap_or_default().to_owned(),
    }
}

pub(crate) fn backup_json(snapshot: &Snapshot) -> v1::VolumeBackup {
    v1::VolumeBackup {
        is_consistent: snapshot.consistency.is_consistent(),
        id: snapshot.id.clone(),
        volume: snapshot.volume.clone().unwrap_or_default(),
        created_at: clock::text(snapshot.at),
        size: snapshot.bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sftp_url_cannot_carry_options_for_ssh() {
        let parse = |url| SftpUrl::parse(url).map(|it| (it.user, it.host, it.port));
        assert_eq!(parse("sftp:u1@box.example.com:backups"), Some(("u1", "box.example.com", 22)));
        assert_eq!(parse("sftp://u@[::1]:23//srv/restic"), Some(("u", "::1", 23)));
        for url in
            ["sftp:u@-oProxyCommand=x:p", "sftp:u x@h:p", "sftp://u:secret@h/p", "sftp:h:p", "sftp:u@h:"]
        {
            assert_eq!(parse(url), None, "{url}");
        }
    }

    #[test]
    fn invalid_destination_names_the_field_without_its_value() {
        let key = Some("secret".to_owned());
        for (url, field) in [
            ("s3:https://id:secret@host/bucket", "Url"),
            ("s3:https://host", "Url"),
            ("rclone:secret:x", "Url"),
            ("relative", "Url"),
            ("s3:host/bucket", "AccessKeyId"),
            ("/backups", "SecretAccessKey"),
        ] {
            let request = v1::DestinationRequest {
                url: Some(url.into()),
                secret_access_key: key.clone(),
                ..Default::default()
            };
            let message = destination(&request).unwrap_err().message;
            assert!(message.contains(field) && !message.contains("secret"), "{url}: {message}");
        }
    }
}
