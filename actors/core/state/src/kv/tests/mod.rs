//! Tests of the key-value store. They change it through `State::apply`, as Raft does.

mod model;
mod sessions;
mod transactions;

use std::time::Duration;

use shoal_model::Secret;

use super::*;
use crate::auth::Principal;
use crate::catalog::{CatalogNode, CatalogWrite};
use crate::store::{ApplyError, Command, State, Write};

const ADMIN: Principal = Principal::Administrator;
const ONE: SessionId = SessionId(1);
const TWO: SessionId = SessionId(2);
/// An external node.
const EXTERNAL: &str = "external";

fn apply(state: &mut State, writes: Vec<Write>) -> Result<Results, KvError> {
    match state.apply(1, 1, Command { writes, ..Command::default() }) {
        Ok(applied) => Ok(applied.results),
        Err(ApplyError::Kv(error)) => Err(error),
        Err(other) => panic!("unexpected error: {other}"),
    }
}

fn write(state: &mut State, write: KvWrite) -> Result<Results, KvError> {
    apply(state, vec![Write::Kv(write)])
}

/// Returns a state with the node `EXTERNAL`.
fn state() -> State {
    let mut state = State::default();
    let node = CatalogNode { name: EXTERNAL.into(), address: "192.0.2.1".into(), ..CatalogNode::default() };
    apply(&mut state, vec![Write::Catalog(CatalogWrite::PutNode(Box::new(node)))]).unwrap();
    state
}

fn value(text: &str) -> Value {
    Value { bytes: Secret(text.into()), flags: 0 }
}

fn op(key: &str, verb: Verb) -> Op {
    Op { key: key.into(), verb }
}

fn run_as(state: &mut State, owner: &Principal, ops: Vec<Op>) -> Result<Results, KvError> {
    write(state, KvWrite::Transaction { ops, owner: owner.clone() })
}

fn run(state: &mut State, key: &str, verb: Verb) -> Result<Results, KvError> {
    run_as(state, &ADMIN, vec![op(key, verb)])
}

fn spec() -> SessionSpec {
    SessionSpec { node: EXTERNAL.into(), ..SessionSpec::default() }
}

fn create_as(state: &mut State, owner: &Principal, id: SessionId, spec: SessionSpec) -> Result<(), KvError> {
    write(state, KvWrite::SessionCreate { id, spec: Box::new(spec), owner: owner.clone() }).map(drop)
}

fn create(state: &mut State, id: SessionId, spec: SessionSpec) {
    create_as(state, &ADMIN, id, spec).unwrap();
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

#[track_caller]
fn assert_survives_snapshot(state: &State) {
    let restored = State::from_records(state.records()).unwrap();
    assert_eq!((restored.kv(), restored.discovery_index()), (state.kv(), state.discovery_index()));
    assert_eq!(restored.usage(), state.usage());
}
