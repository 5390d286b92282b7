//! The `shoal certificate` commands.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use shoal_api_types::v1::operations::{
    AddCertificate, InspectIngress, ListCertificates, RemoveCertificate, RenewCertificate,
};
use shoal_api_types::v1::{Certificate, CertificateRequest};
use tokio::time::{Instant, sleep};

use super::content;
use crate::args::CertificateCommand;
use crate::client::Client;
use crate::error::{CliError, ClientError, Outcome};
use crate::output::{self, Format, items};

/// How long `renew` waits for the result, and how often it checks.
const RENEW_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) async fn run(client: &Client, subcommand: CertificateCommand) -> Outcome {
    match subcommand {
        CertificateCommand::Ls { list } => {
            let certificates = client.call(ListCertificates {}).await?;
            if list.quiet {
                certificates.iter().for_each(|it| output::print(&output::sanitize(&it.name)));
            } else {
                output::print(&if list.format == Format::Json {
                    output::json(&certificates)
                } else {
                    table(&certificates)
                });
            }
        }
        CertificateCommand::Add { secret, key_secret } => {
            let request = CertificateRequest {
                secrets: Some([secret].into_iter().chain(key_secret).collect()),
                pem: None,
            };
            output::print(&table(&client.call(AddCertificate { request }).await?));
        }
        CertificateCommand::Import { file } => {
            import(client, &file.to_string_lossy(), &content::read(&file)?).await?
        }
        CertificateCommand::Renew { name, detach } => {
            client.call(RenewCertificate { name: name.clone() }).await?;
            if !detach {
                await_renewal(client, &name).await?;
            }
        }
        CertificateCommand::Rm { names } => {
            for name in names {
                client.call(RemoveCertificate { name: name.clone() }).await?;
                output::print(&name);
            }
        }
        CertificateCommand::Root => match client.call(InspectIngress {}).await?.root_certificate.as_str() {
            "" => return Err(CliError::failed("there is no local CA: run `shoal ingress enable`")),
            certificate => output::print(certificate),
        },
    }
    Ok(())
}

fn table(certificates: &[Certificate]) -> String {
    let minute =
        |at: &Option<String>| at.as_deref().and_then(|at| at.get(..16)).unwrap_or_default().replace('T', " ");
    let row = |it: &Certificate| {
        let name = if it.source == "secret" {
            format!("{} ({})", it.name, it.hosts.join(", "))
        } else {
            it.name.clone()
        };
        let expires = minute(&it.expires_at);
        let renews = minute(&it.renews_at);
        vec![name, it.source.clone(), it.issuer.clone(), it.status.clone(), expires, renews, it.error.clone()]
    };

    let headings = ["NAME", "SOURCE", "ISSUER", "STATUS", "EXPIRES (UTC)", "NEXT ORDER (UTC)", "ERROR"];
    output::untruncated_table(&headings, &Vec::from_iter(certificates.iter().map(row)))
}

async fn await_renewal(client: &Client, name: &str) -> Outcome {
    let deadline = Instant::now() + RENEW_TIMEOUT;
    let failed = format!("failed to renew certificate {name}");

    print_status!("Waiting for the certificate of {name}");
    while Instant::now() < deadline {
        match client.call(ListCertificates {}).await?.into_iter().find(|it| it.name == name) {
            Some(it) if !it.error.is_empty() => {
                return Err(CliError::failed(format!("{failed}: {}", it.error)));
            }
            Some(it) if it.status == "valid" => {
                output::print(&table(&[it]));
                return Ok(());
            }
            Some(it) if it.status != "unused" => sleep(POLL_INTERVAL).await,
            _ => return Err(CliError::failed(format!("{failed}: no route uses it"))),
        }
    }
    Err(CliError::NotConverged("the order is still in progress: see `shoal certificate ls`".into()))
}

/// Returns a member whose name has any case, which differs between Traefik's versions.
fn member<'a>(object: &'a Value, name: &str) -> &'a Value {
    let mut members = object.as_object().into_iter().flatten();
    members.find(|(key, _)| key.eq_ignore_ascii_case(name)).map_or(&Value::Null, |(_, value)| value)
}

