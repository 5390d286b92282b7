//! What the tenant `shop` does changes nothing that the tenant `wiki` or an administrator observes.
//!
//! Each trace runs on two clusters, one of which skips the operations of `shop`. The requests of an
//! administrator for objects of `shop` count as its operations. Both clusters must give the others
//! the same responses, and their tasks the same names, routes, mounts and secrets.
//!
//! Budgets outside the cluster's state have tests of the same property: `non_interference` in the
//! ingress for memory and matching time, and `tenant_does_not_interfere_with_retained_logs`.

mod cluster;
mod observe;
mod operations;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use rand::SeedableRng as _;
use rand::rngs::StdRng;

use self::cluster::{Api, Cluster};
use self::operations::{Operation, Owner};

const RANDOM_LENGTH: usize = 50;
/// The number of failing traces that one test reports.
const FAILURES_MAX: usize = 3;

/// The two clusters after the same trace.
#[derive(Clone)]
struct Runs {
    with: Cluster,
    /// `None` while `shop` has done nothing, because the clusters are then identical.
    without: Option<Cluster>,
}

impl Runs {
    /// Runs an operation, and returns an error if it shows interference.
    async fn step(&mut self, api: &Api, operation: &Operation) -> Result<(), String> {
        let request = self.with.resolve(operation);
        // Only the responses to an administrator are filtered by the state that was read.
        let is_filtered = operation.user.is_none() && !operation.is_of_shop;
        let read = is_filtered.then(|| Box::new(self.with.read_by(operation).clone()));

        if operation.is_of_shop {
            self.without.get_or_insert_with(|| self.with.clone()).skip();
        }
        let response = self.with.run(api, &request).await;
        if let Some(without) = self.without.as_mut().filter(|_| !operation.is_of_shop) {
            let expected = without.run(api, &request).await;
            let states = [read.as_deref().unwrap_or(&self.with.state), &self.with.state];
            let found = response.seen_by(&request, states);
            let expected = expected.seen_by(&request, states);
            if found != expected {
                compare(&observe::normalized(&found), &observe::normalized(&expected))?;
            }
        }

        if !self.with.has_changed && self.without.as_ref().is_none_or(|it| !it.has_changed) {
            return Ok(());
        }
        if let Some(without) = &self.without {
            compare(&observe::surroundings(&self.with.state), &observe::surroundings(&without.state))?;
        }
        [Owner::Shop, Owner::Wiki].into_iter().try_for_each(|it| observe::confinement(&self.with.state, it))
    }

    async fn run(mut self, api: &Api, trace: &[Operation]) -> Result<(), String> {
        for operation in trace {
            self.step(api, operation).await?;
        }
        Ok(())
    }

    /// Describes a failing trace, without the operations that the failure does not need.
    async fn explain(&self, api: &Api, mut trace: Vec<Operation>, mut problem: String) -> String {
        for at in (0..trace.len()).rev() {
            let shorter = [&trace[..at], &trace[at + 1..]].concat();
            if let Err(remaining) = Box::pin(self.clone().run(api, &shorter)).await {
                (trace, problem) = (shorter, remaining);
            }
        }
        trace.iter().fold(problem, |text, operation| format!("{text}\n  {operation:.700}"))
    }
}

fn compare(with: &BTreeSet<String>, without: &BTreeSet<String>) -> Result<(), String> {
    let only = |one: &BTreeSet<String>, other| Vec::from_iter(one.difference(other).take(4).cloned());
    if with == without {
        return Ok(());
    }
    Err(format!("only with shop: {:?}\nonly without shop: {:?}", only(with, without), only(without, with)))
}

