//! Waits for services to converge: `view` computes the progress, `draw` renders it and `watch`
//! polls. `release` watches the release of a stack.

mod draw;
mod failure;
mod release;
mod release_text;
mod view;
mod watch;
mod work;

pub(crate) use draw::{ProgressDisplay, ProgressOutput};
pub(crate) use failure::describe_failure;
pub(crate) use release::{ReleaseWatch, call_with_retries};
pub(crate) use release_text::phase_text;
pub(crate) use view::is_scheduled;
pub(crate) use watch::{
    BLOCKED_TIMEOUT, Goal, POLL_MAX, UNAVAILABLE_TIMEOUT, Watch, is_transient, time_limit, watch_all,
};
pub(crate) use work::{follow_work, work_text};
