//! One poll: reads the cluster and the repository, takes the planned steps and reports the results.

use std::convert::Infallible;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use shoal_api_types::v1::operations::{
    GetVariables, InspectSource, ListPreviews, ListStacks, RemovePreview, ReportSource,
};
use shoal_api_types::v1::{GitSource, SourceBranch, SourceReport, StackSummary};
use shoal_model::preview::{stack_name, tenant_name};
use shoal_stack::deploy::preview;
use tokio::process::Command;

use super::checkout::{Checkout, Decrypted};
use super::deploy;
use super::failure::Failure;
use super::git::Repository;
use super::mask::Mask;
use super::plan::{self, Step};
use crate::client::Client;
use crate::commands::source::config::Config;
use crate::error::{CliError, Outcome};
use crate::output::sanitize;
use crate::progress::{ProgressDisplay, call_with_retries};

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(60);
const ERROR_BYTES_MAX: usize = 1000;
const VARIABLES_FILE: &str = "variables.json";
const DOCKER_DIRECTORY: &str = "docker";

pub(super) struct Poller<'a> {
    client: &'a Client,
    config: &'a Config,
    repository: Repository<'a>,
    /// The CLI's executable.
    program: PathBuf,
    /// Holds the keys, the variables and the checkout.
    directory: PathBuf,
    mask: Mask,
}

/// A commit to deploy.
struct Target {
    branch: String,
    commit: String,
    expected_release: u32,
}

impl<'a> Poller<'a> {
    /// Replaces `directory`.
    pub(super) fn new(
        client: &'a Client,
        config: &'a Config,
        program: PathBuf,
        directory: PathBuf,
    ) -> io::Result<Self> {
        let _ = fs::remove_dir_all(&directory);
        DirBuilder::new().mode(0o700).create(&directory)?;
        fs::write(directory.join(VARIABLES_FILE), serde_json::to_vec(&config.variables)?)?;
        let repository = Repository::new(config, &directory)?;

        if let Some(logins) = &config.docker_config {
            let docker = directory.join(DOCKER_DIRECTORY);
            fs::create_dir(&docker)?;
            fs::write(docker.join("config.json"), logins)?;
        }

        let mut mask = Mask::default();
        for secret in config.token.iter().chain(&config.age_key).chain(config.variables.values()) {
            mask.add(secret);
        }
        Ok(Self { client, config, repository, program, directory, mask })
    }

    /// Returns false if the poll should be retried.
    pub(super) async fn poll(&self) -> bool {
        self.try_poll().await.unwrap_or_else(|error| {
            print_status!("failed to read or report the source's status: {error}");
            false
        })
    }

    async fn try_poll(&self) -> Outcome<bool> {
        let mut source = self.client.call(InspectSource { name: self.config.name.clone() }).await?;
        let result = Box::pin(self.synchronize(&mut source)).await;

        source.error = result.err().map(|failure| self.summarize(&failure.to_string()));
        if let Some(error) = &source.error {
            print_status!("{error}");
        }

        self.report(&source).await?;
        Ok(source.error.is_none())
    }

    /// Records the results in `source.branches`. A failing branch does not hold back the others.
    async fn synchronize(&self, source: &mut GitSource) -> Result<(), Failure> {
        // The release numbers are read before the heads. A second copy of the source, which can run
        // during a partition, therefore cannot replace a release with an older commit.
        let needs_stacks = self.config.is_previews && !source.is_suspended;
        let stacks = if needs_stacks { self.client.call(ListStacks {}).await? } else { Vec::new() };
        let heads = self.repository.heads().await?;
        if source.is_suspended {
            return Ok(());
        }

        let mut outcome = Ok(());
        for step in plan::steps(&source.branches, &heads) {
            let result = match step {
                Step::Remove { branch } => self.remove(source, &branch).await,
                Step::Deploy { branch, commit } => {
                    let expected_release = self.latest_release(source, &stacks, &branch);
                    Box::pin(self.advance(source, Target { branch, commit, expected_release })).await
                }
            };
            outcome = outcome.and(result);
        }
        outcome
    }

    fn latest_release(&self, source: &GitSource, stacks: &[StackSummary], branch: &str) -> u32 {
        if !self.config.is_previews {
            return source.latest_release;
        }

        let name = stack_name(&self.config.stack, &preview::name(&self.config.stack, branch));
        stacks.iter().find(|it| it.name == name).and_then(|it| it.release).unwrap_or(0)
    }

    async fn remove(&self, source: &mut GitSource, branch: &str) -> Result<(), Failure> {
        let stack = &self.config.stack;
        match self
            .client
            .call(RemovePreview { name: stack.clone(), preview: preview::name(stack, branch) })
            .await
        {
            Ok(_) => print_status!("removed the preview of the deleted branch {branch}"),
            Err(CliError::Client(error)) if error.is_not_found() => {}
            Err(error) => return Err(error.into()),
        }

        source.branches.retain(|it| it.name != branch);
        Ok(())
    }

