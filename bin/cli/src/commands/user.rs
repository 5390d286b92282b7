//! The `shoal user` and `shoal whoami` commands.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use serde_json::json;
use shoal_api_types::Node;
use shoal_api_types::v1::operations::{
    CreateUser, InspectRemote, InspectUser, ListUsers, RemoveUser, RenewUser, UpdateUser, Whoami,
};
use shoal_api_types::v1::{
    CreateUserRequest, CreateUserResponse, Operation, RemoteAccess, RenewUserRequest, UpdateUserRequest, User,
};

use super::{remote, tenant};
use crate::args::{Credentials, ListArgs, UserAdd, UserCommand, UserUpdate};
use crate::client::Client;
use crate::connection::MANAGER_PROBE;
use crate::connection::context::{DockerContext, EXTENSION};
use crate::connection::tls::{Pem, TlsFiles};
use crate::error::{CliError, Outcome};
use crate::host::{split_port, with_default_port};
use crate::objects::{WithJson, get_list};
use crate::output::{self, Format};
use crate::platform;

pub(crate) async fn run(client: &Client, subcommand: UserCommand) -> Outcome {
    match subcommand {
        UserCommand::Add(flags) => add(client, &flags).await?,
        UserCommand::Update(flags) => update(client, flags).await?,
        UserCommand::Renew { name, overlap, credentials } => {
            let expires_in = Some(credentials.expires_in.clone());
            let request = RenewUserRequest { expires_in, overlap: Some(overlap) };
            issue(client, &name, &credentials, RenewUser { name: name.clone(), request }).await?;
        }
        UserCommand::Ls { list } => ls(&client.list_with_json(ListUsers {}).await?, list),
        UserCommand::Inspect { names, .. } => {
            let mut found = Vec::new();
            for name in names {
                found.push(client.call_json(InspectUser { name }).await?);
            }
            output::print(&output::json(&found));
        }
        UserCommand::Rm { names } => {
            for name in names {
                client.call(RemoveUser { name: name.clone() }).await?;
                output::print(&name);
            }
        }
    }
    Ok(())
}

pub(crate) async fn whoami(client: &Client, format: Format) -> Outcome {
    let user = client.call_with_json(Whoami {}).await?;
    let mut lines = vec![
        ("User", user.name.clone()),
        ("Role", user.role.clone()),
        ("Tenant", tenants(&user)),
        ("Grants", user.grants.join(", ")),
        ("Expires", user.expires_at.clone().unwrap_or_default()),
        ("Host", client.host().to_string()),
    ];
    lines.retain(|(_, value)| !value.is_empty());
    output::print(&if format == Format::Json { output::json(&user) } else { output::fields(&lines) });
    Ok(())
}

fn ls(users: &[WithJson<User>], list: ListArgs) {
    if list.quiet {
        return users.iter().for_each(|user| output::print(&user.name));
    }
    if list.format == Format::Json {
        return output::print(&output::json(&users));
    }
    let row = |user: &WithJson<User>| {
        let expiry = if user.expired { "expired" } else { user.expires_at.as_deref().unwrap_or("never") };
        let age = output::age(user.created_at.as_deref().unwrap_or_default(), crate::clock::now());
        vec![user.name.clone(), user.role.clone(), tenants(user), age, expiry.to_owned()]
    };
    let rows: Vec<_> = users.iter().map(row).collect();
    output::print(&output::untruncated_table(&["NAME", "ROLE", "TENANT", "ISSUED", "EXPIRES"], &rows));
}

async fn add(client: &Client, flags: &UserAdd) -> Outcome {
    if !flags.yes && flags.role == "deployer" && client.call(InspectRemote {}).await?.enabled {
        let networks = flags.network.iter().map(|name| format!("network:{name}"));
        let grants = networks.chain(flags.allow.iter().cloned()).collect();
        tenant::confirm_adoption(client, flags.tenant.first(), &flags.stack, grants).await?;
    }

    let request = CreateUserRequest {
        name: Some(flags.name.clone()),
        role: Some(flags.role.clone()),
        stacks: Some(flags.stack.clone()),
        tenant: flags.tenant.first().cloned(),
        tenants: other_tenants(&flags.tenant),
        tenant_grants: Some(flags.allow.clone()),
        networks: Some(flags.network.clone()),
        grants: Some(flags.grant.clone()),
        expires_in: Some(flags.credentials.expires_in.clone()),
    };
    issue(client, &flags.name, &flags.credentials, CreateUser { request }).await
}

/// A request has the first tenant in a field of its own.
fn other_tenants(all: &[String]) -> Option<Vec<String>> {
    (all.len() > 1).then(|| all[1..].to_vec())
}

fn tenants(user: &User) -> String {
    if user.tenants.is_empty() { user.tenant.clone().unwrap_or_default() } else { user.tenants.join(", ") }
}

async fn update(client: &Client, flags: UserUpdate) -> Outcome {
    let request = UpdateUserRequest {
        role: flags.role,
        tenant: flags.tenant.first().cloned(),
        tenants: other_tenants(&flags.tenant),
        grants_add: Some(flags.grant_add),
        grants_remove: Some(flags.grant_rm),
    };
    let updated = client.call(UpdateUser { name: flags.name, request }).await?;
    output::print(&updated.name);
    Ok(())
}

