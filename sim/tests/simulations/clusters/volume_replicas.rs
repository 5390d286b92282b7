//! Fails and partitions the nodes of a replicated volume, while an application writes to it.

use std::cell::RefCell;

use rand::{RngExt as _, SeedableRng as _};
use shoal_actors::api::BackupApi as _;
use shoal_model::VolumeStamp;
use shoal_sim::checkers::VolumeRows;
use shoal_sim::engine::containers::Engine;
use shoal_state::backup::{BackupKey, BackupWrite};
use shoal_state::protection::{Destination, ProtectionChange, ProtectionWrite, promote, promotion};

use super::volume_moves::{SOURCE, TICK, VOLUME, database, id_of, propose, state_of, until};
use super::*;

const INTERVAL: Duration = Duration::from_secs(5);
const MAX_AGE: Duration = Duration::from_secs(20);
/// A source that is cut off writes until its lease of 15 s and its grace period have passed.
const LOSS_MAX: Duration = Duration::from_secs(20 + 15 + 10);
const LABELS: [(&str, &str); 4] = [
    ("volume.replicas", "2"),
    ("volume.replicas.interval", "5s"),
    ("failure.at-most-one", "true"),
    ("volume.replicas.promote-max-age", "20s"),
];

fn complete_replicas(state: &State) -> usize {
    state.protection().of(VOLUME).replicas.values().filter(|replica| replica.point.is_some()).count()
}

fn writer(world: &World) -> Option<usize> {
    world.hosts.iter().position(|host| host.engine.users_of(VOLUME) > 0).map(|position| position + 1)
}

async fn inject(world: &mut World, fault: Fault, seconds: u64) {
    let scheduled = ScheduledFault { at: Duration::ZERO, duration: Duration::from_secs(seconds), fault };
    world.options.chaos = scheduled.duration;
    world.run_scenario(&[scheduled], Instant::now(), &Cell::new(false)).await.unwrap();
}

/// Runs `scenario` once the replicas exist. Afterwards, the volume must have one writer and its
/// replicas again, and each former source must keep its rows under another name. Returns their
/// number.
fn simulate(
    labels: &'static [(&str, &str)],
    scenario: impl AsyncFnOnce(&mut World) + Send + 'static,
) -> usize {
    run(async move || {
        let mut world = database(labels).await;
        let (nodes, engines) =
            (world.nodes.clone(), Vec::from_iter(world.hosts.iter().map(|host| host.engine.clone())));
        let rows =
            RefCell::new(VolumeRows::new(VOLUME).allowing_promotion(LOSS_MAX.div_duration_f64(TICK) as u64));
        let application = async {
            loop {
                let written = rows.borrow_mut().write(&engines);
                if let Err(violation) = written {
                    return violation;
                }
                sleep(TICK).await;
            }
        };
        let faults = async {
            until("the replicas should be complete", &nodes, |state| complete_replicas(state) == 2).await;
            sleep(INTERVAL).await;
            scenario(&mut world).await;
            let row = rows.borrow().acknowledged;
            let is_current = |engine: &&Engine| engine.volumes.replicated_row(VOLUME) > Some(row);
            until("the replicas should follow", &nodes, |_| engines.iter().filter(is_current).count() >= 2)
                .await;
            let has_one_copy = |state: &State| state.volume(VOLUME).is_some_and(|it| it.copies.len() == 1);
            until("the old copies should be renamed", &nodes, has_one_copy).await;
        };
        tokio::select! {
            biased;
            violation = application => panic!("{violation}"),
            () = Box::pin(faults) => {}
        }
        let superseded = rows.into_inner().superseded;
        for (host, row) in &superseded {
            let volumes = &engines[host - 1].volumes;
            assert!(
                volumes
                    .list()
                    .keys()
                    .any(|name| name.contains(".replaced-") && volumes.last_row(name) == *row)
            );
        }
        world.end().await.unwrap();
        superseded.len()
    })
}

#[test]
fn replica_takes_over_from_a_source_that_is_cut_off() {
    let promotions = simulate(&LABELS, async |world| {
        inject(world, Fault::Unplug(SOURCE), 45).await;
        assert!(writer(world).is_some_and(|host| host != SOURCE));
    });
    assert_eq!(promotions, 1);
}

#[test]
fn failed_promotion_restarts_the_task_on_its_previous_data() {
    let promotions = simulate(&LABELS[..2], async |world| {
        let state = state_of(&world.nodes);
        let step = promote(&state, &promotion(&state, VOLUME, None, true).unwrap(), clock()());
        assert!(propose(world, step.writes).await);
        world.hosts.iter().for_each(|host| host.engine.volumes.set_full(true));

        let is_reverted = |state: &State| state.protection().of(VOLUME).reverted.is_some();
        until("the promotion should be reverted", &world.nodes, is_reverted).await;
        world.hosts.iter().for_each(|host| host.engine.volumes.set_full(false));

        until("the revert should end", &world.nodes, |it| it.protection().takeover(VOLUME).is_none()).await;
        until("the task should restart", &world.nodes, |_| writer(world) == Some(SOURCE)).await;
    });
    assert_eq!(promotions, 0);
}

