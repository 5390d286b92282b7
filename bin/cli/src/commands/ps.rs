//! `shoal ps`: lists the tasks of a Compose project.

use shoal_api_types::v1::operations::InspectStack;
use shoal_stack::objects::list_in_stack;

use crate::args::ProjectPsArgs;
use crate::client::{Client, filters};
use crate::error::Outcome;
use crate::objects::get_list;
use crate::output::sanitize;
use crate::{names, project, tasks};

pub(crate) async fn run(client: &Client, args: &ProjectPsArgs) -> Outcome {
    let mut found = Vec::new();
    for name in &args.services {
        let service = names::service(client, name).await?;
        let path = format!("/tasks?{}", filters(&[("service", &[service.id()])]));
        found.append(&mut get_list(client, &path).await?);
    }

    if args.services.is_empty() {
        let stack = project::stack_name(&args.project)?;
        found = list_in_stack(client, "/tasks?", &stack).await?;
        if found.is_empty() {
            return Err(names::empty_stack(&stack));
        }

        // Version 0.4 has no records.
        let pending = client.call(InspectStack { name: stack.clone() }).await.unwrap_or_default().pending;
        if !pending.is_empty() {
            let names = sanitize(&pending.join(", "));
            print_status!(
                "Pending variables of {stack}: {names}. Run `shoal env apply -p {stack}`, or deploy."
            );
        }
    }
    tasks::print(client, found, &args.ps).await
}
