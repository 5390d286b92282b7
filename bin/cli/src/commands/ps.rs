//! `shoal ps`: lists the tasks of a Compose project.

use shoal_stack::objects::list_in_stack;

use crate::args::ProjectPsArgs;
use crate::client::{Client, filters};
use crate::error::Outcome;
use crate::objects::get_list;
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
    }
    tasks::print(client, found, &args.ps).await
}
