//! The `shoal tenant` commands.

use shoal_api_types::v1::operations::{CreateTenant, InspectTenant, ListTenants, RemoveTenant, UpdateTenant};
use shoal_api_types::v1::{Tenant, TenantRequest, TenantResponse};

use crate::args::{ListArgs, TenantCommand, TenantSettings};
use crate::client::Client;
use crate::error::Outcome;
use crate::output::{self, Format};

/// The quotas that `tenant ls` shows.
const LISTED: [&str; 6] = ["tasks", "cpu", "memory", "state", "networks", "ports"];

pub(crate) async fn run(client: &Client, subcommand: TenantCommand) -> Outcome {
    match subcommand {
        TenantCommand::Create { name, stack, settings } => {
            let stacks_add = Some(if stack.is_empty() { vec![name.clone()] } else { stack });
            let request = TenantRequest { name: Some(name), stacks_add, ..TenantRequest::default() };
            let request = with_settings(request, &settings);
            print_change(&client.call(CreateTenant { request }).await?, &settings);
        }
        TenantCommand::Update { name, stack_add, stack_rm, revoke, settings } => {
            let request = TenantRequest {
                stacks_add: Some(stack_add),
                stacks_remove: Some(stack_rm),
                grants_remove: Some(revoke),
                ..TenantRequest::default()
            };
            let request = with_settings(request, &settings);
            print_change(&client.call(UpdateTenant { name, request }).await?, &settings);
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

fn with_settings(request: TenantRequest, settings: &TenantSettings) -> TenantRequest {
    TenantRequest {
        grants_add: Some(settings.allow.clone()),
        quotas: Some(settings.quota.clone()),
        dry_run: Some(settings.dry_run),
        ..request
    }
}

pub(super) fn print_change(TenantResponse { tenant, warnings, .. }: &TenantResponse, settings: &TenantSettings) {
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
