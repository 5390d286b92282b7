//! Tests the controller against the local Docker engine.
#![allow(clippy::unwrap_used, reason = "tests and their helpers may panic")]
#![allow(clippy::disallowed_methods, reason = "the list in clippy.toml is for the library")]

mod common;

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

use common::{EngineProxy, controller, docker, image, program, silent, socket, task};
use shoal_agent::task::conformance::{Programs, check};
use shoal_agent::task::{Controller, ControllerError, ExitStatus, RunState};
use shoal_model::{
    ContainerSpec, HealthConfig, Mount, MountKind, PortConfig, PortMode, ResourceRequirements, Resources,
    Task, TaskSpec, VolumeScope,
};

fn inspect(task: &Task, format: &str) -> String {
    let output = docker(&["inspect", "-f", format, &task.name()]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_string()
}

fn logs(task: &Task) -> String {
    let output = docker(&["logs", &task.name()]).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// Prepares and starts a task, then waits for it to exit.
async fn run(engine: &dyn Controller, task: &Task) -> ExitStatus {
    engine.prepare(task, silent()).await.unwrap();
    engine.start(task).await.unwrap();
    engine.wait(task).await.unwrap()
}

#[tokio::test]
#[ignore = "needs Docker and a static BusyBox"]
async fn docker_runtime_satisfies_controller_contract() {
    let image = image();
    let programs = Programs {
        pause: Arc::new(|| Box::pin(tokio::time::sleep(Duration::from_millis(300)))),
        sleeps: program(&image, &["sleep", "600"]),
        exits_0: program(&image, &["true"]),
        exits_3: program(&image, &["sh", "-c", "exit 3"]),
        ignores_stop_signal: program(
            &image,
            &["sh", "-c", "trap '' TERM; while :; do /bin/busybox sleep 1; done"],
        ),
        // An image that no registry has.
        fails_to_prepare: ContainerSpec {
            image: "127.0.0.1:1/shoaltest/none:1".into(),
            ..ContainerSpec::default()
        },
    };
    let controller = controller(&socket());
    check(&controller, &task(ContainerSpec::default()), &programs).await.unwrap();
}

#[tokio::test]
#[ignore = "needs Docker and a static BusyBox"]
async fn failed_pull_reports_progress_and_engine_error() {
    let _image = image();
    let engine = controller(&socket());
    let task =
        task(ContainerSpec { image: "127.0.0.1:1/shoaltest/none:1".into(), ..ContainerSpec::default() });
    let lines = Arc::new(Mutex::new(Vec::new()));
    let sink = lines.clone();
    let result = engine.prepare(&task, Arc::new(move |line| sink.lock().push(line))).await;
    let Err(ControllerError::Task(text)) = result else { panic!("{result:?}") };
    assert!(text.starts_with("No such image: 127.0.0.1:1/shoaltest/none:1: "), "{text}");
    assert_eq!(lines.lock()[0], "pulling 127.0.0.1:1/shoaltest/none:1");
}

#[tokio::test]
#[ignore = "needs Docker and a static BusyBox"]
async fn spec_settings_take_effect_in_container() {
    let image = image();
    let engine = controller(&socket());
    let script = "echo $GREETING $(/bin/busybox hostname) $(/bin/busybox pwd) $(/bin/busybox id -u); \
                  /bin/busybox touch /scratch/x && /bin/busybox touch /x || echo readonly";
    let mut wanted = task(ContainerSpec {
        env: vec!["GREETING=hello".into()],
        hostname: "thishost".into(),
        dir: "/proc".into(),
        user: "12".into(),
        read_only: true,
        mounts: vec![Mount {
            kind: MountKind::Tmpfs,
            target: "/scratch".into(),
            tmpfs_size_bytes: 1 << 20,
            tmpfs_mode: 0o777,
            ..Mount::default()
        }],
        ..program(&image, &["sh", "-c", script])
    });
    wanted.ports = vec![PortConfig {
        mode: PortMode::Host,
        target_port: 80,
        published_port: 0,
        ..PortConfig::default()
    }];
    assert_eq!(run(&engine, &wanted).await.code, 0);
    assert_eq!(logs(&wanted), "hello thishost /proc 12\nreadonly\n");
    let label = |name: &str| inspect(&wanted, &format!("{{{{index .Config.Labels {name:?}}}}}"));
    assert_eq!(label("com.docker.swarm.task.id"), wanted.id.to_string());
    assert_eq!(label("com.docker.swarm.service.name"), "shoaltest");
    assert_eq!(inspect(&wanted, "{{.HostConfig.Init}} {{.Config.StopTimeout}}"), "true 1");
    engine.remove(wanted.id).await.unwrap();
}

#[tokio::test]
#[ignore = "needs Docker and a static BusyBox"]
async fn oom_kill_is_reported() {
    let image = image();
    let engine = controller(&socket());
    let mut memory_hog = task(program(&image, &["sh", "-c", "x=aaaaaaaa; while :; do x=$x$x; done"]));
    let limits = Resources { memory_bytes: 16 << 20, ..Resources::default() };
    let resources = ResourceRequirements { limits, ..ResourceRequirements::default() };
    memory_hog.spec = Arc::new(TaskSpec { resources, ..(*memory_hog.spec).clone() });
    let exit = run(&engine, &memory_hog).await;
    engine.remove(memory_hog.id).await.unwrap();
    assert!(exit.oom_killed && exit.code != 0, "{exit:?}");
}

#[tokio::test]
#[ignore = "needs Docker and a static BusyBox"]
async fn missing_executable_fails_start_with_engine_error() {
    let image = image();
    let engine = controller(&socket());
    // Disable init. With it, the start would succeed and the container would only exit with
    // code 127.
    let command = vec!["/nowhere".into()];
    let task = task(ContainerSpec { command, init: Some(false), ..program(&image, &[]) });
    engine.prepare(&task, silent()).await.unwrap();
    let result = engine.start(&task).await;
    engine.remove(task.id).await.unwrap();
    assert!(matches!(&result, Err(ControllerError::Task(text)) if text.contains("/nowhere")), "{result:?}");
}

#[tokio::test]
#[ignore = "needs Docker and a static BusyBox"]
async fn health_check_without_a_command_fails_start() {
    let image = image();
    let engine = controller(&socket());
    // With this interval, a regression fails the test without crashing the engine.
    let interval = Duration::from_secs(3600);
    let healthcheck = Some(HealthConfig { test: vec!["CMD".into()], interval, ..HealthConfig::default() });
    let task = task(ContainerSpec { healthcheck, ..program(&image, &["true"]) });
    engine.prepare(&task, silent()).await.unwrap();
    let result = engine.start(&task).await;
    engine.remove(task.id).await.unwrap();
    assert!(matches!(&result, Err(ControllerError::Task(text)) if text.contains("CMD")), "{result:?}");
}

#[tokio::test]
#[ignore = "needs Docker and a static BusyBox"]
async fn passing_health_check_reports_healthy_and_failing_one_reports_exit() {
    let image = image();
    let engine = controller(&socket());
    let health = |file: &str| HealthConfig {
        test: ["CMD", "/bin/busybox", "test", "-e", file].iter().map(ToString::to_string).collect(),
        interval: Duration::from_millis(200),
        retries: 3,
        ..HealthConfig::default()
    };
    let sleeps = program(&image, &["sleep", "600"]);
    let long_start_period = HealthConfig { start_period: Duration::from_secs(60), ..health("/ok") };
    let healthy_task = task(ContainerSpec { healthcheck: Some(long_start_period), ..sleeps.clone() });
    let unhealthy = task(ContainerSpec { healthcheck: Some(health("/never")), ..sleeps });
    for task in [&healthy_task, &unhealthy] {
        engine.prepare(task, silent()).await.unwrap();
        engine.start(task).await.unwrap();
    }
    let state = engine.inspect(healthy_task.id).await.unwrap().state;
    assert_eq!(state, RunState::Running { healthy: Some(false) });
    let made = docker(&["exec", &healthy_task.name(), "/bin/busybox", "touch", "/ok"]).status().unwrap();
    assert!(made.success());
    assert_eq!(engine.wait_healthy(&healthy_task).await.unwrap(), RunState::Running { healthy: Some(true) });
    let exit = engine.wait(&unhealthy).await.unwrap();
    assert_eq!((exit.code, exit.error.as_str()), (1, "unhealthy container"));
    assert_eq!(engine.wait_healthy(&unhealthy).await.unwrap(), RunState::Exited(exit));
    for task in [&healthy_task, &unhealthy] {
        engine.remove(task.id).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs Docker and a static BusyBox"]
async fn containers_are_scoped_to_node_and_found_after_restart() {
    let image = image();
    let node = shoal_model::NodeId::from_u128(u128::from(std::process::id()) << 64);
    let mine = shoal_runtime_docker::DockerController::connect(&socket(), node);
    let other = controller(&socket());
    let task = task(program(&image, &["sleep", "600"]));
    mine.prepare(&task, silent()).await.unwrap();
    let started = mine.start(&task).await.unwrap();
    assert_eq!(other.list().await.unwrap(), []);
    assert_eq!(other.inspect(task.id).await, Err(ControllerError::NotFound(task.id)));
    other.remove(task.id).await.unwrap();
    // The name is taken by another node's container.
    let rejected = other.prepare(&task, silent()).await;
    assert!(matches!(rejected, Err(ControllerError::Task(_))), "{rejected:?}");
    let again = shoal_runtime_docker::DockerController::connect(&socket(), node);
    let found = again.inspect(task.id).await.unwrap();
    assert_eq!((found.status.pid, found.status.container_id), (started.pid, started.container_id));
    assert_eq!(again.list().await.unwrap().len(), 1);
    again.remove(task.id).await.unwrap();
}

#[tokio::test]
#[ignore = "needs Docker and a static BusyBox"]
async fn calls_fail_during_engine_outage_and_succeed_after_it() {
    let image = image();
    let mut proxy = EngineProxy::new();
    let engine = Arc::new(controller(proxy.socket()));
    let task = task(program(&image, &["sleep", "600"]));
    let unavailable = |error: &ControllerError| matches!(error, ControllerError::Unavailable(_));
    assert!(unavailable(&engine.prepare(&task, silent()).await.unwrap_err()));
    proxy.reconnect();
    engine.prepare(&task, silent()).await.unwrap();
    proxy.cut();
    assert!(unavailable(&engine.start(&task).await.unwrap_err()));
    proxy.reconnect();
    let started = engine.start(&task).await.unwrap();
    let (waiter, awaited, id) = (engine.clone(), task.clone(), task.id);
    let wait = tokio::spawn(async move { waiter.wait(&awaited).await });
    tokio::time::sleep(Duration::from_millis(300)).await;
    proxy.cut();
    assert!(unavailable(&wait.await.unwrap().unwrap_err()));
    for result in [engine.inspect(id).await.map(drop), engine.stop(&task).await.map(drop)] {
        assert!(unavailable(&result.unwrap_err()));
    }
    proxy.reconnect();
    assert_eq!(engine.inspect(id).await.unwrap().status.pid, started.pid);
    engine.remove(id).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn every_call_to_hung_engine_fails_as_unavailable() {
    let mut proxy = EngineProxy::new();
    proxy.hang();
    let engine = controller(proxy.socket());
    let task = task(ContainerSpec::default());
    let results = [
        engine.prepare(&task, silent()).await.map(drop),
        engine.start(&task).await.map(drop),
        engine.wait_healthy(&task).await.map(drop),
        engine.wait(&task).await.map(drop),
        engine.stop(&task).await.map(drop),
        engine.remove(task.id).await.map(drop),
        engine.inspect(task.id).await.map(drop),
        engine.list().await.map(drop),
        engine.describe().await.map(drop),
    ];
    for (call, result) in results.iter().enumerate() {
        assert!(matches!(result, Err(ControllerError::Unavailable(_))), "call {call}: {result:?}");
    }
}

#[tokio::test]
#[ignore = "needs Docker and a static BusyBox"]
async fn describe_reports_engine_host_resources_and_platform() {
    let _image = image();
    let description = controller(&socket()).describe().await.unwrap();
    assert!(description.resources.nano_cpus >= 1_000_000_000 && description.resources.memory_bytes > 1 << 20);
    assert_eq!(description.platform.os, "linux");
    assert!(!description.engine.version.is_empty() && !description.platform.architecture.is_empty());
    assert!(description.engine.plugins.contains(&("Volume".into(), "local".into())));
}

#[tokio::test]
#[ignore = "needs Docker and a static BusyBox"]
async fn named_volumes_are_listed_and_changes_are_signalled() {
    let _image = image();
    let mut proxy = EngineProxy::new();
    let engine = controller(proxy.socket());
    assert!(engine.volumes().await.is_err(), "an engine outage must return an error, not an empty list");
    proxy.reconnect();
    let is_signalled = async |seconds| {
        tokio::time::timeout(Duration::from_secs(seconds), engine.volumes_changed()).await.is_ok()
    };
    let settle = async || {
        for _ in 0..100 {
            if !is_signalled(2).await {
                return;
            }
        }
        panic!("change notifications never stop");
    };
    let volume = |args: &[&str]| {
        let output = docker(&[&["volume"], args].concat()).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    let name = |suffix| format!("shoaltest-{}-{suffix}", std::process::id());

    settle().await;
    let names = [
        volume(&["create", &name("local")]),
        volume(&["create", "-o", "type=nfs", "-o", "o=addr=192.0.2.1", "-o", "device=:/a", &name("nfs")]),
        volume(&["create", "-o", "type=tmpfs", "-o", "device=tmpfs", &name("tmpfs")]),
        volume(&["create"]),
    ];
    let (saw_creation, listed) = (is_signalled(60).await, engine.volumes().await);
    settle().await;
    names.iter().for_each(|name| drop(volume(&["rm", name])));

    assert!(saw_creation && is_signalled(60).await);
    let listed = listed.unwrap();
    let scopes = names.each_ref().map(|name| listed.get(name).map(|it| it.scope));
    assert_eq!(scopes, [Some(VolumeScope::Local), Some(VolumeScope::Shared), None, None]);
    assert!(!engine.volumes().await.unwrap().contains_key(&names[0]));
}

#[tokio::test]
#[ignore = "needs Docker and a static BusyBox"]
async fn only_untracked_leased_containers_are_stopped() {
    let image = image();
    let engine = controller(&socket());
    let tasks = [true, true, false].map(|is_leased| {
        let mut container = program(&image, &["sleep", "600"]);
        container.stop_grace_period = Some(Duration::ZERO);
        let mut task = task(container);
        Arc::make_mut(&mut task.spec).lease = is_leased.then_some(Duration::from_secs(15));
        task
    });
    for task in &tasks {
        engine.prepare(task, silent()).await.unwrap();
        engine.start(task).await.unwrap();
    }
    engine.stop_leased([tasks[1].id].into()).await.unwrap();
    let running = tasks.each_ref().map(|task| inspect(task, "{{.State.Running}}"));
    for task in &tasks {
        engine.remove(task.id).await.unwrap();
    }
    assert_eq!(running, ["false", "true", "true"]);
}
