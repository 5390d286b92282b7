//! The operations that deploy the project.

use anyhow::{Context as _, Result};

use super::health::Symptom;
use super::plan::{Choice, Edit, Mistake, variant_name};
use super::project::{Dialect, Revision, SECRET, STACK};
use super::run::{Operator, last_lines};
use super::violation::Rule;

/// A row that is only ever written to copies.
const COPY_ROW: u64 = 1_000_000_000;
/// The directories of the operator and of a colleague.
pub(super) const OWN_CHECKOUT: &str = "app";
const OTHER_CHECKOUT: &str = "colleague";

impl Operator<'_> {
    pub(super) fn write_project(&self, revision: Revision) -> Result<()> {
        self.commit(OWN_CHECKOUT, revision)
    }

    fn commit(&self, checkout: &str, revision: Revision) -> Result<()> {
        revision.write(&self.stage.site.home().join(checkout))?;

        let commit = format!("git -c user.name={checkout} -c user.email=a@example.com commit --message Edit");
        let script = format!("cd {checkout}; git init; git add --all; git diff --cached --quiet || {commit}");
        self.stage.site.run(&script).map(drop)
    }

    fn edited(&mut self, edit: Edit) -> Revision {
        let number = self.next_edit();
        self.revision.edited(edit, number)
    }

    pub(super) fn deploy(&mut self, edit: Edit) -> Result<()> {
        if edit == Edit::Environment && self.ignores_env_file {
            return self.set_variable();
        }

        let revision = self.edited(edit);
        self.release(revision)
    }

    /// Only a deployment that changes the variable says so. No other may need that.
    fn release(&mut self, revision: Revision) -> Result<()> {
        let is_changed = revision.environment != self.revision.environment
            || revision.project.dialect != self.revision.project.dialect;
        let flags = if is_changed && revision.project.dialect == Dialect::Compose {
            " --variables replace"
        } else {
            ""
        };

        self.write_project(revision)?;
        self.insist(&format!("{}{flags}", revision.command(OWN_CHECKOUT)))?;
        self.claim(revision)
    }

    /// Returns whether no release that a rollback could restore is from a stack file.
    pub(super) fn has_only_compose_releases(&self) -> bool {
        self.releases.iter().all(|(_, revision)| revision.project.dialect == Dialect::Compose)
    }

    pub(super) fn set_variable(&mut self) -> Result<()> {
        let revision = self.edited(Edit::Environment);
        let output =
            self.insist(&format!("shoal env set -p {STACK} ENVIRONMENT={}", revision.environment))?;
        self.ignores_env_file = true;

        // A release of the previous version lacks its Compose files.
        if output.contains("is pending until the next deployment") {
            self.write_project(self.revision)?;
            self.insist(&revision.command(OWN_CHECKOUT))?;
        }
        self.claim(revision)
    }

    pub(super) fn deploy_as_colleague(&mut self) -> Result<()> {
        let (site, own) = (&self.stage.site, OWN_CHECKOUT);
        site.run(&format!("rm -rf {OTHER_CHECKOUT}; git clone {own} {OTHER_CHECKOUT}"))?;
        self.deploy(Edit::Code)?;
        self.await_health()?;

        let command = self.revision.command(OTHER_CHECKOUT);
        self.require_refusal(&command, "from an outdated checkout")?;
        site.run(&format!("cd {OTHER_CHECKOUT}; git pull"))?;

        let revision = self.edited(Edit::Code);
        let development = revision.edited(Edit::Environment, self.next_edit());
        self.commit(OTHER_CHECKOUT, development)?;

        if self.ignores_env_file {
            self.insist(&command)?;
        } else {
            self.require_refusal(&command, "with a development .env")?;
            self.insist(&format!("{command} --variables keep"))?;
        }

        site.run(&format!("cd {own}; git pull --ff-only ../{OTHER_CHECKOUT}"))?;
        self.claim(revision)
    }

    pub(super) fn deploy_conflict(&mut self, choice: Choice) -> Result<()> {
        let exec = format!("shoal exec {STACK}_{}", self.revision.web);
        let written = format!("application-{}", self.next_edit());
        self.insist_undisturbed(&format!("{exec} sh -c 'echo {written} >/app/notes; sync'"))?;

        let mut revision = self.edited(Edit::Code);
        revision.notes = self.next_edit();
        self.write_project(revision)?;

        let command = revision.command(OWN_CHECKOUT);
        self.require_refusal(&command, "over a file that the application has changed")?;

        self.insist(&format!("{command} --conflicts {}", variant_name(&choice)))?;
        self.claim(revision)?;
        self.await_health()?;

        let expected = if choice == Choice::Keep { written } else { revision.notes.to_string() };
        let found = self.insist(&format!("{exec} cat /app/notes"))?;
        Rule::Data.require(found.lines().last() == Some(&expected), || {
            format!("the file has {found:?} instead of {expected:?}")
        })
    }

    fn require_refusal(&mut self, command: &str, circumstance: &str) -> Result<()> {
        let output = self.execute(command)?;
        Rule::Truth.require(!output.ok(), || {
            format!("a deployment has succeeded {circumstance}: {}", last_lines(&output))
        })?;

        self.check_pages()
    }

    /// Records that a command has reported this revision as live.
    fn claim(&mut self, revision: Revision) -> Result<()> {
        self.revision = revision;
        self.check_pages()?;

        let number = self.api().last_release()?;
        if self.releases.last().is_none_or(|&(last, _)| last != number) {
            self.releases.push((number, revision));
        }
        Ok(())
    }

    pub(super) fn deploy_mistake(&mut self, mistake: Mistake) -> Result<()> {
        let correct = self.edited(Edit::Code);
        let faulty = correct.with_mistake(mistake);

        self.write_project(faulty)?;
        let output = self.attempt(&faulty.command(OWN_CHECKOUT))?;

        Rule::Truth.require(!output.ok(), || {
            format!("a faulty project was deployed with exit code 0: {}", last_lines(&output))
        })?;

        // A release that was refused or rolled back must have done no harm.
        let is_undone = ["was rolled back", "--leave-data"].iter().any(|text| output.text().contains(text));
        if is_undone && self.is_undisturbed {
            if let Some((symptom, _)) = self.observe_health(|symptom, _| symptom.is_none()) {
                return Err(Rule::Truth.violated(format!("the release was undone, but: {symptom:?}")));
            }
            self.check_data()?;
        }

        let is_harmless_or_reported = |symptom: Option<&Symptom>, problems: &[_]| {
            matches!(symptom, None | Some(Symptom::Alarm)) || !problems.is_empty()
        };
        if let Some((Symptom::Outage(cause), _)) = self.observe_health(is_harmless_or_reported) {
            return Err(Rule::Truth.violated(format!("no problem reports the outage: {cause}")));
        }
        self.release(correct)
    }

    pub(super) fn roll_back(&mut self, distance: usize) -> Result<()> {
        let index = self.releases.len().saturating_sub(distance + 1);
        let &(number, mut revision) = self.releases.get(index).context("the stack has no release")?;

        let choice = if self.next_edit().is_multiple_of(2) && self.has_only_compose_releases() {
            revision.environment = self.revision.environment;
            "keep"
        } else {
            "replace"
        };

        self.insist(&format!(
            "shoal stack rollback --to {number} --variables {choice} --conflicts keep {STACK}"
        ))?;
        self.secret = None;
        self.claim(revision)
    }

    pub(super) fn cancel(&mut self) -> Result<()> {
        let revision = self.edited(Edit::Code);
        self.write_project(revision)?;

        self.attempt(&format!(
            "{} --detach; sleep 1; shoal stack cancel {STACK}",
            revision.command(OWN_CHECKOUT)
        ))?;
        self.release(revision)
    }

    pub(super) fn redeploy(&mut self) -> Result<()> {
        // After an interruption, the stack may already be gone.
        self.attempt(&format!("shoal stack rm {STACK}"))?;

        self.releases.clear();
        self.release(self.revision)
    }

    pub(super) fn rotate_secret(&mut self) -> Result<()> {
        let content = self.next_edit().to_string();

        self.insist(&format!("echo {content} | shoal secret update {SECRET} -"))?;
        self.secret = Some(content);
        self.check_pages()
    }

    pub(super) fn deploy_copy(&mut self) -> Result<()> {
        self.execute(&format!("echo copy | shoal secret create staging_{SECRET} -"))?;
        self.try_copy("--project-name staging", "staging", "shoal stack rm --volumes --yes staging")
    }

    pub(super) fn deploy_preview(&mut self) -> Result<()> {
        self.execute(&format!("shoal preview enable {STACK} --domain preview.example.com"))?;

        let remove = format!("shoal preview rm {STACK} feature");
        self.try_copy("--preview feature", &format!("{STACK}-preview-feature"), &remove)
    }

    /// Deploys another revision as the stack `name`, which must leave the original alone.
    fn try_copy(&mut self, flags: &str, name: &str, remove: &str) -> Result<()> {
        let number = self.next_edit();
        let revision = self.edited(Edit::Code).edited(Edit::Environment, number);
        self.write_project(revision)?;
        self.stage.site.run(&format!(
            "mv app/.env copy.env; echo ENVIRONMENT={} >app/.env",
            self.revision.environment
        ))?;

        // A fault may interrupt the initialization of the copy's database, so each attempt starts anew.
        self.insist(&format!(
            "{remove} >/dev/null 2>&1 || true; cd app; shoal deploy --env-file ../copy.env {flags}"
        ))?;

        let request = format!("wget -qO- http://127.0.0.1:8000/add/{COPY_ROW}$((RANDOM % 1000))");
        let page = self.insist(&format!("shoal exec {name}_{} {request}", revision.web))?;
        let secret = if revision.project.has_secret { "\ncopy" } else { "" };
        let is_own = page.contains(&format!("{}{secret}", revision.version()));
        Rule::Truth.require(is_own, || format!("the copy serves {page:?}"))?;

        self.insist_until(remove, |operator| Ok(!operator.execute("shoal stack ls")?.text().contains(name)))?;
        self.await_health()?;

        let has_leaked = self.stored_rows()?.iter().flatten().any(|&row| row >= COPY_ROW);
        Rule::Data.require(!has_leaked, || "the copy has written to the original's data".to_owned())
    }
}
