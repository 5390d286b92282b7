use proptest::prelude::*;
use shoal_model::NodeState;
use shoal_state::store::Write;

use super::*;
use crate::feed::view::CHANGES_MAX;

fn receive(view: &mut View, updates: Vec<Update>) {
    updates.into_iter().for_each(|update| view.apply(update));
}

/// Returns the view that a new subscriber on a node receives.
fn snapshot(view: &View, node: u128) -> View {
    let mut received = View::default();
    receive(&mut received, Subscriber::new(node_id(node)).updates(view, 1));
    received
}

fn change(cluster: &mut Cluster, imports: &mut Imports, (action, node, number): (u8, u128, u8)) {
    let (name, id) = (format!("s{}", number % 2), format!("i{number}"));
    let mutation = match action {
        0 | 1 => agent(&name, &id, "", vec![ttl()]),
        2 => update(&format!("service:{id}"), Health::Passing),
        3 => shoal_state::discovery::Mutation::AgentDeregisterService(id),
        4 => external_service(&format!("e{node}"), &format!("10.0.0.{number}"), &name, &id),
        5 => deregister(&format!("e{node}"), "", ""),
        6 => maintenance(None, number < 2),
        7 => {
            return cluster.write_all(vec![node_status(
                node,
                if number < 2 { NodeState::Down } else { NodeState::Ready },
            )]);
        }
        8 => return cluster.write_all(vec![setting(number > 0)]),
        9 => {
            let renamed = description(node, &format!("{}{node}", ["a", "h", "z", "H"][usize::from(number)]));
            return cluster.write_all(vec![Write::NodeDescription(node_id(node), renamed)]);
        }
        10 => return drop(imports.insert(format!("dc{node}"), import(&name, "10.9.0.1", number < 3))),
        _ => return drop(imports.remove(&format!("dc{node}"))),
    };
    // Requests for missing objects fail and change nothing.
    let _ = cluster.request(&operator(node), &mutation);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn snapshot_and_changes_equal_the_full_view(
        steps in prop::collection::vec(((0..12u8, 1..=3u128, 0..4u8), any::<bool>(), any::<bool>()), 1..40),
    ) {
        let (mut cluster, mut imports) = (Cluster::with_consul_api(), Imports::new());
        let (mut publisher, mut subscriber) = (Publisher::default(), Subscriber::new(node_id(1)));
        let mut received = View::default();
        for (step, is_published, is_sent) in steps {
            change(&mut cluster, &mut imports, step);
            if !is_published {
                continue;
            }
            let (before, full) = (publisher.view().clone(), view_of(&cluster, &imports));
            let is_changed = publisher.update(cluster.state.clone(), Arc::new(imports.clone()));
            prop_assert_eq!(publisher.view(), &full);
            prop_assert!(is_changed || before == full);
            if is_sent {
                receive(&mut received, subscriber.updates(publisher.view(), 1));
                prop_assert_eq!(&received, &snapshot(&full, 1));
            }
        }
    }
}

#[test]
fn large_view_is_split_and_completed_by_its_last_frame() {
    let mut cluster = Cluster::with_consul_api();
    for number in 0..2 * CHANGES_MAX {
        cluster.allow(&operator(1), &agent("web", &format!("web{number}"), "", Vec::new()));
    }
    let (view, mut subscriber) = (view_of(&cluster, &Imports::new()), Subscriber::new(node_id(1)));
    let updates = subscriber.updates(&view, 7);
    assert_eq!(updates.iter().map(|it| it.completes).collect::<Vec<_>>(), [None, None, Some(7)]);
    assert!(updates.iter().all(|it| it.changes.len() <= CHANGES_MAX));
    assert_eq!(snapshot(&view, 1).instances(None, "web").count(), 2 * CHANGES_MAX);
    assert_eq!(subscriber.updates(&view, 8), []);
    cluster.allow(&operator(1), &maintenance(Some("web0"), true));
    let updates = subscriber.updates(&view_of(&cluster, &Imports::new()), 9);
    assert_eq!(updates.iter().map(|it| it.changes.len()).collect::<Vec<_>>(), [1]);
}

#[test]
fn node_receives_only_its_own_checks() {
    let mut cluster = Cluster::with_consul_api();
    cluster.allow(&operator(2), &agent("web", "web", "", vec![http("http://127.0.0.1/secret")]));
    let view = view_of(&cluster, &Imports::new());
    assert_eq!([1, 2, 3].map(|node| snapshot(&view, node).checks(node_id(2)).count()), [0, 1, 0]);
    assert_eq!(snapshot(&view, 2).member_name(node_id(2)), Some("h2"));
    assert_eq!(view.checks(node_id(1)).count(), 0);
}

#[test]
fn feed_is_one_empty_frame_while_the_api_is_off() {
    let updates =
        Subscriber::new(node_id(1)).updates(&view_of(&Cluster::without_consul_api(), &Imports::new()), 3);
    assert_eq!(updates, [Update { changes: Vec::new(), completes: Some(3) }]);
}
