//! Tests the process controller with real processes.
#![allow(clippy::unwrap_used, reason = "tests and their helpers may panic")]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::task::conformance::{Programs, check};
use shoal_agent::task::{Controller, ControllerError, ExitStatus, RunState};
use shoal_model::{
    ContainerSpec, Mount, MountKind, NodeId, ResourceRequirements, Resources, ServiceId, Slot, Task, TaskId,
    TaskSpec, TaskStatus,
};
use shoal_runtime_process::ProcessController;

fn controller(directory: &Path) -> ProcessController {
    ProcessController::open(directory, NodeId::from_u128(5), "thishost", log_writer()).unwrap()
}

/// Returns a command line that reruns this test binary as the log writer, using the ignored test
/// below.
fn log_writer() -> Vec<String> {
    let own = std::env::current_exe().unwrap().to_str().unwrap().to_owned();
    [&own, "--ignored", "--exact", "log_writer_process"].map(str::to_owned).into()
}

#[test]
#[ignore = "helper process for the other tests"]
fn log_writer_process() {
    let directory = std::env::args().next_back().unwrap();
    if Path::new(&directory).is_dir() {
        shoal_runtime_process::write_logs(Path::new(&directory)).unwrap();
    }
}

fn task(number: u128, container: ContainerSpec) -> Task {
    // Cgroups are host-wide, so task IDs must be unique across tests and runs.
    let id = TaskId::from_u128(u128::from(std::process::id()) << 32 | number);
    let spec = Arc::new(TaskSpec { container, ..TaskSpec::default() });
    Task {
        status: TaskStatus::default(),
        ..Task::new(id, ServiceId::from_u128(3), "web", Slot::Replica(1), spec)
    }
}

fn program(args: &[&str]) -> ContainerSpec {
    ContainerSpec {
        image: "ignored:1".into(),
        args: args.iter().map(ToString::to_string).collect(),
        stop_grace_period: Some(Duration::from_millis(500)),
        ..ContainerSpec::default()
    }
}

fn shell(script: &str) -> ContainerSpec {
    program(&["sh", "-c", script])
}

/// Starts a task and returns its PID, or `None` if it has already exited.
async fn start(controller: &ProcessController, task: &Task) -> Option<u32> {
    controller.prepare(task, Arc::new(|_| {})).await.unwrap();
    controller.start(task).await.unwrap().pid
}

fn log(controller: &ProcessController, task: &Task, name: &str) -> String {
    std::fs::read_to_string(controller.task_dir(task.id).join(name)).unwrap()
}

/// Waits for the task's stdout, which the log writer process stores asynchronously.
async fn output(controller: &ProcessController, task: &Task) -> String {
    for _ in 0..1000 {
        if log(controller, task, "stdout.log").ends_with('\n') {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    log(controller, task, "stdout.log")
}

async fn wait_for(what: &str, mut holds: impl FnMut() -> bool) {
    for _ in 0..1000 {
        if holds() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("timed out after 20 s waiting for {what}");
}

fn is_running(pid: &str) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.trim())).unwrap_or_default();
    !stat.is_empty() && !stat.contains(") Z ")
}

#[tokio::test]
async fn process_runtime_satisfies_controller_contract() {
    let directory = tempfile::tempdir().unwrap();
    let programs = Programs {
        pause: Arc::new(|| Box::pin(tokio::time::sleep(Duration::from_millis(300)))),
        sleeps: program(&["sleep", "600"]),
        exits_0: program(&["true"]),
        exits_3: shell("exit 3"),
        ignores_stop_signal: shell("trap '' TERM; while :; do sleep 1; done"),
        fails_to_prepare: program(&["no-such-program-here"]),
    };
    check(&controller(directory.path()), &task(100, ContainerSpec::default()), &programs).await.unwrap();
}

