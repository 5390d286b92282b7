//! Plans the deployments and removals of a poll.

use std::collections::BTreeMap;

use shoal_api_types::v1::SourceBranch;

/// The newest commit of each branch.
pub(super) type Heads = BTreeMap<String, String>;

/// The result of a branch that waits for a free preview. Unlike other errors, it is not final.
pub(super) const NO_ROOM: &str =
    "the stack has its maximum number of previews: waiting for one to be removed";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Remove { branch: String },
    Deploy { branch: String, commit: String },
}

/// Only a changed or waiting head causes a step, so neither a failed commit nor an expired preview is
/// deployed again. Removals come first, because they make room for new previews.
pub(super) fn steps(finished: &[SourceBranch], heads: &Heads) -> Vec<Step> {
    let deleted = finished.iter().filter(|it| !heads.contains_key(&it.name));
    let mut steps: Vec<Step> = deleted.map(|it| Step::Remove { branch: it.name.clone() }).collect();

    for (branch, commit) in heads {
        let result = finished.iter().find(|it| it.name == *branch && it.commit == *commit);
        if result.is_none_or(|it| it.error.as_deref() == Some(NO_ROOM)) {
            steps.push(Step::Deploy { branch: branch.clone(), commit: commit.clone() });
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn steps_reach_the_heads_without_needless_work(
            before in btree_map("[a-e]", "[12]", 0..4),
            heads in btree_map("[a-e]", "[12]", 0..4),
            error in proptest::option::of("broken"),
        ) {
            let result = |(name, commit)| SourceBranch { name, commit, error: error.clone() };
            let finished: Vec<SourceBranch> = before.clone().into_iter().map(result).collect();

            let mut current = before;
            for step in steps(&finished, &heads) {
                match step {
                    Step::Remove { branch } => assert!(current.remove(&branch).is_some()),
                    Step::Deploy { branch, commit } => {
                        assert_ne!(current.insert(branch, commit.clone()), Some(commit));
                        assert!(current.len() <= heads.len());
                    }
                }
            }
            assert_eq!(current, heads);
        }
    }
}