/// Divides `cases` among the CPUs. `check` returns a failing trace and its problem.
fn check_all(
    cases: RangeInclusive<u64>,
    check: impl AsyncFn(&Api, &Runs, u64) -> Result<(), (Vec<Operation>, String)> + Sync,
) {
    let threads = std::thread::available_parallelism().unwrap().get();
    let work = async |thread| {
        let (api, mut failures) = (Api::new(), Vec::new());
        let start = Runs { with: Cluster::new(&api).await, without: None };
        for case in cases.clone().skip(thread).step_by(threads) {
            if let Err((trace, problem)) = check(&api, &start, case).await {
                failures
                    .push(format!("case {case}: {}", Box::pin(start.explain(&api, trace, problem)).await));
            }
            if failures.len() == FAILURES_MAX {
                break;
            }
        }
        failures
    };
    let failures: Vec<String> = std::thread::scope(|scope| {
        let runtime =
            || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
        let (work, all) = (&work, 0..threads);
        let threads = all.map(|thread| scope.spawn(move || runtime().unwrap().block_on(work(thread))));
        Vec::from_iter(threads).into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

/// Checks all traces of `length` operations. Those with the same start share its execution.
fn check_exhaustively(alphabet: &[Operation], length: usize) {
    check_all(0..=alphabet.len() as u64 - 1, async |api, start, first| {
        let mut open = vec![(start.clone(), vec![&alphabet[first as usize]])];
        while let Some((mut runs, trace)) = open.pop() {
            let result = runs.step(api, trace[trace.len() - 1]).await;
            result.map_err(|problem| (trace.iter().copied().cloned().collect(), problem))?;
            let next = alphabet.iter().filter(|_| trace.len() < length);
            open.extend(next.map(|operation| (runs.clone(), [&trace[..], &[operation]].concat())));
        }
        Ok(())
    });
    println!("checked {} traces of {length} operations", alphabet.len().pow(length as u32));
}

fn check_randomly(seeds: RangeInclusive<u64>) {
    check_all(seeds.clone(), async |api, start, seed| {
        let (mut rng, mut runs, mut trace) = (StdRng::seed_from_u64(seed), start.clone(), Vec::new());
        let mut reads = operations::final_reads();
        while let Some(operation) = match trace.len() {
            ..RANDOM_LENGTH => Some(operations::random(&mut rng, &runs.with.state)),
            _ => reads.next(),
        } {
            let result = runs.step(api, &operation).await;
            trace.push(operation);
            result.map_err(|problem| (trace.clone(), problem))?;
        }
        Ok(())
    });
    println!("checked {} traces of {RANDOM_LENGTH} operations", seeds.count());
}

#[test]
fn tenant_does_not_interfere_in_any_trace_of_two_operations() {
    check_exhaustively(&operations::alphabet(), 2);
}

#[test]
fn tenant_does_not_interfere_in_any_trace_of_three_common_operations() {
    check_exhaustively(&operations::alphabet()[..operations::COMMON], 3);
}

#[test]
fn tenant_does_not_interfere_in_random_traces() {
    check_randomly(1..=12);
}

#[test]
fn tenant_does_not_interfere_with_hostname_of_removed_service() {
    check_all(0..=0, async |api, start, _| {
        let trace = operations::removal_of_slow_service();
        Box::pin(start.clone().run(api, &trace)).await.map_err(|problem| (trace.clone(), problem))
    });
}

#[test]
#[ignore = "long scenario"]
fn tenant_does_not_interfere_in_any_trace_of_three_operations() {
    check_exhaustively(&operations::alphabet(), 3);
}

/// `SHOAL_TENANT_SEEDS=FIRST-LAST` selects other traces.
#[test]
#[ignore = "long scenario"]
fn tenant_does_not_interfere_in_many_random_traces() {
    let seeds = std::env::var("SHOAL_TENANT_SEEDS").unwrap_or_else(|_| "1-100000".to_owned());
    let (first, last) = seeds.split_once('-').expect("SHOAL_TENANT_SEEDS should be FIRST-LAST");
    check_randomly(first.parse().unwrap()..=last.parse().unwrap());
}