#[tokio::test]
async fn user_workdir_and_environment_are_applied() {
    let directory = tempfile::tempdir().unwrap();
    let controller = controller(directory.path());
    let task = task(
        1,
        ContainerSpec {
            env: vec!["GREETING=hello".into()],
            dir: "/proc".into(),
            user: "12:34".into(),
            ..shell("echo $GREETING $(pwd) $(id -u) $(id -g) ${HOME:-none}; echo bad >&2")
        },
    );
    start(&controller, &task).await;
    assert_eq!(controller.wait(&task).await.unwrap(), ExitStatus::default());
    assert_eq!(output(&controller, &task).await, "hello /proc 12 34 none\n");
    wait_for("the stderr output", || log(&controller, &task, "stderr.log") == "bad\n").await;
}

#[tokio::test]
async fn stop_sends_configured_signal_and_reports_exit_code() {
    let directory = tempfile::tempdir().unwrap();
    let controller = controller(directory.path());
    let script = "trap 'echo bye; exit 7' USR1; echo up; while :; do sleep 0.05; done";
    let task = task(
        2,
        ContainerSpec {
            stop_signal: "SIGUSR1".into(),
            stop_grace_period: Some(Duration::from_secs(10)),
            ..shell(script)
        },
    );
    start(&controller, &task).await;
    assert_eq!(output(&controller, &task).await, "up\n");
    assert_eq!(controller.stop(&task).await.unwrap().code, 7);
    wait_for("the output of the signal handler", || log(&controller, &task, "stdout.log") == "up\nbye\n")
        .await;
}

#[tokio::test]
async fn leftover_children_are_killed_when_program_exits() {
    let directory = tempfile::tempdir().unwrap();
    let controller = controller(directory.path());
    let task = task(3, shell("sleep 600 & echo $!"));
    start(&controller, &task).await;
    assert_eq!(controller.wait(&task).await.unwrap().code, 0);
    let left = output(&controller, &task).await;
    wait_for("the remaining processes to exit", || !is_running(&left)).await;
}

/// Returns the total size of the files in a task's directory.
fn size(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).unwrap();
    entries.flatten().filter_map(|entry| Some(entry.metadata().ok()?.len())).sum()
}

