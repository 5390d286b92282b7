//! The queues in which concurrent proposals and reads wait, so that they share one log entry or one
//! quorum check.

pub(crate) mod attempt;
pub(crate) mod proposal_id;
pub(crate) mod proposer;
pub(crate) mod read_queue;
