//! Stores Traefik's certificates and DNS credentials in the cluster. Every step can be repeated.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA256, digest};
use serde_json::json;
use shoal_api_types::v1::operations::AddCertificate;
use shoal_api_types::v1::{CertificateRequest, IngressRequest};
use shoal_stack::traefik::{Credential, Plan};

use crate::client::Client;
use crate::commands::certificate;
use crate::error::{CliError, ClientError, Outcome};
use crate::output::{hex, sanitize};

/// Stores the certificates, and adds the settings for their renewal to `request`.
pub(super) async fn import(client: &Client, plan: &Plan, request: &mut IngressRequest) -> Outcome {
    for (subject, [chain, key]) in &plan.certificates {
        let secrets = vec![store(client, "certificate", chain).await?, store(client, "key", key).await?];
        let request = CertificateRequest { secrets: Some(secrets), pem: None };

        client.call(AddCertificate { request }).await.map_err(|error| {
            CliError::Failed(sanitize(&format!(
                "failed to import certificate {subject}: {error}; Traefik was not changed. To switch \
                 without it, add --traefik-ignore {subject}"
            )))
        })?;
    }

    for (path, json) in &plan.acme_files {
        match certificate::import(client, path, &json.0).await {
            // The file has no certificate that clients would accept from Traefik either.
            Err(CliError::Failed(problem)) => print_status!("warning: {}", sanitize(&problem)),
            result => result?,
        }
    }

    if let Some(dns) = &plan.dns {
        request.dns_provider = Some(dns.provider.clone());
        request.dns_zones = Some(dns.zones.iter().cloned().collect());
        request.dns_secret = Some(store(client, "dns", &dns.credential).await?);
    }
    Ok(())
}

/// Returns the name of a secret with the credential.
async fn store(client: &Client, kind: &str, credential: &Credential) -> Outcome<String> {
    let data = match credential {
        Credential::Secret(name) => return Ok(name.clone()),
        Credential::Data(data) => &data.0,
    };

    // The name depends on the content, so that another run finds the same secret.
    let name = format!("traefik-{kind}-{}", hex(&digest(&SHA256, data).as_ref()[..6]));
    match client.post("/secrets/create", &json!({"Name": name, "Data": STANDARD.encode(data)})).await {
        Ok(_) => print_status!("Created secret {name}"),
        Err(ClientError::Rejected { status: 409, .. }) => {}
        Err(error) => return Err(error.into()),
    }
    Ok(name)
}

pub(super) fn print_plan(plan: &Plan) {
    for subject in plan.acme_files.keys().chain(plan.certificates.keys()) {
        print_status!("Found certificates in {}", sanitize(subject));
    }

    if plan.certificates.values().flatten().any(|part| matches!(part, Credential::Data(_))) {
        print_status!("warning: certificate files are copied once: renew them with `shoal secret update`");
    }
    if let Some(dns) = &plan.dns {
        let zones = Vec::from_iter(dns.zones.iter().map(String::as_str)).join(", ");
        print_status!("Found DNS provider {} for the names in {}", sanitize(&dns.provider), sanitize(&zones));
    }
}
