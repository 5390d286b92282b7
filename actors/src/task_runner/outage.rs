//! Reports the tasks that have ended while the container engine is unavailable.

use actix::{ActorFutureExt as _, Handler, Message, ResponseActFuture, WrapFuture as _};
use shoal_agent::task::{Container, Outage, end_without_engine};

use super::actor::TaskRunnerActor;

#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct EngineUnavailable(pub(super) Outage);

impl Handler<EngineUnavailable> for TaskRunnerActor {
    type Result = ResponseActFuture<Self, ()>;

    fn handle(
        &mut self,
        EngineUnavailable(outage): EngineUnavailable,
        _: &mut Self::Context,
    ) -> Self::Result {
        let active = self.tasks.iter().filter(|(_, entry)| !entry.local.status.state.is_terminal());
        let before: Vec<_> = active.map(|(id, entry)| (*id, entry.local.clone())).collect();
        let containers = before.iter().filter_map(|(_, local)| local.status.container.as_ref());
        let containers = containers.map(|container| container.container_id.clone()).collect();
        let controller = self.controller.clone();
        let scan = async move { controller.without_process(containers).await };
        Box::pin(scan.into_actor(self).map(move |stopped, runner, ctx| {
            let now = runner.now();
            for (id, local) in before {
                // A step that finished during the scan may have started the container, so skip any
                // task whose local state has changed.
                let Some(entry) = runner.tasks.get_mut(&id).filter(|entry| entry.local == local) else {
                    continue;
                };
                let step = entry.step.as_ref().map(|step| step.action);
                if let Some(status) = end_without_engine(&entry.task, &local, step, outage, &stopped, now) {
                    entry.step = None;
                    entry.local.container = Container::Unknown;
                    runner.observe(id, status, ctx);
                    runner.drive(id, ctx);
                }
            }
        }))
    }
}
