//! Samples of stack releases.

use shoal_model::one_off::Overrides;
use shoal_model::release::{
    Condition, FailureCause, Origin, PathKind, ProjectSettings, Release, ReleaseFailure, ReleasePhase,
    ReleaseService, StepChange, StepKind, StepPhase, StepStatus,
};
use shoal_model::version::ShoalVersion;
use shoal_model::{
    Author, Digest, ImageCheck, ImageCheckResult, ImageUpdate, ImageUpdatePhase, ObjectId, ReleaseId,
    Service, TaskId, Timestamp,
};
use shoal_state::releases::{Progress, ReleaseRecord, ReleaseWrite, Releases};
use shoal_state::store::{Record, Write};
use shoal_wire::codec;

use crate::objects::service;

pub(crate) fn releases() -> Vec<u8> {
    let id = ReleaseId::from_u128(1);
    let web = ReleaseService {
        needs: [("db".into(), Condition::Healthy)].into(),
        pre_start: vec![Overrides { command: vec!["migrate".into()], ..Overrides::default() }],
        ..ReleaseService::new("web", service().id, service().spec)
    };
    let project = ProjectSettings {
        is_copy: true,
        paths: [("data".into(), PathKind::Volume)].into(),
        disposable_paths: Default::default(),
        routes: [("web".into(), "a.test:80".into())].into(),
        backups: [("db".into(), "daily".into())].into(),
        selection: [("env-file".into(), vec!["qa.env".into()])].into(),
    };
    let release = Release {
        project: Some(project.into()),
        request_id: Some(2),
        origin: Origin::Rollback { to: 3 },
        commit: Some("c".into()),
        source: Some("s".into()),
        ..Release::new(id, "shop", Author::Cluster, vec![web.clone()])
    };

    let cause = FailureCause::Migration("m".into());
    let progress = Progress {
        phase: Some(ReleasePhase::RollingBack),
        failure: Some(ReleaseFailure { service: "web".into(), cause, task: Some(TaskId::from_u128(4)) }),
        steps: vec![StepStatus::new("web", StepKind::PreStart(5), StepPhase::Failed, StepChange::Created)],
        ..Progress::of(&release)
    };

    let writes = [
        ReleaseWrite::Submit(release.clone()),
        ReleaseWrite::Progress(progress),
        ReleaseWrite::Cancel { id, by: Author::Cluster },
        ReleaseWrite::RemoveAll { stack: "shop".into() },
        ReleaseWrite::RemovePreview { stack: "shop-preview-a".into(), only_if_expired: true },
    ];
    let records = [
        ReleaseRecord::Service { stack: "shop".into(), service: web.into() },
        ReleaseRecord::Release {
            release: Box::new(Release { services: Vec::new(), ..release }),
            services: vec![0],
        },
    ];
    let all = (writes.map(Write::from), records.map(Record::Release), ObjectId::Release(id));
    codec::encode(&all, Releases::SINCE).unwrap()
}

pub(crate) fn image_updates() -> Vec<u8> {
    let (from, to) = (Digest([1; 32]), Digest([2; 32]));
    let update = ImageUpdate { tag: "a:1".into(), from, to, phase: ImageUpdatePhase::Failed("f".into()) };
    let check = ImageCheck { at: Timestamp(3), result: ImageCheckResult::Changed(update), tried: vec![to] };

    let all = (
        Service { image_check: Some(Box::new(check)), ..service() },
        Write::ImageCheck(service().id, None),
        ImageCheckResult::LookupFailed { cause: "c".into(), attempts: 4 },
        Origin::ImageUpdate { digest: to },
    );
    codec::encode(&all, Releases::SINCE).unwrap()
}

pub(crate) fn tolerated_exits() -> Vec<u8> {
    let web =
        ReleaseService { tolerates_exits: true, ..ReleaseService::new("web", service().id, service().spec) };
    codec::encode(&web, ShoalVersion::new(0, 5)).unwrap()
}

pub(crate) fn failed_preparation() -> Vec<u8> {
    codec::encode(&FailureCause::Preparation("a".into()), ShoalVersion::new(0, 5)).unwrap()
}
