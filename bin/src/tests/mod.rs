//! Tests that need several of the daemon's packages, with the API's test harness and fake node.

#[expect(dead_code, reason = "the API's tests use the rest")]
#[path = "../../api/src/tests/fake.rs"]
mod fake;
#[expect(dead_code, reason = "the API's tests use the rest")]
#[path = "../../api/src/tests/harness.rs"]
mod harness;
#[path = "../../api/src/tests/problem_samples.rs"]
mod problem_samples;
mod problems;
