//! Background clients that change the cluster continuously and track which changes were
//! acknowledged.

use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::http::Api;
use crate::wait::{self, START_MAX};

/// Returns the spec of a service with zero replicas, which is the cheapest possible change.
pub fn empty_service(name: &str) -> Value {
    json!({
        "Name": name,
        "TaskTemplate": {"ContainerSpec": {"Image": "busybox:latest", "Args": ["sleep", "1d"]}},
        "Mode": {"Replicated": {"Replicas": 0}},
    })
}

/// The last known outcome of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expectation {
    /// The creation was acknowledged.
    Present,
    /// The removal was acknowledged.
    Gone,
    /// A request failed, so the service may or may not exist.
    Open,
}

/// Counts of acknowledged and failed requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    pub acknowledged: usize,
    pub failed: usize,
}

/// Background client threads, one per manager. They stop on drop.
#[derive(Debug)]
pub struct Clients {
    ledger: Arc<Mutex<Ledger>>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Ledger {
    expectations: BTreeMap<String, Expectation>,
    tally: Tally,
    last_failure: String,
}

impl Clients {
    /// Starts one client per API. Each creates services and removes every third one.
    pub fn start(apis: &[Api]) -> Self {
        let ledger = Arc::new(Mutex::new(Ledger::default()));
        let stop = Arc::new(AtomicBool::new(false));
        let threads = apis
            .iter()
            .enumerate()
            .map(|(client, api)| {
                let (ledger, stop, api) = (Arc::clone(&ledger), Arc::clone(&stop), api.clone());
                thread::spawn(move || work(client, &api, &ledger, &stop))
            })
            .collect();
        Self { ledger, stop, threads }
    }

    pub fn tally(&self) -> Tally {
        locked(&self.ledger).tally
    }

    /// Runs `action` while the clients wait, because they would create thousands of services during
    /// a long one.
    pub fn pause_for<T>(&self, action: impl FnOnce() -> T) -> T {
        let _ledger = locked(&self.ledger);
        action()
    }

    /// Stops the clients and checks each manager's service list against the acknowledged changes.
    ///
    /// # Errors
    /// Returns an error if an acknowledged change was lost or none was acknowledged.
    pub fn finish(mut self, managers: &[Api]) -> Result<Tally> {
        self.end();
        let ledger = locked(&self.ledger);
        for manager in managers {
            let (there, _) =
                wait::until("the list of services", START_MAX, Duration::from_millis(100), || {
                    services(manager)
                })?;
            let lost: Vec<_> = ledger
                .expectations
                .iter()
                .filter(|(name, expectation)| match expectation {
                    Expectation::Present => !there.contains(*name),
                    Expectation::Gone => there.contains(*name),
                    Expectation::Open => false,
                })
                .collect();
            ensure!(
                lost.is_empty(),
                "acknowledged changes were lost: {lost:?}; request counts: {:?}",
                ledger.tally
            );
        }
        ensure!(
            ledger.tally.acknowledged > 0,
            "no service change succeeded; last error: {}",
            ledger.last_failure
        );
        Ok(ledger.tally)
    }

    fn end(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().ok();
        }
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.end();
    }
}

/// Returns the names of all services that a manager lists.
pub fn services(manager: &Api) -> Result<BTreeSet<String>> {
    let list = manager.get("/services")?;
    let list = list.as_array().context("expected a list of services")?;
    Ok(list.iter().filter_map(|service| service["Spec"]["Name"].as_str().map(str::to_owned)).collect())
}

fn work(client: usize, api: &Api, ledger: &Mutex<Ledger>, stop: &AtomicBool) {
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let name = format!("load-{client}-{number}");
        let created = api.post("/services/create", &empty_service(&name)).map(drop);
        let kept = record(ledger, &name, created, Expectation::Present);
        if kept && number % 3 == 2 {
            let removed = api.delete(&format!("/services/{name}"));
            record(ledger, &name, removed, Expectation::Gone);
        }
        thread::sleep(Duration::from_millis(if kept { 10 } else { 100 }));
    }
}

fn record(ledger: &Mutex<Ledger>, name: &str, result: Result<()>, expectation: Expectation) -> bool {
    let mut ledger = locked(ledger);
    let kept = result.is_ok();
    ledger.expectations.insert(name.to_owned(), if kept { expectation } else { Expectation::Open });
    match result {
        Ok(()) => ledger.tally.acknowledged += 1,
        Err(error) => {
            ledger.tally.failed += 1;
            ledger.last_failure = format!("{error:#}");
        }
    }
    kept
}

fn locked(ledger: &Mutex<Ledger>) -> MutexGuard<'_, Ledger> {
    ledger.lock()
}
