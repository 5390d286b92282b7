//! Watching a service until the cluster is as asked: `view` judges, `draw` shows, `watch` waits.

mod draw;
mod view;
mod watch;

pub(crate) use draw::{Board, Draw};
pub(crate) use view::{Stage, has_ended, is_job, is_scheduled};
pub(crate) use watch::{AWAY_MAX, Goal, HELD_UP_MAX, POLL_MAX, Watch, may_pass, watch_all};