#[test]
#[ignore = "long simulation"]
fn replica_is_promoted_only_on_request_by_default() {
    let promotions = simulate(&LABELS[..3], async |world| {
        world.hosts[SOURCE - 1].kill().await;
        world.hosts[SOURCE - 1].engine.reboot();
        sleep(MAX_AGE * 4).await;
        let state = state_of(&world.nodes);
        let stamp = |state: &State| {
            state.volume_pin(VOLUME, "db").unwrap().claim.stamp.map(|it: VolumeStamp| it.generation)
        };
        assert_eq!(stamp(&state), Some(0));
        let step = promote(&state, &promotion(&state, VOLUME, None, false).unwrap(), clock()());
        assert!(propose(world, step.writes).await);
        until("the task should start", &world.nodes, |_| writer(world).is_some_and(|host| host != SOURCE))
            .await;
        world.hosts[SOURCE - 1].start().await.unwrap();
    });
    assert_eq!(promotions, 1);
}

#[test]
#[ignore = "long simulation"]
fn replicas_keep_the_rows_under_random_faults() {
    let seeds = std::env::var("SIM_SEEDS").map_or(3, |count| count.parse().unwrap());
    let simulate_seed = |seed: u64| {
        simulate(&LABELS, async move |world| {
            let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(seed);
            for _ in 0..4 {
                let host =
                    [writer(world), leader(world), Some(rng.random_range(1..=5))][rng.random_range(0..3)];
                let faults: [fn(usize) -> Fault; 3] = [Fault::Unplug, Fault::Unplug, Fault::EngineCrash];
                let fault = faults[rng.random_range(0..faults.len())](host.unwrap_or(SOURCE));
                println!("seed {seed}: {fault:?}");
                inject(world, fault, [3, 20, 33, 45][rng.random_range(0..4)]).await;
                sleep(Duration::from_millis(rng.random_range(0..8000))).await;
            }
        })
    };
    assert!((0..seeds).map(simulate_seed).sum::<usize>() > 0);
}

#[test]
fn backup_succeeds_while_the_standby_cannot_reach_the_source() {
    back_up_despite(async |world, standby| {
        inject(world, Fault::Sever(SOURCE, standby), 40).await;
    });
}

#[test]
fn backup_succeeds_while_the_standby_blames_the_source() {
    back_up_despite(async |world, standby| {
        world.hosts[standby - 1].engine.volumes.blame_source(true);
        sleep(Duration::from_secs(40)).await;
        world.hosts[standby - 1].engine.volumes.blame_source(false);
    });
}

/// Requires a backup from a local copy while `fault` runs, which gets the standby's host.
fn back_up_despite(fault: impl AsyncFnOnce(&mut World, usize) + Send + 'static) {
    run(async move || {
        let standby = 5;
        let mut world = database(&[("volume.backup", "daily")]).await;
        let nodes = world.nodes.clone();
        let state = state_of(&nodes);
        let service = state.service_named("db").unwrap();
        let mut spec = service.spec.clone();
        spec.labels.insert("shoal.volume.replicas".into(), "1".into());
        let replica = ProtectionChange::ResetReplica(id_of(&state, standby)).of(VOLUME);
        assert!(propose(&world, vec![Write::ServiceSpec(service.id, spec), replica]).await);
        until("the replica should be complete", &nodes, |state| complete_replicas(state) == 1).await;

        let key = BackupKey([1; 32]);
        let destination = Destination { url: "/backups".into(), ..Destination::default() };
        let manager = world.hosts[leader(&world).unwrap() - 1].node().unwrap();
        manager.check_destination(destination.clone(), key.clone()).await.unwrap();
        let writes = vec![
            Write::Backup(Box::new(BackupWrite::Key { key: key.clone(), replaces: true })),
            ProtectionWrite::SetDestination { destination, key, verify_interval: MAX_AGE }.into(),
        ];
        assert!(propose(&world, writes).await);

        let backed_up = until("the volume should be backed up from a local copy", &nodes, |state| {
            state.protection().of(VOLUME).last_snapshot.is_some() && complete_replicas(state) == 2
        });
        tokio::join!(Box::pin(fault(&mut world, standby)), backed_up);
        until("the local copy should be removed", &nodes, |state| complete_replicas(state) == 1).await;
    });
}
