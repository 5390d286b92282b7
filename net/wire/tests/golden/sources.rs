//! The records of Git sources.

use shoal_model::{NodeId, Timestamp};
use shoal_state::sources::{Branches, CommitResult, Source, SourceStatus, SourceWrite, Sources};
use shoal_state::store::{Expect, Record, Write};
use shoal_wire::codec;

pub(crate) fn sources() -> Vec<u8> {
    let result = CommitResult { commit: "ab".into(), error: Some("e".into()) };
    let branches = Branches::from([("main".to_owned(), result)]);
    let source = Source {
        stack: "shop".into(),
        url: "u".into(),
        branch: "main".into(),
        is_previews: true,
        is_check: false,
        is_administrator: true,
        build_node: Some(NodeId::from_u128(1)),
        webhook_host: Some("h".into()),
        token: [2; 32],
        status: SourceStatus {
            generation: 3,
            created_at: Timestamp(4),
            is_suspended: true,
            polled_at: Some(Timestamp(5)),
            error: Some("f".into()),
            branches: branches.clone(),
        },
    };
    let writes = [
        SourceWrite::Put(Box::new(source.clone())),
        SourceWrite::Remove { name: "a".into() },
        SourceWrite::Resume { name: "b".into() },
        SourceWrite::Report { name: "c".into(), generation: 6, error: None, branches: Some(branches) },
    ];

    let expect = Expect::LatestRelease { stack: "shop".into(), number: 7 };
    codec::encode(&(writes.map(Write::from), Record::Source(source.into()), expect), Sources::SINCE).unwrap()
}
