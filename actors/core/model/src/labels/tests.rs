use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;

use super::{
    DRAIN, Entry, Labels, PRIORITY, PreviewRule, REGISTRY, ReaderRule, Rules, SHM_SIZE, Scope,
    ServiceSettings, StepSize, TenantRule, UPDATE_CANARY, UPDATE_WATCH, reference_page, validate_cluster,
    validate_node,
};
use crate::objects::{EndpointSpec, ServiceMode, ServiceSpec};

fn labels(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn spec(pairs: &[(&str, &str)]) -> ServiceSpec {
    ServiceSpec {
        name: "web".into(),
        labels: labels(pairs),
        mode: ServiceMode::Replicated { replicas: 1 },
        task: Arc::default(),
        update: None,
        rollback: None,
        endpoint: EndpointSpec::default(),
    }
}

#[test]
fn generated_label_documentation_is_up_to_date() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference/labels.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&file, reference_page()).unwrap();
    }
    let is_current = std::fs::read_to_string(file).unwrap() == reference_page();
    assert!(is_current, "docs/reference/labels.md is stale: run this test with UPDATE_DOCS=1");
}

#[test]
fn label_defaults_are_valid_and_keys_are_unique_per_scope() {
    for entry in REGISTRY {
        assert!(entry.default.is_empty() || (entry.check)(entry.default).is_ok(), "{}", entry.key);
        let shares_scope = |other: &&Entry| other.scopes.iter().any(|scope| entry.scopes.contains(scope));
        assert_eq!(REGISTRY.iter().filter(shares_scope).filter(|it| it.matches(entry.key)).count(), 1);
    }
    assert_eq!(Entry::settable(Scope::Container).count(), 7);
}

#[test]
fn error_for_unknown_service_label_suggests_a_fix() {
    for (key, hint) in [
        ("shoal.scael", "did you mean shoal.scale?"),
        ("shoal.cron", "did you mean shoal.schedule?"),
        ("shoal.privileged", "this is a container label"),
        ("shoal.scale.cpus", "did you mean shoal.scale.cpu?"),
        ("shoal.update.canery", "did you mean shoal.update.canary?"),
        ("shoal.heal.cpu", "expected one of shoal.heal.memory, shoal.heal.errors, shoal.heal.webhook"),
        ("shoal.allow", "only supported on the cluster"),
        ("shoal.owner", "run `shoal labels`"),
    ] {
        let error = ServiceSettings::parse(&spec(&[(key, "1")])).unwrap_err();
        assert!(error.label == key && error.problem.contains(hint), "{error}");
    }
}

#[test]
fn node_label_typo_is_rejected_but_unrelated_key_is_accepted() {
    let error = validate_node(&labels(&[("shoal.heal.dsk", "90%")])).unwrap_err();
    assert_eq!(error.problem, "unknown label: did you mean shoal.heal.disk?");
    assert_eq!(
        validate_node(&labels(&[("shoal.zone", "a"), ("shoal.priority", "x"), ("shoal.paused", "disk")])),
        Ok(())
    );
}

#[test]
fn unchanged_invalid_cluster_label_is_accepted() {
    let invalid = labels(&[("shoal.allow", "pid,gpu")]);
    assert!(validate_cluster(&invalid, &Labels::new()).unwrap_err().problem.contains("\"gpu\""));
    assert_eq!(validate_cluster(&invalid, &invalid), Ok(()));
    assert_eq!(validate_cluster(&labels(&[("shoal.allow", "")]), &invalid), Ok(()));
}

#[test]
fn invalid_stored_label_does_not_affect_other_settings() {
    let spec = spec(&[
        ("shoal.balance", "local"),
        ("shoal.drain", "soon"),
        ("shoal.heal.memory", "90%"),
        ("shoal.heal.webhook", "https://pager/alerts"),
        ("shoal.priority", "7"),
        ("shoal.progress-deadline", "0"),
        ("shoal.schedule", "never"),
    ]);
    let settings = spec.settings();
    assert_eq!((settings.heal_memory(), settings.webhook().as_deref()), (None, Some("https://pager/alerts")));
    assert_eq!((settings.priority(), settings.progress_deadline()), (7, Duration::from_secs(600)));
    assert!(settings.job().is_err());
}

