//! Runs the transport test suite of `shoal-net` over the simulated transports.
#![allow(clippy::unwrap_used)]

#[path = "../../net/tests/suite/mod.rs"]
mod suite;
#[path = "../../net/tests/support/mod.rs"]
mod support;

use std::any::Any;
use std::net::SocketAddr;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use shoal_model::time_scale::TimeScale;
use shoal_model::{BoxFuture, Timestamp};
use shoal_net::Wire;
use shoal_sim::address::address;
use shoal_sim::hooks;
use shoal_sim::report::trace::Trace;
use shoal_sim::transport::fabric::{Depth, Fabric};
use shoal_sim::transport::network_faults::NetworkConditions;
use support::{Join, NOW, TestNetwork};

/// Number of runs per case, each with different latencies.
const SEEDS: u64 = 5;

struct Simulated {
    fabric: Fabric,
    hosts: AtomicUsize,
}

impl Simulated {
    fn next(&self) -> SocketAddr {
        address(self.hosts.fetch_add(1, Ordering::Relaxed))
    }
}

impl TestNetwork for Simulated {
    fn wire(&self, at: Option<SocketAddr>) -> Wire {
        let at = at.unwrap_or_else(|| self.next());
        self.fabric.bind(at, Arc::new(|| Timestamp(NOW)), [1; 32])
    }

    fn killed(&self, at: SocketAddr, held: Box<dyn Any>) -> BoxFuture<'_, ()> {
        self.fabric.unbind(at);
        drop(held);
        Box::pin(async {})
    }

    fn blackhole_addr(&self) -> SocketAddr {
        self.next()
    }

    fn membership(&self) -> Option<Join> {
        let Fabric::Fast(_, members) = self.fabric.clone() else { return None };
        Some(Arc::new(move |config| members.join(&config)))
    }
}

fn run<F: Future<Output = ()> + 'static>(depth: Depth, case: fn(Arc<dyn TestNetwork>) -> F) {
    run_on(depth, move |test_net| case(test_net));
}

fn run_on<F: Future<Output = ()> + 'static>(
    depth: Depth,
    case: impl Fn(Arc<Simulated>) -> F + Copy + Send + 'static,
) {
    for seed in 1..=SEEDS {
        let ran = hooks::pinned(seed, move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
            runtime.unwrap().block_on(async {
                hooks::start_clock();
                let fabric = Fabric::new(depth, seed, TimeScale::DEFAULT, Trace::new(false));
                case(Arc::new(Simulated { fabric, hosts: AtomicUsize::new(1) })).await;
            });
        });
        if let Err(panic) = ran {
            eprintln!("the test failed with seed {seed}");
            resume_unwind(panic);
        }
    }
}

mod fast {
    use super::*;

    fn run<F: Future<Output = ()> + 'static>(case: fn(Arc<dyn TestNetwork>) -> F) {
        super::run(Depth::Fast, case);
    }

    suite::cases!(run);
}

mod full {
    use super::*;

    fn run<F: Future<Output = ()> + 'static>(case: fn(Arc<dyn TestNetwork>) -> F) {
        super::run(Depth::Full, case);
    }

    suite::cases!(run);

    #[test]
    fn members_reconnect_after_long_partition() {
        run_on(Depth::Full, |test_net| {
            let fabric = test_net.fabric.clone();
            let separate = move |apart| {
                fabric.set_conditions(NetworkConditions {
                    loss: f64::from(u8::from(apart)),
                    ..NetworkConditions::default()
                });
            };
            suite::members::members_reconnect_after_long_partition(test_net, separate)
        });
    }
}
