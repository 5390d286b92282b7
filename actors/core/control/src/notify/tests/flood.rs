//! The events of many services must not delay or displace those of nodes and of other owners.

use shoal_model::NodeState;
use shoal_state::notifications::QUEUE_MAX;
use shoal_state::tenancy::Tenant;

use super::*;

/// Creates a cluster with one node, the tenants `shop` and `blog`, and the target `ops` for
/// critical events.
fn world() -> World {
    let mut world = World::new();
    world.write(create_node(node(1)));
    for name in ["shop", "blog"] {
        let tenant = Tenant { name: name.into(), stacks: [name.into()].into(), ..Tenant::default() };
        world.write(Write::Tenant(tenant.into()));
    }
    world.add("ops", false);
    world
}

impl World {
    /// Adds the outages of `count` further services of a stack.
    fn fail_services(&mut self, stack: &str, count: usize) {
        for _ in 0..count {
            let number = self.others.len();
            let id = ServiceId::from_u128(100 + number as u128);
            let subject = model::Subject::Service { name: format!("{stack}_{number}"), id };
            self.others.push(Problem::new(ProblemKind::ServiceDown, subject, "x".repeat(200)));
        }
    }

    fn lose_node(&mut self) {
        let status = shoal_model::NodeStatus::new(NodeState::Down, "", self.now);
        self.write(Write::NodeStatus(NODE, status));
    }

    fn has_queued(&self, text: &str) -> bool {
        self.outbox("ops").queue.values().any(|notice| notice.text.starts_with(text))
    }
}

/// Returns the IDs of the events that a message lists or summarizes.
fn event_ids(message: &Message) -> Vec<String> {
    let events = message.items.iter().flat_map(|item| match &item.summarized[..] {
        [] => std::slice::from_ref(item),
        events => events,
    });
    events.map(|item| item.id.clone()).collect()
}

#[test]
fn lost_node_leads_the_next_message_and_each_owners_flood_is_summarized() {
    let mut world = world();
    world.fail_services("shop", 60);
    world.fail_services("mail", 30);
    world.fail_services("blog", 1);
    world.pass(9);
    world.lose_node();
    world.pass(9);

    let message = world.send("ops").message;
    assert!(
        message.title().starts_with("[shoal] Critical: node h1 is down (and 91 more)"),
        "{}",
        message.title()
    );
    assert_eq!(event_ids(&message).len(), 92);
    assert!(world.outbox("ops").queue.is_empty() && message.dropped == 0);

    let text = message.text();
    assert!(text.starts_with("Critical: node h1 is down\n"), "{text}");
    for part in ["service blog_90", "Critical: tenant shop has 5", "Critical: the administrators have 2"] {
        assert_eq!(text.matches(part).count(), 1, "expected {part:?} once in {text}");
    }
}

#[test]
fn few_events_are_listed_in_several_messages() {
    let mut world = world();
    world.fail_services("shop", 12);
    world.pass(9);

    let first = world.send("ops").message.items;
    let second = world.send("ops").message.items;
    assert!(!second.is_empty() && first.len() + second.len() == 12);
    assert!(first.iter().chain(&second).all(|item| item.summarized.is_empty()));
}

#[test]
fn messages_about_services_do_not_use_up_those_about_nodes() {
    let mut world = world();
    let mut pace = Pace::default();
    let mut deliver_if_due = |world: &mut World| {
        pace.is_due(&Target::default(), world.outbox("ops"), world.now).then(|| {
            let batch = world.send("ops");
            pace.record(Attempt::Delivered { has_infrastructure: batch.has_infrastructure() }, world.now);
            batch.message
        })
    };

    let mut messages = 0;
    for _ in 0..35 {
        world.fail_services("shop", 1);
        world.pass(1);
        messages += usize::from(deliver_if_due(&mut world).is_some());
    }
    assert_eq!(messages, 20, "the target should be busy");

    world.lose_node();
    world.pass(9);
    let message = deliver_if_due(&mut world).expect("the lost node should be sent at once");
    assert!(message.text().starts_with("Critical: node h1 is down"), "{}", message.text());
}

#[test]
fn flood_during_a_failure_of_the_target_displaces_nothing_and_is_sent_later() {
    let mut world = world();
    world.lose_node();
    world.pass(9);
    world.fail_services("shop", QUEUE_MAX + 50);
    world.pass(9);
    world.fail_services("blog", 1);
    world.pass(9);
    assert!(world.has_queued("node h1 is down") && world.has_queued("service blog_"));

    let mut delivered = 0;
    for _ in 0..3 {
        let message = world.send("ops").message;
        assert_eq!(message.dropped, 0);
        delivered += event_ids(&message).len();
        world.pass(1);
    }
    assert_eq!(delivered, world.others.len() + 1);
}

#[test]
fn unresolved_problems_of_one_owner_leave_room_for_others() {
    let mut world = world();
    world.fail_services("shop", 2 * OPEN_MAX + 10);
    world.pass(8);
    for _ in 0..5 {
        world.pass(1);
        world.send("ops");
    }
    assert_eq!(world.outbox("ops").open.len(), 2 * OPEN_MAX);

    world.lose_node();
    world.fail_services("blog", 1);
    world.pass(9);
    assert!(world.has_queued("node h1 is down") && world.has_queued("service blog_"));
}

#[test]
fn actions_of_services_do_not_displace_that_of_a_node() {
    let mut world = world();
    world.write(NotificationWrite::RemoveTarget("ops".into()));
    world.add("ops", true);
    world.write(Write::audit(ObjectId::Node(NODE), AuditRecord::by_cluster("paused")));

    for _ in 0..QUEUE_MAX / 10 + 1 {
        for _ in 0..10 {
            world.write(Write::audit(ObjectId::Service(WEB), AuditRecord::by_cluster("scaled")));
        }
        world.pass(1);
    }
    assert!(world.has_queued("node h1: paused"));
}

#[test]
fn summary_keeps_the_order_of_a_problem_that_has_returned() {
    let mut world = world();
    world.fail_services("shop", 1);
    world.pass(9);
    world.others.clear();
    world.pass(16);
    world.fail_services("shop", 1);
    world.pass(9);
    world.fail_services("shop", 40);
    world.pass(9);

    let message = world.send("ops").message;
    assert!(message.items.iter().any(|item| !item.summarized.is_empty()), "expected a summary");

    let events = message.items.iter().flat_map(|item| std::iter::once(item).chain(&item.summarized));
    let levels = events.filter(|item| item.name() == "shop_0").map(|item| item.notice.level);
    assert_eq!(Vec::from_iter(levels), [Level::Critical, Level::Resolved, Level::Critical]);
}

#[test]
fn reports_of_one_worker_do_not_delay_the_loss_of_another_node() {
    let mut world = world();
    let worker = node(2);
    let subject = model::Subject::Node { name: "h1".into(), id: worker.id };
    world.write(create_node(worker));

    for kind in ProblemKind::ALL.iter().filter(|kind| kind.declaration().source == model::Source::Node) {
        world.others.push(Problem::new(*kind, subject.clone(), "x".repeat(320)).critical_if(true));
    }
    world.pass(301);
    world.lose_node();
    world.pass(9);

    let first = world.send("ops").message;
    assert!(first.text().contains("node h1 is down"), "{}", first.text());

    // The worker's other problems follow.
    let mut delivered = first.items.len();
    for _ in 0..world.others.len() {
        world.pass(1);
        delivered += world.deliver("ops").len();
    }
    assert_eq!(delivered, world.others.len() + 1);
}
