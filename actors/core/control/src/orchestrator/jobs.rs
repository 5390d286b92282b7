//! Reconciles jobs, in which each slot runs to completion once.
//!
//! Progress is derived from the job's tasks, which are kept as long as the service exists, so it
//! survives leader changes. A changed task spec or [`Write::JobRerun`] starts a new run.

use std::collections::BTreeMap;

use shoal_model::{Purpose, Service, Slot};
use shoal_state::store::Write;

use super::job_run::{Previous, work};
use super::pass::ReconcilePass;
use super::slot::SlotTasks;
use super::{once, schedule};

/// Reconciles a job, which runs either immediately or on its schedule.
pub(super) fn serve(pass: &mut ReconcilePass<'_>, service: &Service, slots: &BTreeMap<Slot, SlotTasks<'_>>) {
    if once::remove_if_expired(pass, service) {
        return;
    }
    if service.update.is_some() {
        // A manual rollback sets an update status. Clear it, because jobs have no rolling update to
        // finish.
        pass.write_service(vec![Write::ServiceUpdate(service.id, None)]);
    }
    let options = match service.spec.settings().job() {
        Ok(options) => options,
        Err(error) => return pass.log_reason(|| format!("{}: cannot run job: {error}", service.spec.name)),
    };
    if let Some(schedule) = &options.schedule {
        schedule::follow(pass, service, &options, schedule, slots);
    } else if let Some(former) = pass.state.schedule(service.id) {
        let since = former.revision;
        pass.write_service(vec![Write::Schedule { service: service.id, since, status: None }]);
    } else {
        let of_step =
            service.has_purpose(Purpose::PreStart).then(|| service.spec.settings().progress_deadline());
        work(pass, service, options.deadline.or(of_step), Previous::Remove, slots);
    }
}
