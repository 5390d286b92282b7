//! Collects the problems of an object, and checks access to names and shared resources.

use shoal_model::labels::{Labels, STACK_LABEL, stack_of};

use crate::store::State;
use crate::tables::tenancy::{Tenant, TenantGrant};

/// The [`Problem::undo`] of a setting that no option of `service update` removes.
pub(super) const NO_UNDO: &str = "";

/// A setting that the owner may not use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Problem {
    /// Starts with the field, from which the CLI finds the line in a stack file.
    pub(super) text: String,
    /// The grant that would allow the setting.
    pub(super) grant: Option<TenantGrant>,
    /// The options of `service update` that remove the setting, or [`NO_UNDO`].
    pub(super) undo: String,
}

/// Collects the problems of one object. [`profile`](super::profile) has the rules for each kind.
pub(super) struct Check<'a> {
    pub(super) state: &'a State,
    /// `None` for the administrators, who are restricted only by the tenants' reservations.
    pub(super) owner: Option<&'a Tenant>,
    problems: Vec<Problem>,
}

impl<'a> Check<'a> {
    pub(super) fn run(
        state: &'a State,
        owner: Option<&'a Tenant>,
        rules: impl FnOnce(&mut Self),
    ) -> Vec<Problem> {
        let mut check = Self { state, owner, problems: Vec::new() };
        rules(&mut check);
        check.problems
    }

    /// Adds a problem that no grant would remove.
    pub(super) fn deny(&mut self, field: &str, problem: &str, undo: &str) {
        let text = format!("{field}: {problem:.300}");
        self.problems.push(Problem { text, grant: None, undo: undo.to_owned() });
    }

    /// Adds the problem that `subject` is not allowed.
    pub(super) fn forbid(&mut self, field: &str, subject: &str, undo: &str) {
        self.deny(field, &format!("{subject:.200} is not allowed"), undo);
    }

    /// Adds a problem if the owner is a tenant without `grant`.
    pub(super) fn require(&mut self, grant: TenantGrant, field: &str, subject: &str) {
        if self.owner.is_some_and(|tenant| !tenant.grants.contains(&grant)) {
            let text = format!("{field}: {subject:.200} is not granted");
            self.problems.push(Problem { text, grant: Some(grant), undo: NO_UNDO.to_owned() });
        }
    }

    pub(super) fn is_owner(&self, tenant: Option<&Tenant>) -> bool {
        tenant.map(|it| &it.name) == self.owner.map(|it| &it.name)
    }

    /// Allows the use of something that `holder` has, if that is the owner or if it is shared with
    /// the owner. A tenant does not learn who else holds it.
    pub(super) fn reference(&mut self, holder: Option<&Tenant>, grant: TenantGrant, field: &str, undo: &str) {
        if self.is_owner(holder) {
            return;
        }

        let subject = grant.to_string().replacen(':', " ", 1);
        match (holder, self.owner) {
            (Some(holder), None) => {
                self.deny(field, &format!("{subject} belongs to tenant {}", holder.name), undo);
            }
            (Some(_), Some(owner)) if owner.grants.contains(&grant) => {
                self.deny(field, &format!("{subject} belongs to another tenant"), undo);
            }
            _ => self.require(grant, field, &subject),
        }
    }

    /// Requires that no other tenant has reserved `name`.
    pub(super) fn unreserved(&mut self, field: &str, name: &str, undo: &str) {
        if let Some(tenant) = self.state.tenants.reserving(name)
            && !self.is_owner(Some(tenant))
        {
            self.deny(field, &format!("the name {name:.100} is reserved for tenant {}", tenant.name), undo);
        }
    }

    /// Checks a name that other owners can resolve.
    pub(super) fn shared_name(&mut self, field: &str, name: &str, undo: &str) {
        match self.owner {
            Some(tenant) if tenant.has_name(name) => {}
            Some(_) => match format!("host:{name}").parse() {
                Ok(grant) => self.require(grant, field, &format!("the name {name}")),
                Err(_) => self.forbid(field, &format!("the name {name} outside the tenant"), undo),
            },
            None => self.unreserved(field, name, undo),
        }
    }

    /// Requires that the name of a preview's object determines its stack, with which it expires.
    fn preview_identity(&mut self, parent: &str, name: &str, labels: &Labels) {
        let Some(tenant) = self.owner.filter(|tenant| tenant.previews.is_some()) else { return };
        let stack = tenant.preview_of(name).unwrap_or(&tenant.name);

        if !name.starts_with(&format!("{stack}_")) {
            let problem =
                format!("expected the prefix {stack}-NAME_, in which NAME is a lowercase DNS label");
            self.deny(&format!("{parent}Name"), &problem, NO_UNDO);
        } else if stack_of(labels).is_some_and(|labeled| labeled != stack) {
            self.forbid(
                &format!("{parent}Labels.{STACK_LABEL}"),
                &format!("a stack other than {stack}"),
                NO_UNDO,
            );
        }
    }

    /// Requires that an object's name and stack label agree with its owner. `parent` precedes the
    /// names of the fields.
    pub(super) fn identity(&mut self, parent: &str, name: &str, labels: &Labels) {
        self.unreserved(&format!("{parent}Name"), name, NO_UNDO);
        self.preview_identity(parent, name, labels);

        let field = format!("{parent}Labels.{STACK_LABEL}");
        let Some(stack) = stack_of(labels) else {
            // Only the label ties an adopted object without a prefix to one of the stacks.
            if self.owner.is_some() && !self.is_owner(self.state.tenants.reserving(name)) {
                self.forbid(&field, "removing the label", NO_UNDO);
            }
            return;
        };
        if self.is_owner(self.state.tenants.of_stack(stack)) {
            return;
        }

        if self.owner.is_some() {
            self.forbid(&field, &format!("stack {stack}"), NO_UNDO);
        } else {
            let problem = format!("stack {stack} belongs to a tenant, so the name must start with {stack}_");
            self.deny(&field, &problem, NO_UNDO);
        }
    }
}
