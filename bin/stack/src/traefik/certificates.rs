//! Finds Traefik's certificates, and the settings with which it renews them.

use std::collections::BTreeSet;

use serde_json::Value;
use shoal_model::{Secret, is_in_zone, parse_host};

use super::options::Options;
use super::plan::{Credential, DnsChallenge, Input, Plan};
use crate::json::items;

const TSIG_ALGORITHMS: [&str; 3] = ["hmac-sha256", "hmac-sha384", "hmac-sha512"];

/// Why the ingress cannot take over a DNS-01 challenge. No variant has credentials.
#[derive(Debug, thiserror::Error)]
enum DnsError {
    #[error("unsupported provider {0:?}: choose another one with --dns-provider")]
    Provider(String),
    #[error("another resolver uses a different provider: choose one with --dns-provider")]
    SecondProvider,
    #[error("no API token for both zones and records found: supply one with --dns-secret")]
    Token,
    #[error("no readable TSIG key with SHA-2 found: supply one with --dns-secret")]
    Key,
    #[error("RFC2136_NAMESERVER is not set: add --dns-provider")]
    NameServer,
    #[error("its zones are unknown: name them with --dns-zone")]
    Zones,
}

/// Converts `tls.certificates` and the default certificate.
pub(super) fn convert_files(input: &Input<'_>, files: &mut Options, plan: &mut Plan) {
    let listed = files.take_groups("tls.certificates").into_values();
    for mut entry in listed.chain([files.take_section("tls.stores.default.defaultcertificate")]) {
        let Some((chain, key)) = entry.take("certfile").zip(entry.take("keyfile")) else { continue };
        let subject = if is_pem(&chain) { entry.key("") } else { input.traefik.path(&chain) };
        if input.ignores(&subject) {
            plan.notes.push(format!("ignoring {subject}"));
            continue;
        }

        let parts = [chain, key]
            .map(|value| if is_pem(&value) { Some(literal(&value)) } else { in_file(input, &value, plan) });
        if let [Some(chain), Some(key)] = parts {
            plan.certificates.insert(subject, [chain, key]);
        }
    }
    files.discard(&["tls.stores"]);
}

/// Traefik accepts a file's content in place of its path.
fn is_pem(value: &str) -> bool {
    value.contains("-----BEGIN")
}

fn literal(text: &str) -> Credential {
    Credential::Data(Secret(text.into()))
}

fn in_file(input: &Input<'_>, path: &str, plan: &mut Plan) -> Option<Credential> {
    let path = input.traefik.path(path);
    if let Some(name) = input.traefik.secret_at(&path) {
        return Some(Credential::Secret(name.to_owned()));
    }

    let text = read(input, &path, plan)?;
    if text.is_empty() {
        plan.notes.push(format!("{path} is not imported: it is missing or empty"));
        return None;
    }
    Some(literal(&text))
}

/// Returns the text of a file, which is empty if Traefik lacks it too.
fn read(input: &Input<'_>, path: &str, plan: &mut Plan) -> Option<String> {
    // A stopped Traefik serves no site that could lose its certificate.
    if !input.is_running
        && let Some(Err(cause)) = input.files.get(path)
    {
        plan.notes.push(format!("{path} is not imported: {cause}; see --traefik-file"));
        return None;
    }
    Some(plan.read(input, path)?.remove(path).unwrap_or_default())
}

pub(super) fn convert_resolvers(input: &Input<'_>, options: &mut Options, plan: &mut Plan) {
    let resolvers = options.take_groups("certificatesresolvers");
    let is_only = resolvers.len() == 1;

    for (name, mut resolver) in resolvers {
        let email = resolver.take("acme.email").filter(|email| email.contains('@'));
        plan.request.acme_email = plan.request.acme_email.take().or(email);

        // Next to another resolver, one with its own server is usually for tests.
        let server = resolver.take("acme.caserver").filter(|url| !url.contains("//acme-v02.api."));
        if server.is_some() && (!is_only || resolver.is_on("acme.eab")) {
            plan.notes.push(format!("the CA of resolver {name} is not used: see --acme-directory"));
        } else {
            plan.request.acme_directory = server;
        }

        let path = input.traefik.path(resolver.take("acme.storage").as_deref().unwrap_or("acme.json"));
        let storage = read_storage(input, path, plan);
        if resolver.is_on("acme.dnschallenge") {
            convert_dns(input, resolver.take_section("acme.dnschallenge"), &domains(&storage, &name), plan);
        }
    }
}

/// Adds an `acme.json` to the plan, and returns its content.
fn read_storage(input: &Input<'_>, path: String, plan: &mut Plan) -> Value {
    let Some(text) = read(input, &path, plan).filter(|text| !text.trim().is_empty()) else {
        return Value::Null;
    };
    let Ok(storage) = serde_json::from_str::<Value>(&text) else {
        plan.refuse_file(&path, "invalid JSON");
        return Value::Null;
    };

    plan.acme_files.insert(path, Secret(text.into_bytes()));
    storage
}