/// A certificate in `acme.json`.
#[cfg_attr(test, derive(Debug, PartialEq))]
struct Entry {
    /// The main host name.
    name: String,
    /// The chain and the private key.
    pem: String,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum AcmeJsonError {
    /// Omits the parser's message, which could quote a key.
    #[error("invalid JSON in line {line}")]
    Syntax { line: usize },
    #[error("invalid entry {name:?}: expected a certificate and a key in Base64")]
    InvalidEntry { name: String },
    #[error("no certificate found: expected Traefik's acme.json")]
    NoCertificate,
}

/// Returns the certificates in `acme.json`. Traefik 1 lists them at the top, and later versions for
/// each resolver.
fn parse_acme_json(bytes: &[u8]) -> Result<Vec<Entry>, AcmeJsonError> {
    let file: Value =
        serde_json::from_slice(bytes).map_err(|error| AcmeJsonError::Syntax { line: error.line() })?;

    let resolvers = file.as_object().into_iter().flat_map(|resolvers| resolvers.values()).chain([&file]);
    let listed = resolvers.flat_map(|it| items(member(it, "certificates")));
    let entries = listed.map(parse_entry).collect::<Result<Vec<_>, _>>()?;

    if entries.is_empty() { Err(AcmeJsonError::NoCertificate) } else { Ok(entries) }
}

fn parse_entry(entry: &Value) -> Result<Entry, AcmeJsonError> {
    let name = member(member(entry, "domain"), "main").as_str().unwrap_or_default().to_owned();
    let part = |field| String::from_utf8(STANDARD.decode(member(entry, field).as_str()?).ok()?).ok();

    match part("certificate").zip(part("key")) {
        Some((chain, key)) => Ok(Entry { name, pem: format!("{chain}\n{key}") }),
        None => Err(AcmeJsonError::InvalidEntry { name }),
    }
}

/// Imports the certificates in the content of an `acme.json`.
pub(super) async fn import(client: &Client, file: &str, json: &[u8]) -> Outcome {
    let entries = parse_acme_json(json).map_err(|error| CliError::failed(format!("{file}: {error}")))?;

    let mut imported = Vec::new();
    let mut rejected = 0;
    for Entry { name, pem } in &entries {
        let request = CertificateRequest { secrets: None, pem: Some(pem.clone()) };
        match client.call(AddCertificate { request }).await {
            Ok(stored) if stored.is_empty() => {
                print_status!("skipped {name}: the cluster's certificate lasts at least as long")
            }
            Ok(stored) => imported.extend(stored),
            // Traefik keeps the expired certificates of names that are no longer in use.
            Err(CliError::Client(ClientError::Rejected { status: 400, message })) => {
                print_status!("warning: skipped {name}: {}", message.trim_start_matches("PEM: "));
                rejected += 1;
            }
            Err(error) => return Err(error),
        }
    }

    if rejected == entries.len() {
        return Err(CliError::failed("failed to import certificates: the file has no valid one"));
    }
    output::print(&table(&imported));
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn acme_json_of_each_traefik_version_is_read() {
        let expected = Ok(vec![Entry { name: "a.test".to_owned(), pem: "chain\nkey".to_owned() }]);
        let parse = |file: Value| parse_acme_json(file.to_string().as_bytes());
        let entry = json!({"domain": {"main": "a.test"}, "certificate": "Y2hhaW4=", "key": "a2V5"});
        assert_eq!(
            parse(json!({"le": {"Account": {}, "Certificates": [entry]}, "new": {"Certificates": null}})),
            expected
        );
        let entry = json!({"Domain": {"Main": "a.test"}, "Certificate": "Y2hhaW4=", "Key": "a2V5"});
        assert_eq!(parse(json!({"Account": {}, "Certificates": [entry]})), expected);
        assert_eq!(parse(json!({"le": {}})), Err(AcmeJsonError::NoCertificate));
    }
}
