//! Keeps the records of stacks in step with their releases.

use std::sync::Arc;

use shoal_model::MountKind;
use shoal_model::release::{Release, ReleasePhase, ReleaseService};

use super::{ApplyError, Applying};
use crate::stacks::{self, Fallback, Stack, StackWrite, Stacks};
use crate::tenancy;

impl Applying<'_> {
    pub(super) fn stack(&mut self, write: StackWrite) -> Result<(), ApplyError> {
        match write {
            StackWrite::Variables { stack, version, variables, release } => {
                if stacks::is_preview(self.state, &stack) {
                    return Err(ApplyError::Denied(format!(
                        "the preview {stack} has no variables of its own: use `shoal env --previews`"
                    )));
                }

                let before = self.state.clone();
                let record = stacks::record(&before, &stack);
                let is_changed = record.variables != variables;
                if record.version != version && is_changed {
                    return Err(ApplyError::OutdatedVariables { stack });
                }

                self.change_stack(&stack, |record, index| match release {
                    Some(release) => {
                        record.fallbacks.push(Fallback { release, variables: Arc::clone(&record.variables) });
                        record.set_variables(variables, index);
                    }
                    None => record.edit(variables, index),
                });
                if release.is_some() || !is_changed {
                    return Ok(());
                }

                self.state.sources.deploy_again(&stack, self.index);
                let owner = before.tenants.of_stack(&stack);
                owner.map_or(Ok(()), |tenant| tenancy::check_growth(&before, self.state, tenant))
            }
            StackWrite::Convert { stack } => {
                self.convert_stack(&stack);
                Ok(())
            }
            StackWrite::Remove { stack } => {
                if self.state.releases.latest(&stack).is_some() {
                    return Err(ApplyError::StackInUse { stack });
                }
                self.state.stacks.remove(&stack);
                Ok(())
            }
        }
    }

    /// Does nothing for a preview, or while a manager of 0.4 may apply the same command.
    fn change_stack(&mut self, name: &str, change: impl FnOnce(&mut Stack, u64)) {
        if self.state.needs < Stacks::SINCE || stacks::is_preview(self.state, name) {
            return;
        }

        let mut record = stacks::record(self.state, name);
        change(Arc::make_mut(&mut record), self.index);
        self.state.stacks.put(record);
    }

    pub(super) fn convert_stack(&mut self, name: &str) {
        if stacks::record(self.state, name).settings.is_some() {
            self.change_stack(name, |_, _| ());
        }
    }

    pub(super) fn store_settings(&mut self, release: &Release) {
        match &release.project {
            Some(settings) => {
                self.change_stack(&release.stack, |it, _| it.settings = Some(Arc::clone(settings)))
            }
            None => self.convert_stack(&release.stack),
        }
    }

    /// Undoes the variables and the routes of a release that has ended, if its result requires that.
    pub(super) fn settle_stack(&mut self, release: &Release) {
        if self.state.stacks.get(&release.stack).is_none() {
            return;
        }

        let released = stacks::released_settings(self.state, &release.stack);
        self.change_stack(&release.stack, |record, index| {
            record.settle(release.id, release.status.phase == ReleasePhase::Succeeded, index);
            record.settings = released.or_else(|| record.settings.take());
        });
    }

    /// Prepares a record for the removal of its stack's releases. It keeps the variables of an
    /// unfinished one, or of a first one that has failed. A database may have been initialized with them.
    pub(super) fn detach_stack(&mut self, name: &str) {
        let releases = &self.state.releases;
        let has_volume = |it: &Arc<ReleaseService>| {
            it.spec.task.container.mounts.iter().any(|mount| mount.kind == MountKind::Volume)
        };

        let failed = releases.latest(name).filter(|_| releases.last_successful(name).is_none());
        let used = failed.filter(|it| it.services.iter().any(has_volume)).and_then(|it| it.input.clone());

        if let Some(input) = used.filter(|_| !stacks::record(self.state, name).variables.is_complete) {
            self.change_stack(name, |record, index| {
                let mut variables = input.variables.clone();
                record.variables.iter().for_each(|(key, it)| variables.set(&key, Some(it.clone())));
                record.set_variables(variables.into(), index);
            });
        }

        if stacks::record(self.state, name).is_empty() {
            self.state.stacks.remove(name);
        } else {
            self.change_stack(name, |record, _| record.fallbacks.clear());
        }
    }
}