/// Returns the names in a resolver's certificates, without those that are below another one.
fn domains(storage: &Value, resolver: &str) -> Vec<String> {
    let own =
        storage.as_object().into_iter().flatten().filter(|(name, _)| name.eq_ignore_ascii_case(resolver));

    let mut names = BTreeSet::new();
    for certificate in own.flat_map(|(_, stored)| items(&stored["Certificates"])) {
        let domain = &certificate["domain"];
        let all = items(&domain["sans"]).iter().chain([&domain["main"]]).filter_map(Value::as_str);
        names.extend(all.filter_map(|name| parse_host(name.trim_start_matches("*.")).ok()));
    }

    let is_covered = |name: &str| names.iter().any(|other| other != name && is_in_zone(name, other));
    names.iter().filter(|name| !is_covered(name)).cloned().collect()
}

fn convert_dns(input: &Input<'_>, mut challenge: Options, domains: &[String], plan: &mut Plan) {
    if input.flags.dns_provider.is_some() || !input.ingress.dns_provider.is_empty() {
        return;
    }

    let provider = challenge.take("provider").unwrap_or_default();
    let Err(error) = add_dns(input, provider, domains, plan) else { return };

    let subject = challenge.key("");
    if domains.is_empty() {
        plan.notes.push(format!("{subject} is not imported: {error}"));
    } else {
        plan.refuse(&subject, format!("wildcards and private sites would not be renewed: {error}"));
    }
}

fn add_dns(input: &Input<'_>, provider: String, domains: &[String], plan: &mut Plan) -> Result<(), DnsError> {
    let secret = input.flags.dns_secret.clone().map(Credential::Secret);
    let zones = input.flags.dns_zones.clone();

    let mut dns = match provider.as_str() {
        "cloudflare" => DnsChallenge {
            provider,
            credential: secret.or_else(|| cloudflare_token(input, plan)).ok_or(DnsError::Token)?,
            zones: BTreeSet::from_iter(zones.unwrap_or_else(|| domains.to_vec())),
        },
        "rfc2136" => {
            let server = variable_text(input, "RFC2136_NAMESERVER", plan).ok_or(DnsError::NameServer)?;
            DnsChallenge {
                provider: format!("rfc2136:{server}"),
                credential: secret.or_else(|| tsig_key(input, plan)).ok_or(DnsError::Key)?,
                // An update must name the zone itself, which a certificate does not show.
                zones: BTreeSet::from_iter(zones.unwrap_or_default()),
            }
        }
        _ => return Err(DnsError::Provider(provider)),
    };
    if dns.zones.is_empty() {
        return Err(DnsError::Zones);
    }

    match &mut plan.dns {
        Some(first) if first.provider != dns.provider => return Err(DnsError::SecondProvider),
        Some(first) => first.zones.append(&mut dns.zones),
        None => plan.dns = Some(dns),
    }
    Ok(())
}

fn cloudflare_token(input: &Input<'_>, plan: &mut Plan) -> Option<Credential> {
    let [for_records, for_zones] = ["DNS", "ZONE"].map(|scope| {
        let names = ["CLOUDFLARE", "CF"].map(|prefix| format!("{prefix}_{scope}_API_TOKEN"));
        names.iter().find_map(|name| variable(input, name, plan))
    });
    for_records.filter(|token| for_zones.is_none_or(|other| other == *token))
}

fn tsig_key(input: &Input<'_>, plan: &mut Plan) -> Option<Credential> {
    let mut part = |name: &str| variable_text(input, &format!("RFC2136_TSIG_{name}"), plan);

    let algorithm = part("ALGORITHM")?;
    let algorithm = TSIG_ALGORITHMS.into_iter().find(|known| *known == algorithm.trim_end_matches('.'))?;
    Some(literal(&format!("{algorithm}:{}:{}", part("KEY")?, part("SECRET")?)))
}

/// Returns the variable `NAME`, or else the file that `NAME_FILE` refers to.
fn variable(input: &Input<'_>, name: &str, plan: &mut Plan) -> Option<Credential> {
    let variables = input.traefik.variables();
    let value = |name: &str| variables.get(name).copied().filter(|value| !value.is_empty());

    value(name).map(literal).or_else(|| in_file(input, value(&format!("{name}_FILE"))?, plan))
}

fn variable_text(input: &Input<'_>, name: &str, plan: &mut Plan) -> Option<String> {
    match variable(input, name, plan)? {
        Credential::Data(data) => Some(String::from_utf8_lossy(&data.0).trim().to_owned()),
        Credential::Secret(_) => None,
    }
}
