//! Waits for services to converge: `view` computes the progress, `draw` renders it and `watch`
//! polls.

mod draw;
mod failure;
mod view;
mod watch;
mod work;

pub(crate) use draw::{ProgressDisplay, ProgressOutput};
pub(crate) use view::{Stage, is_scheduled};
pub(crate) use watch::{
    BLOCKED_TIMEOUT, Goal, POLL_MAX, UNAVAILABLE_TIMEOUT, Watch, is_transient, watch_all,
};
pub(crate) use work::{follow_work, work_text};