#[test]
fn priority_label_must_be_integer_in_range() {
    assert_eq!((PRIORITY.parse("-5"), PRIORITY.parse("1000")), (Ok(-5), Ok(1000)));
    assert_eq!(spec(&[]).settings().priority(), 0);
    for text in ["", "high", "1001", "1.5"] {
        assert_eq!(PRIORITY.parse(text).unwrap_err().label, PRIORITY.key, "{text:?}");
    }
}

#[test]
fn duration_and_step_labels_accept_units_fractions_and_spaces() {
    for (text, seconds) in [("1m30s", 90), ("90", 90), ("1.5m", 90), ("2000ms", 2)] {
        assert_eq!(DRAIN.parse(text), Ok(Duration::from_secs(seconds)), "{text}");
    }
    assert!(DRAIN.parse("1.5x").is_err());
    assert_eq!(UPDATE_WATCH.parse("500ms"), Ok(Duration::from_millis(500)));
    assert_eq!(UPDATE_CANARY.parse("1, 25 %"), Ok(vec![StepSize::Tasks(1), StepSize::Percent(25)]));
}

#[test]
fn size_label_accepts_units_and_fractions() {
    for (text, bytes) in [("64MB", 64 << 20), ("1.5g", 3 << 29), ("1MiB", 1 << 20)] {
        assert_eq!(SHM_SIZE.parse(text), Ok(bytes));
    }
}

proptest! {
    #[test]
    fn label_value_parsers_never_panic(text in "\\PC*|[0-9.%,+ hmsµkgb]{0,24}") {
        for entry in REGISTRY {
            let _ = (entry.check)(&text);
        }
    }
}

#[test]
fn gateway_subnets_are_exact_ipv4_ranges() {
    assert_eq!(super::GATEWAY.parse("10.63.0.0/24, 0.0.0.0/0").unwrap().len(), 2);

    for text in ["", "true", "10.63.0.9", "10.63.0.9/2", "fd00::/8"] {
        assert!(super::GATEWAY.parse(text).is_err(), "{text}");
    }
}

/// Returns the keys of the service labels that have a rule, without their common prefix. Omits those
/// that the version gate keeps from a manager of 0.4.
fn keys_with(has_rule: impl Fn(Rules) -> bool) -> String {
    let is_known = |rules: Rules| match rules.readers {
        ReaderRule::Any => true,
        ReaderRule::Managers(since) | ReaderRule::Nodes(since) => {
            since <= crate::version::ShoalVersion::new(0, 4)
        }
    };
    let entries = REGISTRY.iter().filter(|entry| entry.rules.is_some_and(|it| is_known(it) && has_rule(it)));
    let mut keys = Vec::from_iter(entries.map(|entry| entry.key.trim_start_matches("shoal.")));

    keys.sort_unstable();
    keys.join(" ")
}

/// Managers of two versions would diverge if they accepted different services.
#[test]
fn rules_that_the_state_machine_uses_are_those_of_0_4() {
    assert_eq!(
        keys_with(|rules| rules.tenants == TenantRule::Allow),
        "balance dns.own-address drain drain.delay failover failure.at-most-one failure.delay \
         heal.errors heal.memory image.update image.update.schedule job.deadline job.rerun \
         migrate.constraint placement.affinity placement.constraint placement.strategy progress-deadline \
         proxy-protocol rebalance route route.max-body route.middlewares route.preview route.rate-limit \
         route.sticky scale scale.connections scale.cpu scale.hold scale.latency scale.memory \
         scale.requests schedule schedule.late schedule.overlap schedule.zone silence update.canary \
         update.keep update.promotion update.strategy update.watch volume.after volume.backup \
         volume.before volume.command-timeout volume.disposable volume.pause volume.replicas \
         volume.replicas.interval volume.replicas.promote-max-age volume.single-host"
    );
    assert_eq!(keys_with(|rules| rules.tenants == TenantRule::Forbid), "gateway");
    assert_eq!(
        keys_with(|rules| rules.previews == PreviewRule::Forbid),
        "image.update image.update.schedule publish. schedule schedule.late schedule.overlap schedule.zone \
         volume.backup volume.backup.keep volume.drill volume.drill.command volume.drill.timeout \
         volume.replicas volume.replicas.interval volume.replicas.promote-max-age"
    );
    assert_eq!(
        keys_with(|rules| rules.readers != ReaderRule::Any),
        "dns.own-address gateway image.update placement.constraint route.max-body route.rate-limit \
         route.servers volume.single-host"
    );
}