/// Returns the PIDs of the log writers for `directory`.
fn writers(directory: &Path) -> Vec<String> {
    let processes = std::fs::read_dir("/proc").unwrap().flatten().filter(|entry| {
        let line = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        line.split(|byte| *byte == 0).any(|argument| argument == directory.as_os_str().as_encoded_bytes())
    });
    processes.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

#[tokio::test]
async fn log_flood_stays_bounded_while_node_is_down() {
    let directory = tempfile::tempdir().unwrap();
    let first = controller(directory.path());
    let (flood, quiet) = (task(10, shell("yes >&2 & yes")), task(11, shell("echo begun; sleep 600")));
    start(&first, &flood).await;
    start(&first, &quiet).await;
    let (path, available) = (first.task_dir(flood.id), 4 * (8 << 20) + 4096);
    wait_for("a second log file", || {
        path.join("stdout.log.1").exists() && path.join("stderr.log.1").exists()
    })
    .await;
    assert_eq!(writers(directory.path()).len(), 1);
    drop(first);
    for _ in 0..100 {
        assert!(size(&path) <= available, "{} bytes", size(&path));
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let second = controller(directory.path());
    assert_eq!(second.inspect(flood.id).await.unwrap().state, RunState::Running { healthy: None });
    assert_eq!(output(&second, &quiet).await, "begun\n");
    second.remove(flood.id).await.unwrap();
    second.remove(quiet.id).await.unwrap();
    wait_for("the log writer to exit", || writers(directory.path()).is_empty()).await;
}

#[tokio::test]
async fn detached_child_holding_stdout_does_not_delay_exit() {
    let directory = tempfile::tempdir().unwrap();
    let controller = controller(directory.path());
    // `setsid` moves the child out of the process group that the wrapper shell kills.
    let task =
        task(12, shell("setsid sh -c 'echo $$; while sleep 0.05; do echo more; done' & sleep 0.5; exit 3"));
    start(&controller, &task).await;
    let exit = tokio::time::timeout(Duration::from_secs(20), controller.wait(&task)).await.unwrap();
    assert_eq!(exit.unwrap().code, 3);
    let before = output(&controller, &task).await;
    wait_for("more output", || log(&controller, &task, "stdout.log").len() > before.len()).await;
    controller.remove(task.id).await.unwrap();
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0, "files or processes remain");
    let child = before.lines().next().unwrap();
    assert!(is_running(child), "the child was killed by a closed output pipe");
    drop(controller);
    assert_eq!(writers(directory.path()).len(), 1);
    assert!(std::process::Command::new("kill").args(["-9", child]).status().unwrap().success());
    wait_for("the log writer to exit", || writers(directory.path()).is_empty()).await;
}

#[tokio::test]
async fn killed_log_writer_is_restarted() {
    let directory = tempfile::tempdir().unwrap();
    let controller = controller(directory.path());
    let (a, b) = (task(13, shell("echo a")), task(14, shell("echo b")));
    start(&controller, &a).await;
    assert_eq!(output(&controller, &a).await, "a\n");
    let first = writers(directory.path()).remove(0);
    assert!(std::process::Command::new("kill").args(["-9", &first]).status().unwrap().success());
    // Wait until it is reaped, when all of its threads have closed their descriptors.
    wait_for("the process to exit", || !Path::new("/proc").join(&first).exists()).await;
    start(&controller, &b).await;
    assert_eq!(output(&controller, &b).await, "b\n");
}

#[tokio::test]
async fn restarted_node_adopts_processes_and_reads_exit_codes() {
    let directory = tempfile::tempdir().unwrap();
    let first = controller(directory.path());
    let flag = directory.path().join("flag");
    let script = format!("while ! test -e {}; do sleep 0.05; done; exit 5", flag.display());
    let (a, b) = (task(4, shell(&script)), task(5, program(&["sleep", "600"])));
    let pid = start(&first, &a).await;
    start(&first, &b).await;
    drop(first);
    let second = controller(directory.path());
    assert_eq!(second.list().await.unwrap().len(), 2);
    let found = second.inspect(a.id).await.unwrap();
    assert_eq!((found.state, found.status.pid), (RunState::Running { healthy: None }, pid));
    assert_eq!(second.start(&a).await.unwrap().pid, pid);
    std::fs::write(flag, "").unwrap();
    assert_eq!(second.wait(&a).await.unwrap().code, 5);
    assert_eq!(second.stop(&b).await.unwrap().code, 143);
    // A controller for another node ID does not see these tasks.
    let other = ProcessController::open(directory.path(), NodeId::from_u128(6), "x", log_writer()).unwrap();
    assert_eq!(other.list().await.unwrap(), []);
    assert_eq!(other.inspect(a.id).await, Err(ControllerError::NotFound(a.id)));
}

#[tokio::test]
async fn reused_pid_is_not_mistaken_for_task() {
    let directory = tempfile::tempdir().unwrap();
    let first = controller(directory.path());
    let task = task(6, program(&["sleep", "600"]));
    let pid = start(&first, &task).await.unwrap();
    let path = first.task_dir(task.id).join("record.json");
    let record = std::fs::read_to_string(&path).unwrap();
    // Change the recorded start time to simulate PID reuse. The running process must not be killed.
    let began = record.split("\"began\":").nth(1).unwrap().split(',').next().unwrap().to_string();
    std::fs::write(&path, record.replace(&began, "1")).unwrap();
    let second = controller(directory.path());
    let RunState::Exited(exit) = second.inspect(task.id).await.unwrap().state else {
        panic!("the task is reported as running")
    };
    assert_eq!((exit.code, exit.error.as_str()), (-1, "exit status unknown"));
    second.remove(task.id).await.unwrap();
    assert!(is_running(&pid.to_string()));
    let killed = std::process::Command::new("kill").args(["-9", "--", &format!("-{pid}")]).status().unwrap();
    assert!(killed.success());
}

#[tokio::test]
async fn started_but_unrecorded_process_is_adopted() {
    let directory = tempfile::tempdir().unwrap();
    let first = controller(directory.path());
    let task = task(7, program(&["sleep", "600"]));
    first.prepare(&task, Arc::new(|_| {})).await.unwrap();
    let path = first.task_dir(task.id).join("record.json");
    let before = std::fs::read(&path).unwrap();
    let pid = first.start(&task).await.unwrap().pid;
    tokio::time::sleep(Duration::from_millis(100)).await;
    std::fs::write(&path, before).unwrap();
    let second = controller(directory.path());
    assert_eq!(second.start(&task).await.unwrap().pid, pid);
    second.remove(task.id).await.unwrap();
    assert!(!is_running(&pid.unwrap().to_string()));
}

#[tokio::test]
async fn unsupported_or_invalid_spec_is_rejected_with_reason() {
    let directory = tempfile::tempdir().unwrap();
    let controller = controller(directory.path());
    let mount = Mount {
        kind: MountKind::Bind,
        source: "/tmp".into(),
        target: "/t".into(),
        volume_labels: std::collections::BTreeMap::new(),
        ..Mount::default()
    };
    let cases = [
        (ContainerSpec { mounts: vec![mount], tty: true, ..program(&["true"]) }, "mounts, tty"),
        (ContainerSpec { cap_add: vec!["ALL".into()], ..program(&["true"]) }, "capabilities"),
        (ContainerSpec { user: "no-such-user".into(), ..program(&["true"]) }, "no-such-user"),
        (ContainerSpec { dir: "/no/such".into(), ..program(&["true"]) }, "/no/such"),
        (program(&[]), "ignored:1"),
    ];
    for (number, (spec, expected)) in cases.into_iter().enumerate() {
        let task = task(20 + number as u128, spec);
        let result = controller.prepare(&task, Arc::new(|_| {})).await;
        assert!(matches!(&result, Err(ControllerError::Task(text)) if text.contains(expected)), "{result:?}");
    }
    assert_eq!(controller.list().await.unwrap(), []);
}

#[tokio::test]
async fn mapped_image_name_runs_configured_program() {
    let directory = tempfile::tempdir().unwrap();
    let program = vec!["/bin/echo".to_string(), "own".into()];
    let controller = controller(directory.path()).with_program("shoal/demo:1", program);
    let spec = ContainerSpec {
        image: "shoal/demo:1".into(),
        args: vec!["and more".into()],
        ..ContainerSpec::default()
    };
    let task = task(8, spec);
    start(&controller, &task).await;
    controller.wait(&task).await.unwrap();
    assert_eq!(output(&controller, &task).await, "own and more\n");
}

#[tokio::test]
#[ignore = "needs root and the memory controller"]
async fn oom_kill_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let controller = controller(directory.path());
    let mut task = task(9, shell("x=aaaaaaaa; while :; do x=$x$x; done"));
    let limits =
        Resources { memory_bytes: 16 << 20, pids: 20, nano_cpus: 500_000_000, ..Resources::default() };
    let resources = ResourceRequirements { limits, ..ResourceRequirements::default() };
    task.spec = Arc::new(TaskSpec { resources, ..(*task.spec).clone() });
    start(&controller, &task).await;
    let exit = controller.wait(&task).await.unwrap();
    controller.remove(task.id).await.unwrap();
    assert!(exit.oom_killed && exit.code == 137, "{exit:?}");
    let left = format!("/sys/fs/cgroup/memory/shoal/{}", task.id);
    assert!(!Path::new(&left).exists());
}

#[tokio::test]
async fn describe_reports_host_resources() {
    let directory = tempfile::tempdir().unwrap();
    let description = controller(directory.path()).describe().await.unwrap();
    assert_eq!(description.engine.version, "process");
    assert!(description.resources.nano_cpus > 0 && description.resources.memory_bytes > 0);
}
