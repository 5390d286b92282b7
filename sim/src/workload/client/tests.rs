//! Tests for the clients' tracking of expected service state.

use shoal_model::Service;
use shoal_model::labels::ServiceSettings;

use super::expectation::ServiceSummary;
use super::spec::spec;
use super::*;
use crate::options::Profile;
use crate::transport::fabric::Depth;
use crate::workload::operations::{self, Rollout};

fn options() -> Options {
    Options::generated(1, Profile::Calm, Depth::Fast, Duration::ZERO)
}

const S: ServiceId = ServiceId::from_u128(1);

fn client(expectation: Expectation) -> Client {
    let client = Client::new(&options(), Trace::new(false));
    client.memory.borrow_mut().services.insert(S, expectation);
    client
}

fn lost(client: &Client) -> usize {
    client.violated_expectations(&State::default()).len()
}

#[tokio::test(start_paused = true)]
async fn only_acknowledged_changes_are_reported_as_lost() {
    let two = Some((2, "image:1".to_owned()));
    assert_eq!(lost(&client(Expectation::default())), 0);
    let unknown = client(Expectation::default());
    unknown.expect(S, 4, &two);
    unknown.learn(S, 4, Outcome::Unknown, &two);
    assert_eq!(lost(&unknown), 0);
    let done = client(Expectation::default());
    done.expect(S, 4, &two);
    done.learn(S, 4, Outcome::Done(9), &two);
    assert_eq!(lost(&done), 1);
    // An unacknowledged later removal would explain the missing service.
    done.expect(S, 9, &None);
    assert_eq!(lost(&done), 0);
    done.learn(S, 9, Outcome::Rejected, &None);
    assert_eq!(lost(&done), 1);
}

#[test]
fn client_does_not_create_a_second_cpu_heavy_service_while_the_first_may_exist() {
    let one = Some((1, "image:1".to_owned()));
    let may = |kept: &ServiceSummary, uncertain: &[&ServiceSummary]| {
        let uncertain = uncertain.iter().map(|summary| (1, (*summary).clone())).collect();
        let client = client(Expectation { kept: (1, kept.clone()), uncertain, ..Expectation::default() });
        client.memory.borrow_mut().heavy.push(S);
        assert!(client.may_create(Shape::Plain));
        client.may_create(Shape::Heavy)
    };
    assert_eq!(
        [may(&one, &[]), may(&one, &[&None]), may(&None, &[&one]), may(&None, &[])],
        [false, false, false, true]
    );
}

#[test]
fn responses_that_contradict_spec_versions_are_detected() {
    let expectation = Expectation { kept: (9, None), uncertain: vec![(9, None)], ..Expectation::default() };
    assert!(expectation.contradicts(9, Outcome::Done(12)).is_none());
    assert!(expectation.contradicts(4, Outcome::Done(12)).is_some());
    assert!(
        expectation.contradicts(4, Outcome::Done(8)).is_none(),
        "a write committed before version 9 should be allowed"
    );
    assert!(expectation.contradicts(9, Outcome::OutOfSequence).is_some());
    assert!(expectation.contradicts(4, Outcome::OutOfSequence).is_none());
    let other = Expectation { uncertain: vec![(9, None), (9, None)], ..expectation };
    assert!(
        other.contradicts(9, Outcome::OutOfSequence).is_none(),
        "a rejection should be allowed while another client's update is pending"
    );
}

#[tokio::test(start_paused = true)]
async fn newest_change_is_kept_when_responses_arrive_out_of_order() {
    let (two, three) = (Some((2, "image:1".to_owned())), Some((3, "image:1".to_owned())));
    let client = client(Expectation::default());
    client.expect(S, 4, &two);
    client.expect(S, 9, &three);
    client.learn(S, 9, Outcome::Done(12), &three);
    client.learn(S, 4, Outcome::Done(9), &two);
    let memory = client.memory.borrow();
    let expectation = &memory.services[&S];
    assert!(expectation.allows(&three) && !expectation.allows(&two), "{expectation:?}");
}

#[tokio::test(start_paused = true)]
async fn unrequested_service_is_reported() {
    let service = Service::new(ServiceId::from_u128(2), spec("s2", 2, 1, Shape::Plain, Rollout::Unspecified));
    let mut state = State::default();
    let writes = vec![Write::ServiceCreate(Box::new(service))];
    state.apply(1, 1, Command { writes, ..Command::default() }).expect("the command should apply");
    let broken = Client::new(&options(), Trace::new(false)).violated_expectations(&state);
    assert_eq!(broken, ["service \"s2\" was never created by a client"]);
}

#[test]
fn every_placement_constraint_parses() {
    for shape in [Shape::NotOn(2), Shape::OnManagers] {
        let placement = &spec("s", 1, 1, shape, Rollout::Unspecified).task.placement;
        assert_eq!(placement.constraints.len(), 1, "{shape:?} should have one constraint");
    }
}

#[test]
fn generated_services_pass_api_validation() {
    let mut apps = 0;
    for seed in 0..50 {
        let options = Options::generated(seed, Profile::Everything, Depth::Fast, Duration::from_secs(120));
        for (number, operation) in (1..).zip(operations::generated(&options)) {
            let (shape, replicas, rollout) = match operation.action {
                Action::Create { shape, replicas, rollout } => (shape, replicas, rollout),
                Action::Deploy { app, replicas, rollout } => {
                    apps += 1;
                    (Shape::App(app), replicas.min(app.replicas_max()), rollout)
                }
                _ => continue,
            };
            let spec = spec("s", number, replicas, shape, rollout);
            assert_eq!(ServiceSettings::parse(&spec).err(), None, "{shape:?} {rollout:?}");
        }
    }
    assert!(apps > 100, "expected more than 100 application deployments, got {apps}");
}
