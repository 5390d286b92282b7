//! Checks that every manager's problems agree with what the visitors get: a critical problem exists
//! while their requests keep failing, and none remains once they have succeeded for a while.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::problems::{Problem, Severity, Subject};
use shoal_state::store::State;

use crate::workload::visitors::{Experience, SITE};

/// Time after which a change for the visitors must show in the problems.
const DUE: Duration = Duration::from_secs(50);
/// Time for which a manager may be wrong, because it has just started and has no reports yet.
const TOLERANCE: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub struct TruthfulStatus {
    /// Since when each manager has been wrong, by host number.
    wrong_since: BTreeMap<usize, Duration>,
}

impl TruthfulStatus {
    /// Checks the state and the problems of each running manager, `elapsed` after the workload has
    /// started.
    pub fn observe(
        &mut self,
        managers: impl IntoIterator<Item = (usize, State, Vec<Problem>)>,
        elapsed: Duration,
    ) -> Vec<String> {
        let before = std::mem::take(&mut self.wrong_since);
        let (experience, duration) = Experience::at(elapsed);
        if duration < DUE {
            return Vec::new();
        }

        let mut found = Vec::new();
        for (host, state, problems) in managers {
            let Some(untruth) = untruth(&state, &problems, experience) else { continue };

            let since = before.get(&host).copied().unwrap_or(elapsed);
            self.wrong_since.insert(host, since);
            if elapsed - since >= TOLERANCE {
                found.push(format!("after {duration:?} of {experience:?}, h{host} {untruth}"));
            }
        }
        found
    }
}

fn untruth(state: &State, problems: &[Problem], experience: Experience) -> Option<String> {
    let service = state.service_named(SITE)?;
    let subject = Subject::service(service);
    let mut own = problems.iter().filter(|problem| problem.subject == subject);

    if matches!(experience, Experience::OnlyClientFails | Experience::MostFail) {
        let is_reported = own.any(|problem| problem.severity == Severity::Critical);
        return (!is_reported)
            .then(|| "reports no critical problem, although requests keep failing".to_owned());
    }

    // A task on a killed node is a real problem, even if no visitor notices it.
    let mut live = state.tasks_of_service(service.id).filter(|task| task.is_live());
    let is_complete = live.all(|task| state.is_running(task));
    let problem = own.next().filter(|_| is_complete)?;
    Some(format!("reports a problem, although requests succeed: {}", problem.cause))
}
