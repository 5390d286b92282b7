//! `shoal stack deploy`: submits the stack file as a release, which the cluster carries out.

use shoal_model::variables::DEFAULT_FILE;
use shoal_stack::objects::check_name;
use shoal_stack::submission::{Options, Submission};

use super::code::Code;
use super::releases::{follow, submit};
use super::{invalid, load, profiles, warn};
use crate::args::{ConvergeArgs, StackDeploy};
use crate::client::Client;
use crate::compose::{self, Service};
use crate::error::{CliError, ClientError, Outcome};
use crate::registry;

pub(super) async fn deploy(client: &Client, flags: &StackDeploy) -> Outcome {
    let mut loaded = load(&flags.files)?;
    let stack = flags.stack.clone().or_else(|| loaded.name()).ok_or_else(|| {
        CliError::Usage(
            "stack name is required: run `shoal stack deploy NAME`, or set name: NAME in the file".into(),
        )
    })?;
    check_name(&stack).map_err(CliError::Usage)?;

    let mut project = compose::project(&mut loaded, &stack, &profiles(&flags.files)).map_err(invalid)?;
    warn(&loaded, &project.warnings);
    if flags.with_registry_auth {
        project.services.iter_mut().try_for_each(add_credentials)?;
    }

    let code = Code::of_checkout(loaded.directory(), &[DEFAULT_FILE.to_owned()].into());
    // The file's text is not stored: it can contain secrets, and depends on this machine's files.
    let options = Options {
        prune: flags.prune,
        commit: code.commit,
        code: Some(code.details),
        change_dialect: flags.change_dialect,
        accepted: flags.accept.clone().into(),
        ..Options::default()
    };
    let submission = Submission::prepare(client, &stack, project, options).await?;

    release(client, &submission, &flags.converge).await
}

/// Submits a release and, unless detached, waits for its result.
pub(crate) async fn release(client: &Client, submission: &Submission, flags: &ConvergeArgs) -> Outcome {
    match submit(client, &submission.operation().name, submission.operation()).await {
        Ok(accepted) => follow(client, accepted, flags).await,
        Err(CliError::Client(ClientError::ReleaseRejected { rejections, .. })) => {
            Err(submission.rejected(&rejections).into())
        }
        Err(CliError::Client(error)) if error.is_not_found() => Err(CliError::Failed(format!(
            "failed to submit the release: {error}. Releases need Shoal 0.4: upgrade the cluster, or use \
             `docker stack deploy`"
        ))),
        Err(error) => Err(error),
    }
}

pub(crate) fn add_credentials(service: &mut Service) -> Outcome {
    service.registry_auth = registry::auth_for(service.image())?;
    for step in &mut service.pre_start {
        if let Some(image) = &step.image {
            step.registry_auth = registry::auth_for(image)?;
        }
    }
    Ok(())
}
