//! One module per subcommand or group of subcommands.

pub(crate) mod audit;
pub(crate) mod backup;
mod backup_destination;
pub(crate) mod ca;
pub(crate) mod certificate;
pub(crate) mod cluster;
pub(crate) mod container;
pub(crate) mod content;
pub(crate) mod deploy;
#[cfg(target_os = "linux")]
pub(crate) mod dial_stdio;
pub(crate) mod discovery;
pub(crate) mod doctor;
mod drain;
pub(crate) mod env;
pub(crate) mod exec;
pub(crate) mod explain;
pub(crate) mod history;
pub(crate) mod ingress;
pub(crate) mod log_search;
pub(crate) mod logs;
pub(crate) mod man;
#[cfg(target_os = "linux")]
pub(crate) mod migrate;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod notify;
pub(crate) mod peer;
pub(crate) mod plan;
pub(crate) mod port;
pub(crate) mod port_forward;
pub(crate) mod preview;
pub(crate) mod ps;
pub(crate) mod remote;
pub(crate) mod run;
mod run_on_backup;
pub(crate) mod service;
pub(crate) mod source;
pub(crate) mod stack;
pub(crate) mod swarm;
pub(crate) mod system;
pub(crate) mod tenant;
pub(crate) mod token;
pub(crate) mod top;
mod traefik;
pub(crate) mod ui;
pub(crate) mod unlock;
#[cfg(target_os = "linux")]
pub(crate) mod up;
pub(crate) mod user;
pub(crate) mod volume;
mod volume_archive;
mod volume_drill;
mod volume_files;
mod volume_move;
mod volume_protection;
mod volume_removal;
#[cfg(target_os = "linux")]
pub(crate) mod volume_store;
