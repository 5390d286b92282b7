//! Authentication and authorization for every listener.
//!
//! A request is checked at two points:
//!
//! 1. Before routing, [`layer`] identifies the [`Caller`] and applies the route's entry in
//!    [`rules`]. A request without a rule is denied to everyone but administrators.
//! 2. Before a commit, [`writes`] checks each change that a deployer makes. It works on writes
//!    instead of requests, so it also covers rollbacks, saved plans and the dashboard.
//!
//! [`redact`] removes confidential values from responses, and [`connection`] closes the
//! connections of users whose credentials have ended.

mod authenticate;
pub(crate) mod confinement;
pub(crate) mod connection;
mod containers;
pub(crate) mod layer;
mod ports;
pub(crate) mod read_only;
pub(crate) mod redact;
pub(crate) mod rules;
mod sessions;
mod specs;
mod volumes;
pub(crate) mod writes;

use std::fmt::Display;
use std::sync::Arc;

use nix::unistd::Uid;
use shoal_core::auth::{AuditKind, Permission, Role, User};
use shoal_core::labels::stack_of;
use shoal_core::model::Task;
use shoal_core::store::State;

pub(crate) use self::authenticate::{Authenticator, TOKEN_PREFIX};
use crate::context::Context;
use crate::error::HttpError;

/// The identity of a client.
#[derive(Debug, Clone)]
pub(crate) enum Caller {
    /// A TLS client that has not been identified. Holds the digest of its certificate, if it has
    /// presented one.
    Unverified(Option<[u8; 32]>),
    /// A client of a Unix socket, with its UID. It is an administrator.
    Local(u32),
    /// A client with a certificate from `--api-ca`, with the name in it. It is an administrator.
    Certificate(String),
    User(Arc<User>),
}

impl Caller {
    /// Returns the name for audit records. May block, because looking up a UID can use the network.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Unverified(_) => "(anonymous)".to_owned(),
            Self::Local(id) => {
                let known = nix::unistd::User::from_uid(Uid::from_raw(*id)).ok().flatten();
                known.map_or_else(|| format!("user {id}"), |user| user.name)
            }
            Self::Certificate(name) => name.clone(),
            Self::User(user) => user.name.clone(),
        }
    }

    fn role(&self) -> Option<&Role> {
        match self {
            Self::Unverified(_) => None,
            Self::Local(_) | Self::Certificate(_) => Some(&Role::Administrator),
            Self::User(user) => Some(&user.role),
        }
    }
}

/// Returns the stack of a task's service, or `None` if it has none or was removed.
#[must_use]
pub fn stack_of_task<'a>(state: &'a State, task: &Task) -> Option<&'a str> {
    stack_of(&state.service(task.service_id)?.spec.labels)
}

impl Context {
    /// Returns the client's user. `None` for local administrators, for certificates from
    /// `--api-ca`, and before login.
    #[must_use]
    pub fn user(&self) -> Option<&User> {
        if let Caller::User(user) = &self.caller { Some(user) } else { None }
    }

    /// Returns the client's user if it is a viewer or a deployer.
    pub(crate) fn restricted_user(&self) -> Option<&User> {
        self.user().filter(|_| !self.allows(Permission::Administer))
    }

    #[must_use]
    pub fn is_authenticated(&self) -> bool {
        self.caller.role().is_some()
    }

    #[must_use]
    pub fn allows(&self, permission: Permission<'_>) -> bool {
        self.caller.role().is_some_and(|role| role.allows(permission))
    }

    /// Requires a permission.
    ///
    /// # Errors
    /// 403 with the name of the permission. The denial is recorded in the audit log.
    pub fn require(&self, permission: Permission<'_>) -> Result<(), HttpError> {
        if self.allows(permission) { Ok(()) } else { Err(self.deny(permission, &self.request_line)) }
    }

