//! Checks that each task only ever runs on one host.

use std::collections::BTreeMap;

use shoal_model::TaskId;

/// The first host on which each task was seen running.
#[derive(Default)]
pub struct Engines(BTreeMap<TaskId, usize>);

impl Engines {
    /// Checks the tasks whose containers are running on `host`.
    pub fn observe(&mut self, host: usize, running: &[TaskId]) -> Vec<String> {
        let mut found = Vec::new();
        for task in running {
            let first = *self.0.entry(*task).or_insert(host);
            if first != host {
                found.push(format!("task {task} runs on h{host}, but has already run on h{first}"));
            }
        }
        found
    }

    /// Returns the number of tasks that have ever run.
    #[must_use]
    pub fn tasks(&self) -> usize {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_on_two_hosts_is_reported() {
        let mut engines = Engines::default();
        let (one, two) = (TaskId::from_u128(1), TaskId::from_u128(2));
        assert!(engines.observe(1, &[one]).is_empty() && engines.observe(2, &[two]).is_empty());
        assert_eq!(engines.observe(2, &[two, one]).len(), 1);
    }
}
