//! Tests of what a client remembers.

use shoal_core::failure_policy::validate_service;
use shoal_core::model::Service;
use shoal_core::orchestrator::ReleaseSettings;

use super::promise::Looks;
use super::spec::spec;
use super::*;
use crate::runner::options::Profile;
use crate::transport::fabric::Depth;
use crate::workload::operations::{self, Rollout};

fn options() -> Options {
    Options::drawn(1, Profile::Calm, Depth::Fast, Duration::ZERO)
}

const S: ServiceId = ServiceId::from_u128(1);

fn client(promise: Promise) -> Client {
    let client = Client::new(&options(), Trace::new(false));
    client.memory.borrow_mut().services.insert(S, promise);
    client
}

fn lost(client: &Client) -> usize {
    client.broken_promises(&State::default()).len()
}

#[tokio::test(start_paused = true)]
async fn a_lost_change_is_found_and_one_that_may_have_been_made_is_not() {
    let two = Some((2, "image:1".to_owned()));
    assert_eq!(lost(&client(Promise::default())), 0);
    let unknown = client(Promise::default());
    unknown.expect(S, 4, &two);
    unknown.learn(S, 4, Outcome::Unknown, &two);
    assert_eq!(lost(&unknown), 0);
    let done = client(Promise::default());
    done.expect(S, 4, &two);
    done.learn(S, 4, Outcome::Done(9), &two);
    assert_eq!(lost(&done), 1);
    // A later removal may have been made.
    done.expect(S, 9, &None);
    assert_eq!(lost(&done), 0);
    done.learn(S, 9, Outcome::Refused, &None);
    assert_eq!(lost(&done), 1);
}

#[test]
fn a_second_heavy_service_is_not_asked_for_while_the_first_may_be_there() {
    let one = Some((1, "image:1".to_owned()));
    let may = |kept: &Looks, perhaps: &[&Looks]| {
        let perhaps = perhaps.iter().map(|looks| (1, (*looks).clone())).collect();
        let client = client(Promise { kept: (1, kept.clone()), perhaps, ..Promise::default() });
        client.memory.borrow_mut().heavy.push(S);
        assert!(client.may_ask_for(Shape::Plain));
        client.may_ask_for(Shape::Heavy)
    };
    assert_eq!(
        [may(&one, &[]), may(&one, &[&None]), may(&None, &[&one]), may(&None, &[])],
        [false, false, false, true]
    );
}

#[test]
fn answers_that_contradict_the_versions_are_found() {
    let promise = Promise { kept: (9, None), perhaps: vec![(9, None)], ..Promise::default() };
    assert!(promise.contradicts(9, Outcome::Done(12)).is_none());
    assert!(promise.contradicts(4, Outcome::Done(12)).is_some());
    assert!(promise.contradicts(4, Outcome::Done(8)).is_none(), "it was before that");
    assert!(promise.contradicts(9, Outcome::OutOfSequence).is_some());
    assert!(promise.contradicts(4, Outcome::OutOfSequence).is_none());
    let other = Promise { perhaps: vec![(9, None), (9, None)], ..promise };
    assert!(other.contradicts(9, Outcome::OutOfSequence).is_none(), "somebody else may have been faster");
}

#[tokio::test(start_paused = true)]
async fn answers_that_come_in_another_order_than_they_were_written_do_not_confuse() {
    let (two, three) = (Some((2, "image:1".to_owned())), Some((3, "image:1".to_owned())));
    let client = client(Promise::default());
    client.expect(S, 4, &two);
    client.expect(S, 9, &three);
    client.learn(S, 9, Outcome::Done(12), &three);
    client.learn(S, 4, Outcome::Done(9), &two);
    let memory = client.memory.borrow();
    let promise = &memory.services[&S];
    assert!(promise.may_be(&three) && !promise.may_be(&two), "{promise:?}");
}

#[tokio::test(start_paused = true)]
async fn a_service_that_nobody_asked_for_is_found() {
    let service = Service::new(ServiceId::from_u128(2), spec("s2", 2, 1, Shape::Plain, Rollout::Unsaid));
    let mut state = State::default();
    let writes = vec![Write::ServiceCreate(Box::new(service))];
    state.apply(1, 1, Command { writes, ..Command::default() }).expect("a legal command");
    let broken = Client::new(&options(), Trace::new(false)).broken_promises(&state);
    assert_eq!(broken, ["service s2 was never asked for"]);
}

#[test]
fn every_placement_constraint_parses() {
    for shape in [Shape::NotOn(2), Shape::OnManagers] {
        let placement = &spec("s", 1, 1, shape, Rollout::Unsaid).task.placement;
        assert_eq!(placement.constraints.len(), 1, "{shape:?}");
    }
}

#[test]
fn generated_services_pass_the_validation_of_the_api() {
    let mut apps = 0;
    for seed in 0..50 {
        let options = Options::drawn(seed, Profile::Everything, Depth::Fast, Duration::from_secs(120));
        for (number, operation) in (1..).zip(operations::drawn(&options)) {
            let (shape, replicas, rollout) = match operation.ask {
                Action::Create { shape, replicas, rollout } => (shape, replicas, rollout),
                Action::Deploy { app, replicas, rollout } => {
                    apps += 1;
                    (Shape::App(app), replicas.min(app.replicas_max()), rollout)
                }
                _ => continue,
            };
            let spec = spec("s", number, replicas, shape, rollout);
            assert_eq!(validate_service(&spec), Ok(()), "{shape:?} {rollout:?}");
            assert_eq!(ReleaseSettings::of(&spec).err(), None, "{shape:?} {rollout:?}");
        }
    }
    assert!(apps > 100, "{apps}");
}
