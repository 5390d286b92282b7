//! Proposals and linearizable reads. Proposals are batched, retried on the next leader, and applied
//! at most once.

pub(crate) mod attempt;
pub(crate) mod batch;
pub(crate) mod proposal_id;
pub(crate) mod propose;
pub(crate) mod proposer;
pub(crate) mod read;
pub(crate) mod read_queue;
