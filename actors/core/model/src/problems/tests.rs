use std::collections::BTreeSet;
use std::path::Path;

use super::*;
use crate::objects::ContainerId;

#[test]
fn generated_problem_documentation_is_up_to_date() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference/problems.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&file, reference_page()).unwrap();
    }

    let is_current = std::fs::read_to_string(file).unwrap() == reference_page();
    assert!(is_current, "docs/reference/problems.md is stale: run this test with UPDATE_DOCS=1");
}

#[test]
fn kinds_have_unique_names_that_are_valid_in_labels() {
    for kind in ProblemKind::ALL {
        assert_eq!(ProblemKind::named(kind.name()), Some(*kind));
        assert!(kind.name().bytes().all(|it| it.is_ascii_lowercase() || it == b'-'), "{kind:?}");
    }
}

/// A changed key would resolve a stored notice during an upgrade, and announce it again.
#[test]
fn keys_match_those_that_version_0_3_has_stored() {
    use ProblemKind::*;

    let id = NodeId::from_u128(7).to_string();
    let zero = ServiceId::default().to_string();
    let cluster = Subject::Cluster;
    let node = Subject::Node { name: "h1".into(), id: NodeId::from_u128(7) };
    let service = Subject::Service { name: "web".into(), id: ServiceId::from_u128(7) };
    let container = Subject::Container { name: "box".into(), id: ContainerId::from_u128(7) };
    let volumes = Subject::Volumes { names: ["a".into(), "b".into()].into(), service: None };
    let certificate = Subject::Certificate { name: "example.org".into(), service: None };

    let keys: &[(&[ProblemKind], &Subject, &str)] = &[
        (&[NoLeader], &cluster, "leader"),
        (&[StateBudget], &cluster, "state-budget"),
        (&[UserExpiring], &cluster, "users"),
        (&[NotificationFailed], &cluster, "notify-x"),
        (&[NodeDown, NodeNotReady, NodeDisconnected, NodeUnknown], &node, "ID"),
        (&[NodePaused, DiskFull], &node, "ID-full"),
        (&[DiskFilling], &node, "ID-disk"),
        (&[LogsFailed], &node, "ID-logs"),
        (&[IngressPortUnavailable], &node, "ID-ingress"),
        (&[ServiceDown, ServiceDegraded, ServiceStarting, VolumeUnavailable, JobFailed], &service, "ID"),
        (&[UpdateFailed, UpdateRolledBack], &service, "ID-update"),
        (&[PortUnavailable], &service, "ID-ports"),
        (&[MemoryGrowing], &service, "x-memory"),
        (&[RestartLoop], &service, "ID-restarts"),
        (&[ConnectionsRefused], &service, "ID-refused"),
        (&[ContainerWaiting], &container, "ID"),
        (&[RouteInvalid], &service, "ID-route-x"),
        (&[RouteInvalid], &cluster, "ZERO-route-x"),
        (&[CertificateFailing], &certificate, "certificate-example.org"),
        (&[VolumeUnsupported], &volumes, "volume-a-unsupported"),
        (&[VolumeBackupFailing], &volumes, "volume-a-backup"),
        (&[ReplicaFailing], &volumes, "volume-a-replica-x"),
        (&[ReplicaImageMissing], &volumes, "volume-a-images-x"),
        (&[ReplicasMissing], &volumes, "volume-a-replicas"),
        (&[PromotionBlocked], &volumes, "volume-a-promotion"),
        (&[TakeoverFailed], &volumes, "volume-a-takeover"),
        (&[UploadFailing], &cluster, "volume--upload"),
        (&[VerificationFailing], &cluster, "volume--verification"),
    ];

    for (kinds, subject, key) in keys {
        for kind in *kinds {
            let problem = Problem::new(*kind, (*subject).clone(), "").with_instance("x");
            assert_eq!(problem.key(), key.replace("ID", &id).replace("ZERO", &zero), "{kind:?}");
        }
    }

    let listed: BTreeSet<_> = keys.iter().flat_map(|(kinds, ..)| *kinds).collect();
    let released = ProblemKind::ALL.iter().filter(|kind| kind.declaration().released_key.is_some());
    assert_eq!(listed, released.collect(), "a new kind must not have a released key");
}

#[test]
fn key_of_a_new_kind_has_its_name_subject_and_instance() {
    let id = NodeId::from_u128(7);
    let node = Subject::Node { name: "h1".into(), id };
    assert_eq!(Problem::new(ProblemKind::BackupFailed, node, "").key(), format!("backup-failed-{id}"));

    let peer = Problem::new(ProblemKind::PeerUnreachable, Subject::Cluster, "").with_instance("east");
    assert_eq!(peer.key(), "peer-unreachable-east");
}

#[test]
fn key_names_a_reporter_only_for_the_kinds_that_nodes_report() {
    let id = NodeId::from_u128(7);
    let id_text = id.to_string();

    for kind in ProblemKind::ALL {
        let key = Problem::new(*kind, Subject::Node { name: "h1".into(), id }, "").key();
        let expected = (kind.declaration().source == Source::Node).then_some(id_text.as_str());
        assert_eq!(Problem::reporter_in(&key), expected, "{kind:?}");
    }
}

/// The tests of the outputs inject their problems, so they would pass for a kind that never occurs.
#[test]
fn every_kind_has_a_detector() {
    const DIRECTORIES: [&str; 3] = ["agent/src/problems", "control/src/problems", "state/src/protection"];
    const FILES: [&str; 3] =
        ["model/src/host.rs", "state/src/ingress/certificates.rs", "../../bin/api/src/handlers/doctor.rs"];

    let core = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut detectors = Vec::from(FILES.map(|file| core.join(file)));
    for directory in DIRECTORIES {
        let files = std::fs::read_dir(core.join(directory)).unwrap().map(|entry| entry.unwrap().path());
        detectors.extend(files.filter(|file| file.is_file() && !file.ends_with("tests.rs")));
    }

    let mut raised = BTreeSet::new();
    for path in detectors {
        let text = std::fs::read_to_string(path).unwrap();
        let code = text.split("#[cfg(test)]").next().unwrap();

        for rest in code.split("ProblemKind::").skip(1) {
            raised.insert(String::from_iter(rest.chars().take_while(char::is_ascii_alphanumeric)));
        }
    }

    let missing =
        Vec::from_iter(ProblemKind::ALL.iter().filter(|kind| !raised.contains(&format!("{kind:?}"))));
    assert!(missing.is_empty(), "no detector raises {missing:?}");
}

#[test]
fn remedy_names_the_subject_and_further_objects() {
    let subject = Subject::Service { name: "SERVICE_db".into(), id: ServiceId::default() };
    let problem = Problem::new(ProblemKind::OutOfMemory, subject, "")
        .with_remedy("Run `scale SERVICE=2` and `inspect VOLUME`, with SIZE");
    assert_eq!(problem.unfilled_placeholder(), Some("VOLUME"));

    let problem = problem.naming("VOLUME", "data");
    assert_eq!(problem.remedy(), "Run `scale SERVICE_db=2` and `inspect data`, with SIZE");
    assert_eq!(problem.unfilled_placeholder(), None);
}
