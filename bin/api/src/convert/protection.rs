//! Converts the destination of backups, and the state of replicas and backups.

use hyper::Uri;
use shoal_actors::repository::Snapshot;
use shoal_api_types::v1;
use shoal_model::Secret;
use shoal_state::protection::{Destination, WorkStatus};

use crate::clock;
use crate::http::error::HttpError;

/// Maximum size of a URL or another short field, and of a field that holds a file.
const FIELD_BYTES_MAX: (usize, usize) = (1024, 64 << 10);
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
        (is_name(user) && !user.contains(':') && is_name(host) && !path.is_empty()).then_some(Self {
            user,
            host,
            port,
        })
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

/// Validates a destination. No error repeats a value, because even a URL can contain a password.
pub(crate) fn destination(request: &v1::DestinationRequest) -> Result<Destination, HttpError> {
    let url = request.url.clone().unwrap_or_default();
    let (is_s3, is_sftp) = (is_s3_url(&url), SftpUrl::parse(&url).is_some());
    if !(is_s3 || is_sftp || url.starts_with('/'))
        || url.len() > FIELD_BYTES_MAX.0
        || url.contains(char::is_control)
    {
        return Err(HttpError::field(
            "Url",
            format!("invalid URL: expected {URL_FORMS}, without a password"),
        ));
    }
    let (short, file) = FIELD_BYTES_MAX;
    let field = |name: &str, value: &Option<String>, is_used: bool, is_required: bool, most: usize| {
        let problem = match value.as_deref().map(str::trim).unwrap_or_default() {
            "" if is_used && is_required => "missing value: this kind of destination needs it".to_owned(),
            "" => return Ok(String::new()),
            _ if !is_used => "invalid value: this kind of destination does not use it".to_owned(),
            text if text.len() > most || text.contains('\0') => {
                format!("invalid value: expected up to {most} bytes of text")
            }
            // OpenSSH rejects a key without a final newline.
            text if most == file => return Ok(format!("{text}\n")),
            text => return Ok(text.to_owned()),
        };
        Err(HttpError::field(name, problem))
    };
    Ok(Destination {
        access_key_id: field("AccessKeyId", &request.access_key_id, is_s3, true, short)?,
        secret_access_key: Secret(
            field("SecretAccessKey", &request.secret_access_key, is_s3, true, short)?.into(),
        ),
        region: field("Region", &request.region, is_s3, false, short)?,
        ca: field("Ca", &request.ca, is_s3, false, file)?,
        ssh_key: Secret(field("SshKey", &request.ssh_key, is_sftp, true, file)?.into()),
        known_hosts: field("KnownHosts", &request.known_hosts, is_sftp, true, file)?,
        url,
    })
}

pub(crate) fn status_json(status: &WorkStatus) -> v1::WorkStatus {
    v1::WorkStatus {
        succeeded_at: status.succeeded_at.map(clock::text),
        is_pending: status.requested_at.is_some(),
        copied_bytes: status.copied_bytes,
        error: status.failure.as_ref().map(|failure| failure.message.clone()).unwrap_or_default(),
    }
}

pub(crate) fn backup_json(snapshot: &Snapshot) -> v1::VolumeBackup {
    v1::VolumeBackup {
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
