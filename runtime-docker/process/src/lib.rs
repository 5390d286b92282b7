//! A runtime that runs Shoal tasks as plain child processes, for hosts without a container engine.
//!
//! `ProcessController` runs the task's command and arguments directly on the host. The image is
//! ignored unless its name was mapped with [`ProcessController::with_program`]. Each task gets its
//! own process group and a directory for its state and logs (`stdout.log`, `stderr.log`). The user,
//! working directory, environment, stop signal and grace period are honored. Resource limits use
//! cgroups. If the host does not allow that, the task runs without limits and a warning is logged.
//! Other container features, such as mounts, port mappings and a custom hostname, are rejected with
//! an error that names them.
//!
//! The program runs under `/bin/sh`, which writes the exit code to a file, so a restarted node can
//! still learn how it ended. The shell leads the process group, survives signals meant for the
//! program and kills leftover processes.
//!
//! A separate process ([`write_logs`]) writes the logs of all tasks, even while the node is down.
//! It keeps the newest 8 to 16 MiB of each stream.
//!
//! # Example
//!
//! Run tasks with the image `sleep` as `/bin/sleep`:
//!
//! ```no_run
//! use std::path::Path;
//!
//! use shoal_model::NodeId;
//! use shoal_runtime_process::ProcessController;
//!
//! // A program that calls `write_logs`.
//! let log_writer = vec!["/usr/local/bin/log-writer".to_owned()];
//! let directory = Path::new("/var/lib/shoal/processes");
//! let controller = ProcessController::open(directory, NodeId::from_u128(1), "host1", log_writer)?
//!     .with_program("sleep", vec!["/bin/sleep".to_owned()]);
//! # Ok::<(), std::io::Error>(())
//! ```

mod cgroup;
mod controller;
mod group;
mod launch;
mod log_file;
mod log_writer;
mod proc;
mod record;
mod unsupported;
mod user;

pub use controller::ProcessController;
pub use log_writer::write_logs;
