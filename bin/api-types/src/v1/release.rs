//! Types that describe the releases of a stack.

use std::collections::BTreeMap;

use super::plan::ObjectChange;
use super::responses;
use super::sources::GitSource;

/// The end of a plan's warning that announces migrations. It needs no action from the user.
pub const PRE_START_NOTICE: &str = "its pre_start commands will run";

responses! {
    /// A release of a stack.
    pub struct Release {
        /// The stack's name.
        pub stack: String,
        /// The release's number, from 1.
        pub number: u32,
        /// The user who submitted it.
        pub author: String,
        /// The time at which it was accepted.
        pub created_at: String,
        /// The time at which it ended, or null while it is waiting or active.
        pub finished_at: Option<String>,
        /// For a rollback, the number of the release that it restores.
        pub rollback_to: Option<u32>,
        /// The commit from which it was made. Empty if unknown.
        pub commit: String,
        /// Its checkout, or null if unknown.
        pub code: Option<ReleaseCode>,
        /// The names of the stack's variables that differ from the successful release before it.
        pub changed_variables: Vec<String>,
        /// Whether it has the text of its stack file.
        pub has_source: bool,
        /// The settings of its Compose project, or null if it was made from a stack file.
        pub project: Option<ProjectSettings>,
        /// Whether it is the latest release that has succeeded.
        pub is_current: bool,
        /// `waiting`, `running`, `awaiting_promotion` or `rolling_back`, and finally `succeeded`,
        /// `failed`, `rolled_back`, `partly_rolled_back`, `canceled` or `superseded`.
        pub phase: String,
        /// Why it failed, or null.
        pub failure: Option<ReleaseFailure>,
        /// The volumes that only this failed release has used. They keep their data.
        pub unused_volumes: Vec<String>,
        /// Its steps, with each service after its `pre_start` commands.
        pub steps: Vec<ReleaseStep>,
        /// The services that differ from the last successful release before it, by key. Fields are
        /// named as in a stack file, and omitted if that release is no longer retained.
        pub changes: Vec<ObjectChange>,
        /// How the stack's services now differ from this release. Only the current release has
        /// drift, and only while no other is active.
        pub drift: Vec<ObjectChange>,
    }

    /// Describes the checkout of a release, as its client reports it.
    pub struct ReleaseCode {
        /// The first line of the commit's message.
        pub subject: String,
        /// Whether the checkout differed from the commit.
        pub has_uncommitted_changes: bool,
        /// Who ran the command.
        pub person: String,
    }

    /// The settings that a stack stores for its project. The specs of a release already reflect them.
    pub struct ProjectSettings {
        /// Whether the stack is a copy of its project, such as staging.
        pub is_copy: bool,
        /// `files`, `disposable` or `volume`, by mounted path of the project.
        pub paths: BTreeMap<String, String>,
        /// Values of the label `shoal.route`, by service key.
        pub routes: BTreeMap<String, String>,
        /// Values of the label `shoal.volume.backup`, by service key or `*`.
        pub backups: BTreeMap<String, String>,
        /// The values of the flags `file`, `env-file` and `profile`, which the next deployment must
        /// not omit. Paths are relative to the project directory.
        pub selection: BTreeMap<String, Vec<String>>,
    }

    /// The cause of a release's failure.
    pub struct ReleaseFailure {
        /// The key of the service that failed.
        pub key: String,
        /// Whether its tasks keep failing or make no progress, although no update was paused or
        /// rolled back.
        pub is_stuck: bool,
        /// The cause, as a complete message.
        pub message: String,
        /// The task whose output explains the failure. Empty if there is none.
        #[serde(rename = "TaskID")]
        pub task_id: String,
    }

    /// One step of a release.
    pub struct ReleaseStep {
        /// `pre_start`, `service`, `job` or `remove`.
        pub kind: String,
        /// A name that is unique in the release, such as `web` or `web pre_start 1`.
        pub name: String,
        /// The service's key in the stack file.
        pub key: String,
        /// The service's name in the cluster.
        pub service: String,
        /// ID of the service or one-off job that has the step's tasks. Empty if it does not exist.
        #[serde(rename = "ServiceID")]
        pub service_id: String,
        /// `waiting`, `running`, `awaiting_promotion`, `succeeded`, `unchanged`, `skipped`, `failed`,
        /// `canceled`, `rolling_back`, `rolled_back`, or `kept` if it was not rolled back.
        pub phase: String,
        /// Whether the release creates the service.
        pub is_new: bool,
        /// The newest release whose spec the service has now. Null until this release has ended, or
        /// if the service does not exist or matches no retained release.
        pub release: Option<u32>,
        /// What the step is doing or waiting for, such as `1 of 2 tasks ready`. May be empty.
        pub progress: String,
        /// Why the service does not run as before a failed release, and the next command. Usually empty.
        pub obstacle: String,
        /// What a user should know although the step has succeeded, or an empty string.
        pub warning: String,
        /// The time at which it started, or null.
        pub started_at: Option<String>,
        /// The time at which it ended, or null.
        pub finished_at: Option<String>,
        /// The task of a migration, or the task that failed. Empty if there is none.
        #[serde(rename = "TaskID")]
        pub task_id: String,
    }

    /// A stack that has services or releases.
    pub struct StackSummary {
        /// The stack's name.
        pub name: String,
        /// Number of its services, without one-off jobs.
        pub services: u64,
        /// The number of its latest release, or null if it has none.
        pub release: Option<u32>,
        /// The phase of that release, or an empty string.
        pub phase: String,
        /// The commit of its last successful release, or an empty string.
        pub commit: String,
        /// The services that differ from that release.
        pub drift: Vec<String>,
        /// The source that deploys it, or null.
        pub source: Option<GitSource>,
        /// Number of its previews, or null if they are disabled or hidden from the client.
        pub previews: Option<u64>,
    }

    /// The stack file of a release.
    pub struct ReleaseSource {
        /// The file's text.
        pub text: String,
    }
}

impl Release {
    /// Returns the person who made it, with the user whose credentials they used.
    #[must_use]
    pub fn made_by(&self) -> String {
        let person = self.code.as_ref().map_or("", |code| &code.person);
        if person.is_empty() || self.author.split(' ').next() == Some(person) {
            return self.author.clone();
        }
        format!("{person} ({})", self.author)
    }

    #[must_use]
    pub fn has_uncommitted_changes(&self) -> bool {
        self.code.as_ref().is_some_and(|code| code.has_uncommitted_changes)
    }

    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.finished_at.is_some()
    }
}
