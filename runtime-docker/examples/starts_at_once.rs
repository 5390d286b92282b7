//! Benchmarks container creation and startup on the local engine at several concurrency limits.
//! Prints the time until all containers are running for each limit.
//!
//! Run `cargo run --release --example starts_at_once -p shoal-runtime-docker -- IMAGE [COUNT]`.
//! IMAGE must contain `/bin/busybox`.
#![allow(clippy::unwrap_used, reason = "a benchmark may panic on errors")]

use std::sync::Arc;
use std::time::Duration;

use shoal_agent::task::Controller;
use shoal_model::{ContainerSpec, NodeId, ServiceId, Slot, Task, TaskId, TaskSpec, TaskStatus};
use shoal_runtime_docker::DockerController;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;

fn task(image: &str, number: u128) -> Arc<Task> {
    let container = ContainerSpec {
        image: image.into(),
        command: vec!["/bin/busybox".into()],
        args: vec!["sleep".into(), "600".into()],
        stop_grace_period: Some(Duration::from_secs(2)),
        ..ContainerSpec::default()
    };
    Arc::new(Task {
        status: TaskStatus::default(),
        ..Task::new(
            TaskId::from_u128(number),
            ServiceId::from_u128(1),
            "shoaltest-bench",
            Slot::Replica(1),
            Arc::new(TaskSpec { container, ..TaskSpec::default() }),
        )
    })
}

async fn round(engine: &Arc<DockerController>, image: &str, count: u128, permits: usize) -> Duration {
    let (prepares, starts) = (Arc::new(Semaphore::new(permits)), Arc::new(Semaphore::new(permits)));
    let begin = Instant::now();
    let mut all = JoinSet::new();
    for number in 0..count {
        let (engine, task) = (engine.clone(), task(image, (permits as u128) << 32 | number));
        let (prepares, starts) = (prepares.clone(), starts.clone());
        all.spawn(async move {
            {
                let _permit = prepares.acquire().await?;
                engine.prepare(&task, Arc::new(|_| {})).await?;
            }
            let _permit = starts.acquire().await?;
            engine.start(&task).await?;
            anyhow::Ok(task)
        });
    }
    let tasks: Vec<_> = all.join_all().await.into_iter().map(Result::unwrap).collect();
    let time = begin.elapsed();
    let mut all = JoinSet::new();
    for task in tasks {
        let engine = engine.clone();
        all.spawn(async move { engine.remove(task.id).await });
    }
    all.join_all().await;
    time
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut args = std::env::args().skip(1);
    let image = args.next().ok_or_else(|| anyhow::anyhow!("an image argument is required"))?;
    let count = args.next().map_or(Ok(20), |count| count.parse())?;
    let socket = std::env::var("SHOAL_TEST_ENGINE").unwrap_or_else(|_| "/var/run/docker.sock".into());
    let node = NodeId::from_u128(u128::from(std::process::id()));
    let engine = Arc::new(DockerController::connect(&socket, node));
    for _ in 0..3 {
        for permits in [4, 6, 8, 16, 64] {
            let time = round(&engine, &image, count, permits).await;
            println!("{count} containers, {permits} at once: {:.2} s", time.as_secs_f64());
        }
    }
    Ok(())
}
