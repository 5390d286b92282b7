//! Measures how long a root CA rotation takes in a simulated cluster.

use std::time::Duration;

use anyhow::Context as _;
use shoal_actors::api::NodeApi as _;
use shoal_model::RotationStage;
use shoal_net::pki::next_root::next_root;
use shoal_state::store::{Command, Write};
use tokio::time::{Instant, sleep, timeout};

use crate::hooks::{clock, real_elapsed};
use crate::options::{Options, Profile};
use crate::report::trace::Trace;
use crate::transport::fabric::Depth;
use crate::world::World;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(600);

/// Rotates the root CA once. Returns the virtual and real time until no node trusts the old root.
///
/// # Errors
/// Returns an error if the cluster cannot be formed or the rotation exceeds ten virtual minutes.
pub async fn run(nodes: usize, depth: Depth) -> anyhow::Result<(Duration, Duration)> {
    let calm = Options::generated(1, Profile::Calm, depth, Duration::ZERO);
    let options = Options { hosts: nodes, managers: nodes.min(3), cert_life: 24 * TIMEOUT * 6, ..calm };
    let mut world = World::new(options, Trace::new(false));
    world.form().await?;
    let node = world.hosts[0].node().context("h1 is not running")?.clone();
    let state = node.state()?;
    let cluster = state.cluster().context("the cluster is not initialized")?;
    let change = next_root(&cluster.root_ca, cluster.id, None, clock()(), 0)?;
    let (started_at, real_start) = (Instant::now(), real_elapsed());
    let writes = vec![Write::RootRotate(Box::new(change))];
    node.propose(Command { at: clock()(), writes, ..Command::default() }).await?;
    let is_over = async {
        let stage = || Some(node.state().ok()?.root_rotation()?.stage());
        while stage() != Some(RotationStage::Finished) {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(TIMEOUT, is_over).await.context("the CA rotation did not complete")?;
    let took = (started_at.elapsed(), real_elapsed() - real_start);
    world.end().await?;
    Ok(took)
}
