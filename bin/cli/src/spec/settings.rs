//! Applies the flags that are stored as `shoal.*` service labels.

use serde_json::Value;
use shoal_model::labels::{
    Entry, SCALE_URL, SCALE_VALUE, SCHEDULE, Scope, StrategyKind, UPDATE_CANARY, UPDATE_STRATEGY,
};

use super::json::edit_map;
use crate::args::{SettingChange, SettingsArgs};
use crate::error::{CliError, Outcome};

/// Sets and removes the labels of the given flags. Call it before applying `--label` and
/// `--label-add`, so that those flags can restore a label that is removed implicitly here.
pub(super) fn apply(spec: &mut Value, flags: &SettingsArgs) {
    let remove: Vec<String> = flags.changes.iter().flat_map(removed_labels).map(str::to_owned).collect();
    let set = |change: &SettingChange| Some((change.key.to_owned(), change.value.clone()?));
    let add: Vec<(String, String)> = flags.changes.iter().filter_map(set).collect();
    edit_map(spec, "Labels", &add, &remove);
}

/// Rejects a settings flag whose label is among the `keys` that were passed to `label_flag`.
pub(super) fn check_conflicts<'a>(
    flags: &SettingsArgs,
    label_flag: &str,
    keys: impl IntoIterator<Item = &'a String>,
) -> Outcome {
    for key in keys {
        if let Some(change) = flags.changes.iter().find(|change| change.key == key) {
            return Err(CliError::Usage(format!(
                "--{} conflicts with {label_flag} {key}: use only one of them",
                change.flag
            )));
        }
    }
    Ok(())
}

/// Requires `--force` to remove a job's schedule, because a job without one runs immediately.
/// `before` and `after` are the service's labels.
pub(super) fn check_schedule_removal(before: &Value, after: &Value, is_forced: bool) -> Outcome {
    if before.get(SCHEDULE.key).is_some() && after.get(SCHEDULE.key).is_none() && !is_forced {
        return Err(CliError::Usage(
            "a job without a schedule runs immediately: add --force to run it now, or remove the service to stop its runs".into(),
        ));
    }
    Ok(())
}

/// Returns the labels that a change removes, including those that would be invalid afterwards.
fn removed_labels(change: &SettingChange) -> Vec<&'static str> {
    let mut keys = Vec::new();
    if change.value.is_none() {
        // Also remove the setting's options, whose keys start with its own, such as
        // `shoal.schedule.zone` for `shoal.schedule`.
        let options = format!("{}.", change.key);
        let known = Entry::settable(Scope::Service).map(|entry| entry.key);
        keys.extend(known.filter(|key| *key == change.key || key.starts_with(&options)));
        keys.extend((change.key == SCALE_URL.key).then_some(SCALE_VALUE.key));
    }
    if change.key == UPDATE_STRATEGY.key {
        let strategy = change.value.as_ref().and_then(|text| UPDATE_STRATEGY.parse(text).ok());
        keys.extend((strategy != Some(StrategyKind::Canary)).then_some(UPDATE_CANARY.key));
    }
    keys
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use serde_json::json;

    use super::*;
    use crate::args::{Cli, CliCommand, ServiceCommand};
    use crate::spec::{create, update};

    /// Returns the labels that `shoal service ARGS` produces. An update starts from `labels`.
    fn run(args: &str, labels: &Value) -> Result<Value, String> {
        let words = crate::parse::shell_words(&format!("shoal service {args}")).unwrap();
        let mut spec = json!({"Labels": labels});
        let spec = match Cli::try_parse_from(words).map_err(|error| error.to_string())?.subcommand {
            CliCommand::Service(ServiceCommand::Create(flags)) => create(&flags, Vec::new()),
            CliCommand::Service(ServiceCommand::Update(flags)) => {
                update(&mut spec, &flags, &[]).map(|()| spec)
            }
            other => panic!("{other:?}"),
        };
        spec.map(|spec| spec["Labels"].clone()).map_err(|error| error.to_string())
    }

    #[test]
    fn removing_a_schedule_requires_force() {
        let labels = json!({"shoal.schedule": "@daily"});
        let error = run("update --schedule default backup", &labels).unwrap_err();
        assert!(error.contains("runs immediately"), "{error}");
        let error = run("update --label-rm shoal.schedule backup", &labels).unwrap_err();
        assert!(error.contains("runs immediately"), "{error}");
        let left = run("update --schedule default --force backup", &labels).unwrap();
        assert!(left.get("shoal.schedule").is_none(), "{left}");
    }

    #[test]
    fn settings_flags_become_labels() {
        let args = "create --scale 2..10 --scale-cpu 70% --schedule '30 2 * * *' --update-canary 1,50% \
                    --priority -100 --failure-delay 30s -l a=b --at-most-one bb";
        let expected = json!({
            "shoal.scale": "2..10", "shoal.scale.cpu": "70%", "shoal.schedule": "30 2 * * *",
            "shoal.update.canary": "1,50%", "shoal.priority": "-100", "shoal.failure.delay": "30s",
            "shoal.failure.at-most-one": "true", "a": "b",
        });
        assert_eq!(run(args, &Value::Null), Ok(expected));
    }

    #[test]
    fn default_removes_a_setting_and_its_options() {
        let scaled =
            json!({"shoal.scale": "1..3", "shoal.scale.url": "http://q", "shoal.scale.value": "1", "a": "b"});
        assert_eq!(run("update --scale default web", &scaled), Ok(json!({"a": "b"})));
        assert_eq!(
            run("update --scale-url default web", &scaled),
            Ok(json!({"shoal.scale": "1..3", "a": "b"}))
        );
        assert_eq!(run("update web", &scaled), Ok(scaled));
    }

    #[test]
    fn changing_the_strategy_removes_canary_steps() {
        let canary = json!({"shoal.update.canary": "2"});
        let blue_green = json!({"shoal.update.strategy": "blue-green"});
        assert_eq!(run("update --update-strategy blue-green web", &canary), Ok(blue_green));
        assert_eq!(run("update --update-strategy canary web", &canary).unwrap()["shoal.update.canary"], "2");
    }

    #[test]
    fn errors_and_help_name_the_flags() {
        for (args, expected) in [
            (
                "create --priority 1 -l shoal.priority=2 bb",
                "--priority conflicts with --label shoal.priority",
            ),
            (
                "update --scale 1..2 --label-add shoal.scale=1..3 web",
                "--scale conflicts with --label-add shoal.scale",
            ),
            ("update --priority 1 --label-rm shoal.priority web", "--priority conflicts with --label-rm"),
            (
                "create --scale-cpu 0.7 bb",
                "'--scale-cpu <PERCENT>': invalid value \"0.7\": expected a percentage",
            ),
            ("create --help", "`shoal labels`"),
            ("update --help", "Failure policy:"),
        ] {
            let message = run(args, &json!({})).unwrap_err();
            let message = message.split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(message.contains(expected), "{args}: {message}");
        }
    }
}
