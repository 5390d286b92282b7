//! Replicates, promotes, backs up and restores real databases.

mod backups;
mod drills;
mod images;
mod mounts;
mod replicas;
mod restores;
mod store;

use anyhow::{Result, ensure};
use shoal_tests::cluster::Cluster;
use shoal_tests::runner::Scenario;

use super::{ensure_contains, ours};

/// The scenarios with backups run alone, because restic yields to the daemons of other labs.
pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("recovery_points_are_consistent_only_with_the_pause", replicas::consistency).alone().core(),
    ours("backup_passes_a_drill_and_its_stack_is_deleted", drills::drill_and_removal).alone().long(),
    ours("cluster_certificate_and_database_return_from_a_bucket", backups::total_loss).alone().core(),
    ours("directory_and_anonymous_volume_are_restored_and_moved", mounts::restore_and_move).alone(),
    ours("backup_is_queried_and_its_restore_is_undone", restores::look_restore_and_undo).alone(),
    ours("database_is_promoted_after_its_host_is_destroyed", replicas::automatic_promotion).light().long(),
    ours("engine_moves_to_a_store_and_does_not_start_without_it", store::under_systemd).light().long(),
    ours("replica_can_be_promoted_after_a_crash_in_any_phase", replicas::crashes).long(),
    ours("pause_ends_without_the_daemon_and_spares_health_checks", replicas::pauses).light().long(),
    ours("replica_survives_pruning_and_a_full_disk_and_speeds_up_a_drain", replicas::storage).light().long(),
    ours("backups_expire_are_verified_and_restore_over_sftp", backups::sftp).alone().long(),
    ours("image_is_backed_up_after_its_release_and_expires", images::life_cycle).alone().long(),
];

/// Requires that `shoal` on h1 fails with this text.
fn ensure_fails(cluster: &Cluster<'_>, args: &str, expected: &str) -> Result<()> {
    let output = cluster.try_shoal(1, &Vec::from_iter(args.split_whitespace()))?;
    ensure!(!output.ok(), "shoal {args} succeeded: {}", output.text());
    ensure_contains(&output.text(), expected)
}