    /// Returns a context for dry runs that limits an administrator to the rights of the deployers of
    /// `stack`, for input that they may have prepared. Returns `None` for other clients.
    #[must_use]
    pub fn as_deployer_of(&self, stack: &str) -> Option<Self> {
        let state = self.api.state().unwrap_or_default();
        let shared = state.tokens().users().filter_map(|user| match &user.role {
            Role::Deployer { stacks, networks } if stacks.contains(stack) => Some(networks),
            _ => None,
        });
        let networks = shared.flatten().cloned().collect();
        let role = Role::Deployer { stacks: [stack.to_owned()].into(), networks };
        let user = User { name: String::new(), role, token: [0; 32], certificate: [0; 32] };
        let caller = Caller::User(Arc::new(user));
        self.allows(Permission::Administer).then(|| Self { caller, is_probe: true, ..self.clone() })
    }

    /// Returns whether the client may run commands in a task's container. Unlike
    /// [`Self::require_exec`], it does not check the task's existing volumes.
    #[must_use]
    pub fn allows_exec(&self, state: &State, task: &Task) -> bool {
        self.check_exec(state, task).is_ok()
    }

    /// Requires the right to run commands in a task's container.
    ///
    /// # Errors
    /// Same as [`Self::require`], and 503 if the task's node does not describe its volumes.
    pub async fn require_exec(&self, state: &State, task: &Task) -> Result<(), HttpError> {
        self.check_exec(state, task).map_err(|(permission, reason)| self.deny(permission, reason))?;
        match stack_of_task(state, task).filter(|_| !self.allows(Permission::Administer)) {
            Some(stack) => {
                volumes::check_running(self, state, stack, task, &format!("exec in {}", task.slot_name()))
                    .await
            }
            None => Ok(()),
        }
    }

    /// A deployer may not enter a task that it could not have created, because an administrator may
    /// have given that task access to the host.
    fn check_exec<'a>(&self, state: &'a State, task: &Task) -> Result<(), (Permission<'a>, String)> {
        let (stack, action) = (stack_of_task(state, task), format!("exec in {}", task.slot_name()));
        match (self.caller.role(), stack) {
            (Some(Role::Administrator), _) => Ok(()),
            (Some(role), Some(stack)) if role.allows(Permission::Deploy(Some(stack))) => {
                let scope = specs::Scope { state, role, stack };
                let checked = scope.check_isolation().and_then(|()| scope.check_task(&task.spec));
                let checked = checked.and_then(|()| match confinement::is_granted(state, &task.spec) {
                    true => Err(
                        "the task does not drop NET_RAW by name (replace it with `service update --force`)"
                            .into(),
                    ),
                    false => Ok(()),
                });
                checked.map_err(|problem| (Permission::Administer, format!("{action}: {problem}")))
            }
            _ => Err((Permission::Deploy(stack), action)),
        }
    }

    /// Records a denial and returns its error. `reason` must not contain confidential values.
    pub(crate) fn deny(&self, permission: Permission<'_>, reason: impl Display) -> HttpError {
        self.record_denial(format!("{reason}: missing permission {permission}"));
        self.forbidden(permission, reason)
    }

    fn forbidden(&self, permission: Permission<'_>, reason: impl Display) -> HttpError {
        let problem = format!("{reason}: missing permission {permission}");
        HttpError::forbidden(match self.user() {
            Some(_) if self.is_probe => format!("{problem} (checked with a deployer's rights)"),
            Some(user) => format!("{problem} (user {} has the role {})", user.name, user.role),
            None => problem,
        })
    }

    /// Adds a denial to the audit log. If a user causes too many, only the daemon's log has them.
    pub(crate) fn record_denial(&self, description: String) {
        if self.is_probe {
            return;
        }
        let user = self.user();
        if self.authenticator.allows_record(user) {
            self.spawn_record(AuditKind::Denial, None, description);
        } else if let Some(user) = user {
            tracing::info!(user = user.name, kind = AuditKind::Denial.as_str(), description, "audit");
            if self.authenticator.is_first_omission(user) {
                let notice = "too many denials: for up to a minute, only this manager's log has them";
                self.spawn_record(AuditKind::Denial, None, notice.to_owned());
            }
        }
    }
}
