//! The records of one-off jobs.

use shoal_model::version::ShoalVersion;
use shoal_model::{ContainerSpec, OneOff, Purpose, Service, TaskSpec};
use shoal_state::store::Write;
use shoal_wire::codec;

use crate::objects::service;

pub(crate) fn one_offs() -> Vec<u8> {
    let one_off = Some(OneOff { parent: "web".into(), purpose: Purpose::Attached });
    let job = Service { one_off, ..service() };
    let renewal = Write::RunRenew { job: job.id, starts: true };
    let container = ContainerSpec { stdin_once: true, ..ContainerSpec::default() };
    let task = TaskSpec { container, job_name: Some("web-run-1".into()), ..TaskSpec::default() };

    let records = (job, renewal, task, [Purpose::PreStart, Purpose::Detached]);
    codec::encode(&records, ShoalVersion::new(0, 4)).unwrap()
}
