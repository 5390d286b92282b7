//! Tests that checks between stacks hold when another change commits right after them.

use std::sync::Arc;

use serde_json::{Value, json};
use shoal_agent::attach::{self, AttachRequest};
use shoal_model::labels::STACK_LABEL;
use shoal_model::{AttachmentId, NetworkRequest};
use shoal_state::auth::Sequence;
use shoal_state::store::{ApplyError, Command, Write};
use tokio::sync::Barrier;

use super::deployer::{bind_mount, container, host_port, spy, volume};
use super::{ROOT, Team, Token, assert_denied, network, service, with};
use crate::clock;
use crate::tests::fake::OWN;
use crate::tests::harness::Reply;
use crate::tests::rollouts::await_promotion;

/// Runs `overtaking` between the authorization and the commit of `request`.
async fn overtake(team: &Team, request: impl Future<Output = Reply>, overtaking: impl Future) -> Reply {
    let barrier = Arc::new(Barrier::new(2));
    team.fake.faults(|faults| faults.pause = Some(Arc::clone(&barrier)));
    let overtaking = async {
        barrier.wait().await;
        overtaking.await;
        barrier.wait().await;
    };
    tokio::join!(request, overtaking).0
}

/// Creates two services, of which `late` is checked first and committed last.
async fn create_both(team: &Team, late: (&Token, Value), early: (&Token, Value)) -> Reply {
    let request = team.call(late.0, "POST", "/services/create", &late.1);
    overtake(team, request, team.create(early.0, "services", &early.1)).await
}

#[tokio::test]
async fn concurrent_services_cannot_share_a_volume_or_port() {
    for shared in [volume("shop_pay_data", Value::Null), host_port(443)] {
        let [spy, victim] =
            [service("shop", "spy"), service("shop_pay", "db")].map(|spec| with(spec, shared.clone()));
        let team = Team::new().await;
        let reply = create_both(&team, (&team.deployer, spy.clone()), (ROOT, victim.clone())).await;
        assert_denied(&reply, &[]);

        let team = Team::new().await;
        let reply = create_both(&team, (ROOT, victim), (&team.deployer, spy)).await;
        assert!(reply.status == 409 && reply.message().contains("shop_spy"), "{reply:?}");
    }
}

#[tokio::test]
async fn concurrent_services_without_a_conflict_are_both_created() {
    let team = Team::new().await;
    let dan = &team.deployer;
    for (late, early) in [((dan, "a"), (ROOT, "b")), ((ROOT, "c"), (dan, "d"))] {
        let reply =
            create_both(&team, (late.0, service("shop", late.1)), (early.0, service("shop", early.1)));
        assert_eq!(reply.await.status, 201);
    }
    assert_eq!(team.fake.now().services().count(), 4);
}

#[tokio::test]
async fn deployer_cannot_take_the_name_of_a_container_that_is_being_attached() {
    let team = Team::new().await;
    team.create(ROOT, "networks", &with(network("shop", "default"), json!({"Attachable": true}))).await;
    let networks = vec![NetworkRequest { network: "shop_default".into(), aliases: Vec::new() }];
    let (id, container) = (AttachmentId::from_u128(1), ("1".to_owned(), "wiki".to_owned()));
    let plan = attach::plan(
        &team.fake.now(),
        OWN,
        &AttachRequest::Attach { id, container, networks, addresses: Vec::new() },
    );
    team.create(&team.deployer, "services", &spy("shop_default", "wiki")).await;
    let command = Command { writes: plan.unwrap().writes, ..Command::default() };
    assert_eq!(team.fake.now().apply(u64::MAX, 1, command), Err(ApplyError::ConcurrentChange));
}

#[tokio::test]
async fn rollout_that_starts_during_an_update_cannot_keep_a_privileged_rollback_target() {
    let (team, path) = (Team::new().await, "/services/shop_app");
    let patch = |patch: Value| move |spec: &mut Value| *spec = with(spec.take(), patch);
    team.create(ROOT, "services", &with(service("shop", "app"), bind_mount())).await;
    assert_eq!(team.update(ROOT, path, "", patch(container(json!({"Mounts": []})))).await.status, 200);
    let automatic = patch(json!({"UpdateConfig": {"FailureAction": "rollback"}}));
    let start = async { await_promotion(&team.fake, "shop_app") };
    let reply = overtake(&team, team.update(&team.deployer, path, "", automatic), start).await;
    assert_denied(&reply, &["roll back", "bind mount"]);
}

#[tokio::test]
async fn deployer_cannot_remove_a_service_that_is_being_moved_out_of_its_stack() {
    let (team, path) = (Team::new().await, "/services/shop_web");
    team.create(&team.deployer, "services", &service("shop", "web")).await;
    let moving = team.update(ROOT, path, "", |spec| spec["Labels"][STACK_LABEL] = "bank".into());
    let reply = overtake(&team, team.call(&team.deployer, "DELETE", path, &Value::Null), moving).await;
    assert_denied(&reply, &["deploy:bank"]);
}

#[tokio::test]
async fn overtaken_administrator_gets_priority_over_deployers() {
    let (team, spec) = (Team::new().await, service("blog", "web"));
    // The proposals are the first attempt, the priority and the second attempt.
    let [first, priority, second] = [(); 3].map(|()| Arc::new(Barrier::new(2)));
    let pause = |barrier| team.fake.faults(|faults| faults.pause = Some(Arc::clone(barrier)));
    let change = || vec![Write::Sequence(Sequence::of_deployer(&team.fake.now()))];
    pause(&first);
    let flood = async {
        for (current, next) in [(&first, &priority), (&priority, &second)] {
            current.wait().await;
            team.fake.apply(change());
            pause(next);
            current.wait().await;
        }
        second.wait().await;
        let command = Command { at: clock::now(), writes: change(), ..Command::default() };
        assert_eq!(team.fake.now().apply(u64::MAX, 1, command), Err(ApplyError::ConcurrentChange));
        second.wait().await;
    };
    assert_eq!(tokio::join!(team.call(ROOT, "POST", "/services/create", &spec), flood).0.status, 201);
}