/// Sends a request that issues credentials, writes them to a file, and prints the token.
async fn issue(
    client: &Client,
    name: &str,
    flags: &Credentials,
    operation: impl Operation<Upload = (), Response = CreateUserResponse>,
) -> Outcome {
    let remote = client.call(InspectRemote {}).await?;
    if !remote.enabled {
        return Err(CliError::failed(remote::DISABLED));
    }
    let managers = get_list(client, MANAGER_PROBE).await?;
    let hosts = hosts(&flags.endpoint, &remote, &managers)?;
    let path = flags.output.clone().unwrap_or_else(|| PathBuf::from(format!("{name}{EXTENSION}")));
    // Create the file first, because the credentials cannot be retrieved again.
    let file = platform::create_private(&path).map_err(|error| {
        CliError::Failed(format!("failed to create {}: {error}; choose a file with --output", path.display()))
    })?;
    let saved = async { save(client.call(operation).await?, hosts, file) };
    let issued = saved.await.inspect_err(|_| drop(std::fs::remove_file(&path)))?;

    if let Some(tenant) = &issued.tenant {
        print_status!("{}", tenant::describe(tenant));
    }
    for warning in &issued.warnings {
        client.warn_once(warning);
    }

    if flags.format == Format::Json {
        let file = path.to_string_lossy();
        output::print(&output::json(&json!({"User": issued.user, "Token": issued.token, "File": file})));
    } else {
        output::print(&issued.token);
        print_status!("{}", instructions(&issued, &path));
    }
    Ok(())
}

/// Returns the addresses for a new context: those requested, followed by those of the managers.
fn hosts(requested: &[String], remote: &RemoteAccess, managers: &[Node]) -> Outcome<Vec<String>> {
    let advertised = remote.endpoints.iter().filter_map(|addr| Some(split_port(addr)?.0));
    let names = remote.names.iter().map(String::as_str).chain(managers.iter().map(Node::hostname));
    let certified: Vec<&str> = advertised.chain(names).chain(["localhost"]).collect();
    let mut hosts = Vec::new();
    for endpoint in requested.iter().chain(&remote.endpoints) {
        let addr = with_default_port(endpoint.trim_start_matches("tcp://"), remote.port);
        let addr = addr.map_err(CliError::Usage)?;
        let name = split_port(&addr).map_or(addr.as_str(), |(name, _)| name);
        if !certified.iter().any(|known| known.eq_ignore_ascii_case(name)) {
            return Err(CliError::Usage(format!(
                "invalid --endpoint {endpoint:?}: expected a name in the managers' certificates; add it \
                 with `shoal remote enable --name {name}`"
            )));
        }
        let host = format!("tcp://{addr}");
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    Ok(hosts)
}

/// Writes the credentials to `file` as a Docker context.
fn save(issued: CreateUserResponse, hosts: Vec<String>, mut file: File) -> Outcome<CreateUserResponse> {
    let pem = |data: &str| Some(Pem { origin: String::new(), data: data.into() });
    let (ca, User { name, role, .. }) = (Some(remote::ca(&issued.remote)), &issued.user);
    let tls = TlsFiles { ca, cert: pem(&issued.certificate), key: pem(&issued.key) };
    let managers = issued.remote.endpoints.iter().map(|addr| format!("tcp://{addr}")).collect();
    let archive = DockerContext { hosts, tls }.to_archive(name, &format!("Shoal {role} {name}"), managers);
    archive.and_then(|archive| file.write_all(&archive)).and_then(|()| file.sync_all()).map_err(|error| {
        CliError::Failed(format!("failed to write the credentials: {error}; run `shoal user renew {name}`"))
    })?;
    Ok(issued)
}

fn instructions(
    CreateUserResponse { user, previous_expires_at, .. }: &CreateUserResponse,
    path: &Path,
) -> String {
    let (name, role, expiry) = (&user.name, &user.role, user.expires_at.as_deref().unwrap_or_default());
    let result = match previous_expires_at {
        None => format!("Created the {role} {name}, whose credentials expire at {expiry}."),
        Some(end) => {
            format!("The new credentials of {name} expire at {expiry}, and the earlier ones at {end}.")
        }
    };
    let file = path.display();
    // Without a slash or the extension, `--context` would take the file for the name of a context.
    let is_recognized =
        file.to_string().contains(std::path::is_separator) || file.to_string().ends_with(EXTENSION);
    let prefix = if is_recognized { "" } else { "./" };
    format!(
        "{result}\n\
         The token is for the dashboard and SHOAL_TOKEN, and cannot be shown again.\n\
         {file} contains a private key. Send it to the user over a secure channel. To use it:\n\n  \
         shoal --context {prefix}{file} whoami\n  \
         docker context import shoal-{name} {file} && docker context use shoal-{name}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts_for(requested: &[&str]) -> Outcome<Vec<String>> {
        let remote = RemoteAccess {
            port: 2376,
            names: vec!["shoal.example".into()],
            endpoints: vec!["10.0.0.1:2376".into(), "[fd00::2]:2376".into()],
            ..RemoteAccess::default()
        };
        hosts(&requested.iter().map(ToString::to_string).collect::<Vec<_>>(), &remote, &[])
    }

    #[test]
    fn requested_endpoints_precede_the_managers() {
        assert_eq!(
            hosts_for(&["shoal.example:443", "[fd00::2]"]).unwrap(),
            ["tcp://shoal.example:443", "tcp://[fd00::2]:2376", "tcp://10.0.0.1:2376"]
        );
    }

    #[test]
    fn endpoint_outside_the_certificates_is_rejected() {
        let error = hosts_for(&["other.example"]).unwrap_err().to_string();
        assert!(error.contains("shoal remote enable --name other.example"), "{error}");
    }
}