    async fn has_room(&self, branch: &str) -> Outcome<bool> {
        if !self.config.is_previews {
            return Ok(true);
        }

        let stack = &self.config.stack;
        let all = self.client.call(ListPreviews {}).await?;
        let enabled = all.iter().find(|it| it.stack == *stack);
        Ok(enabled.is_none_or(|it| preview::has_room(it, &preview::name(stack, branch))))
    }

    async fn advance(&self, source: &mut GitSource, target: Target) -> Result<(), Failure> {
        let has_room = self.has_room(&target.branch).await?;

        // After an interrupted deployment, either commit can be running. If the old result remained,
        // a force push back to its commit would be ignored.
        source.branches.retain(|it| it.name != target.branch);
        if !has_room {
            let error = Some(plan::NO_ROOM.to_owned());
            source.branches.push(SourceBranch { name: target.branch, commit: target.commit, error });
            return Ok(());
        }
        self.report(source).await?;

        print_status!("deploying commit {} of {}", target.commit, target.branch);
        let error = match Box::pin(self.deploy(source.generation, &target)).await {
            Ok(()) => None,
            Err(Failure::Broken(cause)) => Some(self.summarize(&cause)),
            Err(temporary) => return Err(temporary),
        };

        if let Some(error) = &error {
            print_status!("failed to deploy commit {}: {error}", target.commit);
        }
        source.branches.push(SourceBranch { name: target.branch, commit: target.commit, error });
        Ok(())
    }

    async fn deploy(&self, generation: u64, target: &Target) -> Result<(), Failure> {
        let checkout = Checkout::create(&self.directory)?;
        self.repository.check_out(&target.commit, &checkout.root).await?;

        let mut mask = self.mask.clone();
        self.mask_variables(&mut mask).await?;

        let Decrypted { original, skipped } =
            checkout.decrypt(self.config.age_key.as_deref(), &mut mask).await?;

        let command = self.command(&checkout.root, original.as_deref(), target)?;
        let result = tokio::select! {
            biased;
            result = deploy::run(command, &mask) => result,
            never = self.keep_alive(generation) => match never {},
        };

        match result {
            Err(Failure::Broken(cause)) if !skipped.is_empty() => {
                Err(Failure::Broken(format!("{cause} (the source failed to decrypt {})", skipped.join(", "))))
            }
            result => result,
        }
    }

    /// Viewers can read the source's log, but not the values of variables.
    async fn mask_variables(&self, mask: &mut Mask) -> Outcome {
        let Config { stack, is_previews, .. } = self.config;
        let owner = if *is_previews { tenant_name(stack) } else { stack.clone() };

        let stored = match self.client.call(GetVariables { name: owner }).await {
            // Version 0.4 stores none.
            Err(CliError::Client(error)) if error.is_not_found() => return Ok(()),
            stored => stored?,
        };
        stored.sets.values().flatten().for_each(|(_, variable)| mask.add(&variable.value));
        Ok(())
    }

    fn command(&self, root: &Path, original: Option<&Path>, target: &Target) -> Result<Command, Failure> {
        let Config { stack, directory, is_previews, deploy_args, .. } = self.config;
        let project = root.join(directory);
        if project.read_dir().ok().and_then(|mut entries| entries.next()).is_none() {
            return Err(Failure::Broken(format!(
                "the commit has no directory {directory}, or it is a submodule"
            )));
        }

        // The cluster reports a failed release itself, so the source does not wait for the result.
        let mut command = Command::new(&self.program);
        command.current_dir(project).args(["deploy", "--detach", "-p"]).arg(stack);
        command.arg("--confine").arg(root).arg("--source-variables").arg(self.directory.join(VARIABLES_FILE));
        if let Some(original) = original {
            command.arg("--build-from").arg(original);
        }
        command.arg(format!("--commit={}", target.commit));
        command.arg(format!("--expect-release={}", target.expected_release));
        command.args(is_previews.then(|| format!("--preview={}", target.branch))).args(deploy_args);

        if self.config.docker_config.is_some() {
            command.arg("--with-registry-auth").env("DOCKER_CONFIG", self.directory.join(DOCKER_DIRECTORY));
        }
        Ok(command)
    }

    /// Keeps a source with a long build from counting as stalled.
    async fn keep_alive(&self, generation: u64) -> Infallible {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;

            let request = SourceReport { generation: Some(generation), ..SourceReport::default() };
            let _ = self.client.call(ReportSource { name: self.config.name.clone(), request }).await;
        }
    }

    /// The previous poll's error remains until the current poll has ended.
    async fn report(&self, source: &GitSource) -> Outcome {
        let request = SourceReport {
            generation: Some(source.generation),
            error: source.error.clone(),
            branches: Some(source.branches.clone()),
        };
        let operation = ReportSource { name: self.config.name.clone(), request };

        Box::pin(call_with_retries(self.client, &operation, &ProgressDisplay::new(false))).await?;
        Ok(())
    }

    fn summarize(&self, error: &str) -> String {
        let mut text = sanitize(&self.mask.apply(error));
        text.truncate(text.floor_char_boundary(ERROR_BYTES_MAX));
        text
    }
}
