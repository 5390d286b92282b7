//! Runs that take backups, under the checker of their retention, and two clusters on one
//! repository. Run more seeds of the latter with `sim backups --seeds N`.

use std::path::Path;
use std::time::Duration;

use shoal_sim::hooks;
use shoal_sim::options::{Options, Profile};
use shoal_sim::report::trace::Trace;
use shoal_sim::runner::plan::Plan;
use shoal_sim::runner::run::{Verdict, run};
use shoal_sim::transport::fabric::Depth;

use crate::{sim, text};

/// Requires that the plan passes, and returns the number of snapshots that the cluster has deleted.
fn deleted_backups(plan: Plan) -> u64 {
    let seed = plan.options.seed;
    let report =
        hooks::pinned(seed, move || hooks::in_virtual_time(async { run(&plan, &Trace::new(false)).await }));
    let report = report.unwrap().unwrap();

    assert_eq!(report.verdict, Verdict::Passed, "seed {seed}");
    report.figures.iter().find(|(name, _)| *name == "deleted_backups").unwrap().1
}

/// Returns the options of the first seeds that take backups.
fn with_backups(profile: Profile) -> impl Iterator<Item = Options> {
    let options = move |seed| Options::generated(seed, profile, Depth::Fast, Duration::from_secs(40));
    (1..=20).map(options).filter(|options| options.backups)
}

#[test]
fn backups_expire_safely_after_failed_uploads_and_a_clock_jump() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("replays/backups-retention.json");
    assert!(deleted_backups(Plan::read(&file).unwrap()) > 0);
}

#[test]
#[ignore = "long simulation"]
fn ordinary_seeds_take_and_delete_backups() {
    for profile in [Profile::Volumes, Profile::Everything] {
        let deleted: u64 = with_backups(profile).take(2).map(Plan::generated).map(deleted_backups).sum();
        assert!(deleted > 0, "no seed of the profile {} has deleted a backup", profile.name());
    }
}

#[test]
fn two_clusters_on_one_repository_keep_every_acknowledged_row() {
    let output = sim(&["backups"]);
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
#[ignore = "long simulation"]
fn two_clusters_keep_every_acknowledged_row_with_all_labels_and_several_managers() {
    let output = sim(&["backups", "--seed", "2", "--seeds", "11"]);
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
fn checker_fails_without_the_ownership_check() {
    let output = text(&sim(&["backups", "--bug", "repository-writer-ignored"]));
    assert!(output.contains("its cluster is not the writer"), "{output}");
}

#[test]
fn departures_lose_no_row_without_confirmation() {
    let output = sim(&["departures", "--seeds", "4"]);
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
#[ignore = "long simulation"]
fn departure_that_skips_the_confirmation_is_found() {
    let output = sim(&["departures", "--seeds", "40", "--bug", "departure-skips-confirmation"]);
    assert_eq!(output.status.code(), Some(3), "{}", text(&output));
}
