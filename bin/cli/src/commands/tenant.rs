//! The `shoal tenant` commands.

use shoal_api_types::v1::operations::{
    CreateTenant, InspectTenant, ListStacks, ListTenants, RemoveTenant, UpdateTenant,
};
use shoal_api_types::v1::{Tenant, TenantRequest, TenantResponse};

use crate::args::{ListArgs, TenantCommand, TenantSettings};
use crate::client::Client;
use crate::error::{CliError, ClientError, Outcome};
use crate::output::{self, Format};

/// The quotas that `tenant ls` shows.
const LISTED: [&str; 6] = ["tasks", "cpu", "memory", "state", "networks", "ports"];

pub(crate) async fn run(client: &Client, subcommand: TenantCommand) -> Outcome {
    match subcommand {
        TenantCommand::Create { name, stack, yes, settings } => {
            let stacks_add = Some(if stack.is_empty() { vec![name.clone()] } else { stack });
            let request = TenantRequest { name: Some(name), stacks_add, ..TenantRequest::default() };
            change(client, None, request, &settings, yes).await?;
        }
        TenantCommand::Update { name, stack_add, stack_rm, revoke, yes, settings } => {
            let request = TenantRequest {
                stacks_add: Some(stack_add),
                stacks_remove: Some(stack_rm),
                grants_remove: Some(revoke),
                ..TenantRequest::default()
            };
            change(client, Some(name), request, &settings, yes).await?;
        }
        TenantCommand::Ls { list } => ls(&client.call(ListTenants {}).await?, list),
        TenantCommand::Inspect { names, format } => {
            let mut found: Vec<Tenant> = Vec::new();
            for name in names {
                found.push(client.call(InspectTenant { name }).await?);
            }

            let text = || found.iter().map(describe).collect::<Vec<_>>().join("\n\n");
            output::print(&if format == Format::Json { output::json(&found) } else { text() });
        }
        TenantCommand::Rm { names } => {
            for name in names {
                client.call(RemoveTenant { name: name.clone() }).await?;
                output::print(&name);
            }
        }
    }
    Ok(())
}

/// Creates a tenant, or updates the `existing` one.
async fn change(
    client: &Client,
    existing: Option<String>,
    request: TenantRequest,
    settings: &TenantSettings,
    yes: bool,
) -> Outcome {
    let request = with_settings(request, settings);
    if !yes && !settings.dry_run && request.stacks_add.as_ref().is_some_and(|it| !it.is_empty()) {
        confirm(client, existing.clone(), request.clone()).await?;
    }

    print_change(&send(client, existing, request).await?, settings);
    Ok(())
}

async fn send(client: &Client, existing: Option<String>, request: TenantRequest) -> Outcome<TenantResponse> {
    match existing {
        Some(name) => client.call(UpdateTenant { name, request }).await,
        None => client.call(CreateTenant { request }).await,
    }
}

/// Asks before the existing ones of `stacks` move to `tenant`, by default one that is named after the
/// first of them.
pub(super) async fn confirm_adoption(
    client: &Client,
    tenant: Option<&String>,
    stacks: &[String],
    grants: Vec<String>,
) -> Outcome {
    if stacks.is_empty() {
        return Ok(());
    }

    let tenants = client.call(ListTenants {}).await?;
    let new = Vec::from_iter(
        stacks.iter().filter(|it| tenants.iter().all(|tenant| !tenant.stacks.contains(it))).cloned(),
    );
    let Some(name) = new.first().map(|first| tenant.unwrap_or(first).clone()) else { return Ok(()) };

    let existing = tenants.iter().any(|it| it.name == name).then(|| name.clone());
    let name = existing.is_none().then_some(name);
    let request =
        TenantRequest { name, stacks_add: Some(new), grants_add: Some(grants), ..TenantRequest::default() };

    match confirm(client, existing, request).await {
        // The command itself explains its obstacles better.
        Err(CliError::Client(ClientError::Rejected { status: 400 | 409, .. })) => Ok(()),
        result => result,
    }
}

async fn confirm(client: &Client, existing: Option<String>, request: TenantRequest) -> Outcome {
    let added = request.stacks_add.clone().unwrap_or_default();
    let mut plan = send(client, existing.clone(), TenantRequest { dry_run: Some(true), ..request }).await?;

    // Version 0.4 does not list them.
    if plan.adopted_stacks.is_empty() && existing.is_none() {
        let stacks = client.call(ListStacks {}).await?.into_iter().map(|stack| stack.name);
        plan.adopted_stacks.extend(stacks.filter(|name| added.contains(name)));
    }
    if plan.adopted_stacks.is_empty() {
        return Ok(());
    }

    print_status!(
        "The stack {} will belong to the tenant {}:",
        plan.adopted_stacks.join(", "),
        plan.tenant.name
    );
    plan.warnings.iter().for_each(|warning| print_status!("- {warning}"));
    output::confirm("Its deployers can change the stack, but need a grant for each new host name and port.")
}

fn with_settings(request: TenantRequest, settings: &TenantSettings) -> TenantRequest {
    TenantRequest {
        grants_add: Some(settings.allow.clone()),
        quotas: Some(settings.quota.clone()),
        dry_run: Some(settings.dry_run),
        ..request
    }
}

pub(super) fn print_change(
    TenantResponse { tenant, warnings, .. }: &TenantResponse,
    settings: &TenantSettings,
) {
    output::print(&if settings.format == Format::Json { output::json(tenant) } else { describe(tenant) });

    for warning in warnings {
        print_status!("warning: {warning}");
    }
    if settings.dry_run {
        print_status!("This was a dry run. Nothing was changed.");
    }
}

pub(super) fn describe(Tenant { name, stacks, users, grants, quotas }: &Tenant) -> String {
    let quotas: Vec<_> = quotas.iter().map(|quota| format!("{} {}", quota.name, quota.summary)).collect();

    let mut fields = vec![("Tenant", name.clone())];
    for (title, items) in [("Stacks", stacks), ("Users", users), ("Grants", grants), ("Quotas", &quotas)] {
        if !items.is_empty() {
            fields.push((title, items.join(", ")));
        }
    }

    output::fields(&fields)
}

fn ls(tenants: &[Tenant], list: ListArgs) {
    if list.quiet {
        for tenant in tenants {
            output::print(&tenant.name);
        }
        return;
    }
    if list.format == Format::Json {
        return output::print(&output::json(&tenants));
    }

    let mut rows = Vec::new();
    for tenant in tenants {
        let quotas = tenant.quotas.iter().filter(|quota| LISTED.contains(&quota.name.as_str()));
        let mut row = vec![tenant.name.clone(), tenant.stacks.join(",")];
        row.extend(quotas.map(|quota| quota.summary.clone()));
        rows.push(row);
    }

    let header = ["NAME", "STACKS", "TASKS", "CPU", "MEMORY", "STATE", "NETWORKS", "PORTS"];
    output::print(&output::untruncated_table(&header, &rows));
}
