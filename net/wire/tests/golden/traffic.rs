//! The connections and paths that nodes report on request.

use shoal_agent::traffic::{
    Destination, FlowCounts, PathCounts, PathLabel, TaskFlows, TrafficQuery, TrafficReport,
};
use shoal_model::{Protocol, ServiceId, TaskId};

use super::*;

pub(crate) fn exchange() -> Vec<u8> {
    let service = ServiceId::from_u128(1);
    let destination = Destination { address: [10, 0, 0, 2].into(), port: 3, protocol: Protocol::Udp };
    let flows = vec![(destination, FlowCounts { open: 4, closed: 5, refused: 6, unanswered: 7 })];
    let counts = PathCounts { requests: 8, errors: 9, total_us: 10, longest_us: 11 };

    let report = TrafficReport {
        tasks: vec![TaskFlows { task: TaskId::from_u128(12), flows, is_incomplete: true }],
        paths: vec![(service, vec![(PathLabel::new("GET", "/a"), counts)])],
    };
    bytes(&(TrafficQuery::Connections, TrafficQuery::Paths(vec![service]), Some(report)))
}

#[test]
fn largest_traffic_report_fits_in_the_response_of_a_worker() {
    let destination = Destination { address: [u8::MAX; 16].into(), port: u16::MAX, protocol: Protocol::Tcp };
    let flow = (
        destination,
        FlowCounts { open: u32::MAX, closed: u32::MAX, refused: u32::MAX, unanswered: u32::MAX },
    );
    let task = TaskFlows { task: TaskId::from_u128(u128::MAX), flows: vec![flow; 200], is_incomplete: false };

    let counts =
        PathCounts { requests: u64::MAX, errors: u64::MAX, total_us: u64::MAX, longest_us: u64::MAX };
    let path = |first: char| (PathLabel::new("GET", &format!("/{first}{}", "/abcdefghi".repeat(20))), counts);
    let paths = (ServiceId::from_u128(u128::MAX), Vec::from_iter(('a'..='z').map(path)));

    for (tasks, paths) in
        [(vec![task.clone(); 1_000], vec![]), (vec![task; 250], vec![]), (vec![], vec![paths; 100])]
    {
        assert!(bytes(&Some(TrafficReport { tasks, paths }.bounded())).len() <= 64 << 10);
    }
}
