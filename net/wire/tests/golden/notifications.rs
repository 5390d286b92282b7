//! Samples of notifications, problem reports and log searches.

use shoal_agent::logs::{LogBatch, LogLine, LogQuery, LogSource, LogStream, TenantLogs};
use shoal_state::notifications::{Subject, *};

use super::*;

pub(crate) fn notifications() -> Vec<u8> {
    let email = Channel::Email { from: "f".into(), to: vec!["t".into()] };
    let target = Target {
        name: "ops".into(),
        channel: email,
        url: Secret(vec![1]),
        secret: Secret(vec![2]),
        gets_all: true,
        stacks: vec!["shop".into()],
        services: vec!["web".into()],
        dashboard: "d".into(),
    };
    let notice = Notice {
        key: "k".into(),
        occurrence: "o".into(),
        level: Level::Warning,
        subject: Subject::Service("web".into(), "shop".into()),
        text: "t".into(),
        at: Timestamp(3),
        task: Some(TaskId::from_u128(4)),
    };
    let outbox = Outbox {
        id: 1,
        created_at: Timestamp(2),
        scanned: 3,
        open: [("k".into(), Arc::new(notice.clone()))].into(),
        queue: [(5, Arc::new(notice.clone()))].into(),
        last: 5,
        delivered: 4,
        delivered_at: Some(Timestamp(6)),
        error: Some("e".into()),
    };
    let changes = [
        OutboxChange::Enqueue { after: 1, scanned: 2, notices: vec![notice] },
        OutboxChange::Delivered(3),
        OutboxChange::Failed("e".into()),
        OutboxChange::Remove,
    ];
    let writes = [
        NotificationWrite::AddTarget(target.clone()),
        NotificationWrite::RemoveTarget("ops".into()),
        NotificationWrite::AddOutbox("ops".into()),
    ];
    let changes = changes.map(|change| NotificationWrite::Outbox("ops".into(), 1, change));
    let records =
        [NotificationRecord::Target(target.into()), NotificationRecord::Outbox("ops".into(), outbox.into())];
    let variants = (
        [Channel::Webhook, Channel::Slack, Channel::Ntfy, Channel::Heartbeat],
        [Level::Critical, Level::Resolved, Level::Info],
        [Subject::Cluster, Subject::Node("n".into()), Subject::Container("c".into())],
        ApplyError::TargetConflict("e".into()),
        Record::Revision(ServiceId::from_u128(1), 2, Arc::default()),
    );
    bytes(&(writes.map(Write::from), changes, records.map(Record::Notification), variants))
}

pub(crate) fn problem_report() -> Vec<u8> {
    let problem =
        ReportedProblem { kind: "k".into(), instance: "i".into(), is_critical: true, cause: "c".into() };
    bytes(&ProblemReport { problems: vec![problem] })
}

pub(crate) fn log_search() -> Vec<u8> {
    let (task, service) = (TaskId::from_u128(1), ServiceId::from_u128(2));
    let query = LogQuery {
        stack: Some("shop".into()),
        services: ["web".into()].into(),
        service_id: Some(service),
        task: Some("web.1".into()),
        excluded_tasks: [task].into(),
        excluded_streams: LogStream::ALL.into(),
        tenant: Some(TenantLogs {
            name: "t".into(),
            created_at: Timestamp(7),
            services: [service].into(),
            others: Vec::new(),
        }),
        since: 3,
        until: Some(4),
        text: "a".into(),
        regex: "b".into(),
        newest_first: true,
    };
    let [service_name, name, stack, tenant] = ["web", "web.1", "shop", "t"].map(String::from);
    let sources =
        vec![LogSource { task, service, service_name, name, stack, tenant, tenant_created_at: Timestamp(7) }];
    let lines = vec![(0, LogLine { at: 5, stream: LogStream::Stderr, text: "c".into() })];
    bytes(&(query, [Ok(LogBatch { sources, lines, progress: 6 }), Err("e")]))
}
