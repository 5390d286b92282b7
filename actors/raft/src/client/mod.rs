//! Proposals and linearizable reads. Proposals are batched, retried on the next leader, and applied
//! at most once.

pub(crate) mod propose;
pub(crate) mod read;
