//! Problems of tasks that have finished, failed or run out of memory.

use shoal_agent::metrics_cache::{NodeMetrics, OOM_KILL_RELEVANCE};
use shoal_model::labels::SCHEDULE;
use shoal_model::{
    ContainerFault, ContainerStatus, RestartCondition, ServiceId, ServiceMode, Slot, TaskId, TaskSpec,
    TaskState, TaskStatus,
};
use shoal_state::store::{NewTask, Write};
use shoal_state::testkit::{Cluster, assign, node_id};

use super::*;

const SERVICE: ServiceId = ServiceId::from_u128(900);
const JOB: ServiceMode = ServiceMode::ReplicatedJob { completions: 1, concurrent: 1 };
const REPLICA: ServiceMode = ServiceMode::Replicated { replicas: 1 };

fn cluster(mode: ServiceMode) -> Cluster {
    let mut cluster = Cluster::at(Timestamp(1_000_000));
    cluster.add_node(1);
    cluster.create(SERVICE, mode, TaskSpec::default());
    cluster
}

/// Replaces the task of the only slot with one in this state.
fn run(cluster: &mut Cluster, state: TaskState) -> TaskId {
    for old in Vec::from_iter(cluster.state.tasks().map(|task| task.id)) {
        cluster.write(Write::TaskDesired(old, TaskState::Shutdown));
    }

    let id = TaskId::from_u128(cluster.next_id());
    cluster.write(Write::TaskCreate(NewTask::new(id, SERVICE, Slot::Replica(1))));
    cluster.write(assign(id, node_id(1), cluster.now));
    cluster.report(id, state);
    id
}

fn kinds_with(cluster: &Cluster, cache: &MetricsCache) -> Vec<ProblemKind> {
    let found = problems(&cluster.state, Some(node_id(1)), cache, None, cluster.now);
    found.iter().filter(|it| matches!(it.subject, Subject::Service { .. })).map(|it| it.kind).collect()
}

fn kinds(cluster: &Cluster) -> Vec<ProblemKind> {
    kinds_with(cluster, &MetricsCache::default())
}

#[test]
fn failed_job_is_a_problem_until_a_retry_succeeds() {
    let mut cluster = cluster(JOB);
    run(&mut cluster, TaskState::Failed);
    assert_eq!(kinds(&cluster), [ProblemKind::JobFailed]);

    let retry = run(&mut cluster, TaskState::Running);
    assert_eq!(kinds(&cluster), [ProblemKind::JobFailed]);

    cluster.report(retry, TaskState::Complete);
    assert_eq!(kinds(&cluster), []);
}

#[test]
fn cron_job_has_the_result_of_its_last_finished_run() {
    let mut cluster = cluster(JOB);
    cluster.change(SERVICE, |spec| drop(spec.labels.insert(SCHEDULE.key.into(), "* * * * *".into())));

    for (state, is_failed) in [
        (TaskState::Complete, false),
        (TaskState::Failed, true),
        (TaskState::Running, true),
        (TaskState::Complete, false),
    ] {
        cluster.change_task(SERVICE, |task| task.force_update += 1);
        run(&mut cluster, state);
        assert_eq!(kinds(&cluster) == [ProblemKind::JobFailed], is_failed, "{state:?}");
    }
}

#[test]
fn job_that_exceeds_its_deadline_has_failed() {
    let mut cluster = cluster(JOB);
    let task = run(&mut cluster, TaskState::Running);
    cluster.write(Write::TaskDesired(task, TaskState::Failed));
    cluster.report(task, TaskState::Shutdown);

    assert_eq!(kinds(&cluster), [ProblemKind::JobFailed]);
}

#[test]
fn replica_is_not_missing_if_it_has_completed_and_is_not_restarted() {
    for (condition, state, is_down) in [
        (RestartCondition::None, TaskState::Complete, false),
        (RestartCondition::OnFailure, TaskState::Complete, false),
        (RestartCondition::Any, TaskState::Complete, true),
        (RestartCondition::None, TaskState::Failed, true),
    ] {
        let mut cluster = cluster(REPLICA);
        cluster.change_task(SERVICE, |task| task.restart.condition = condition);
        run(&mut cluster, state);

        assert_eq!(kinds(&cluster), Vec::from_iter(is_down.then_some(ProblemKind::ServiceDown)));
    }
}

#[test]
fn oom_kill_of_a_child_is_accepted_only_from_the_node_of_its_task() {
    let mut cluster = cluster(REPLICA);
    let task = run(&mut cluster, TaskState::Running);
    let report = NodeMetrics { oom_kills: vec![(task, 2)], ..NodeMetrics::default() };
    let mut cache = MetricsCache::default();

    cache.take(node_id(2), report.clone(), cluster.now);
    assert_eq!(kinds_with(&cluster, &cache), []);

    cache.take(node_id(1), report, cluster.now);
    assert_eq!(kinds_with(&cluster, &cache), [ProblemKind::OutOfMemory]);
}

#[test]
fn oom_kill_of_a_main_process_outlasts_the_restart_and_expires() {
    let mut cluster = cluster(REPLICA);
    let task = run(&mut cluster, TaskState::Running);
    let container =
        Some(ContainerStatus { fault: ContainerFault::OutOfMemory, ..ContainerStatus::default() });
    cluster.write(Write::TaskStatus(
        task,
        TaskStatus { state: TaskState::Failed, container, ..TaskStatus::default() },
    ));

    run(&mut cluster, TaskState::Running);
    assert_eq!(kinds(&cluster), [ProblemKind::OutOfMemory]);

    cluster.pass(OOM_KILL_RELEVANCE);
    assert_eq!(kinds(&cluster), []);
}
