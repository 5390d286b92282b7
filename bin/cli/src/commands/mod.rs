//! One module per subcommand or group of subcommands.

pub(crate) mod ca;
pub(crate) mod container;
pub(crate) mod content;
pub(crate) mod discovery;
pub(crate) mod exec;
pub(crate) mod explain;
pub(crate) mod history;
pub(crate) mod logs;
pub(crate) mod man;
pub(crate) mod network;
pub(crate) mod node;
pub(crate) mod peer;
pub(crate) mod plan;
pub(crate) mod port;
pub(crate) mod service;
pub(crate) mod stack;
pub(crate) mod swarm;
pub(crate) mod system;
pub(crate) mod token;
pub(crate) mod top;
pub(crate) mod ui;
pub(crate) mod unlock;
pub(crate) mod up;
pub(crate) mod volume;
