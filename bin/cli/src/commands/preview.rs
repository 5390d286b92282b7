//! The `shoal preview` commands.

use shoal_api_types::v1::operations::{EnablePreviews, ListPreviews, RemovePreview, RemoveTenant};
use shoal_api_types::v1::{EnablePreviewsRequest, StackPreviews};
use time::OffsetDateTime;

use super::tenant::print_change;
use crate::args::{ListArgs, PreviewCommand, PreviewEnable};
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::output::{self, Format};

pub(crate) async fn run(client: &Client, subcommand: PreviewCommand) -> Outcome {
    match subcommand {
        PreviewCommand::Enable(flags) => enable(client, flags).await?,
        PreviewCommand::Disable { stack } => {
            let name = find(client, &stack).await?.tenant;
            client.call(RemoveTenant { name }).await?;
            output::print(&stack);
        }
        PreviewCommand::Ls { stack: Some(stack), list } => ls(&[find(client, &stack).await?], list),
        PreviewCommand::Ls { stack: None, list } => ls(&client.call(ListPreviews {}).await?, list),
        PreviewCommand::Rm { stack, names } => {
            for name in names {
                let preview = shoal_stack::deploy::preview::name(&stack, &name);
                client.call(RemovePreview { name: stack.clone(), preview }).await?;
                output::print(&name);
            }
        }
    }
    Ok(())
}

/// Returns the previews of a stack and their settings.
pub(crate) async fn find(client: &Client, stack: &str) -> Outcome<StackPreviews> {
    let all = client.call(ListPreviews {}).await?;

    all.into_iter().find(|previews| previews.stack == stack).ok_or_else(|| {
        CliError::Failed(format!(
            "previews of stack {stack} are not enabled for you: an administrator can run `shoal preview enable \
             {stack} --domain DOMAIN`, and add deployers to the tenant {stack}-preview"
        ))
    })
}

async fn enable(client: &Client, flags: PreviewEnable) -> Outcome {
    let PreviewEnable { stack, domain, max, lifetime, settings } = flags;
    let request = EnablePreviewsRequest {
        domain,
        maximum: max,
        lifetime,
        grants_add: Some(settings.allow.clone()),
        quotas: Some(settings.quota.clone()),
        dry_run: Some(settings.dry_run),
    };

    let response = client.call(EnablePreviews { name: stack.clone(), request }).await?;
    print_change(&response, &settings);
    if settings.dry_run {
        return Ok(());
    }

    let StackPreviews { tenant, domain, maximum, lifetime, .. } = find(client, &stack).await?;
    print_status!(
        "Stack {stack} can have {}. Each is deleted with its volumes {lifetime} after its last release.",
        output::counted(maximum, "preview")
    );
    print_status!("Point *.{domain} to the ingress, and run `shoal deploy --preview NAME`.");
    if response.tenant.users.is_empty() {
        print_status!("For a CI job, run `shoal user create {tenant}-ci --role deployer --tenant {tenant}`.");
    }
    Ok(())
}

fn ls(stacks: &[StackPreviews], list: ListArgs) {
    if list.quiet {
        return stacks
            .iter()
            .flat_map(|stack| &stack.previews)
            .for_each(|preview| output::print(&preview.name));
    }
    if list.format == Format::Json {
        return output::print(&output::json(&stacks));
    }

    let now = OffsetDateTime::now_utc();
    let mut rows = Vec::new();
    for StackPreviews { stack, previews, .. } in stacks {
        for preview in previews {
            rows.push(vec![
                stack.clone(),
                preview.name.clone(),
                format!("{:.12}", preview.commit.as_deref().unwrap_or_default()),
                output::time_until(&preview.expires_at, now),
                preview.urls.join(", "),
            ]);
        }
    }

    output::print(&output::untruncated_table(&["STACK", "NAME", "COMMIT", "EXPIRES", "URLS"], &rows));
}
