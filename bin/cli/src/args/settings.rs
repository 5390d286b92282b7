//! Flags of `service create` and `service update` that are stored as `shoal.*` service labels.

use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use shoal_model::labels::{self, Entry, Scope};

/// The flag value that removes a setting.
const DEFAULT: &str = "default";
const AFTER_HELP: &str = "Autoscaling, schedule, update strategy, priority and failure policy flags, and \
    those under Placement, are stored as shoal.* service labels. Pass the value `default` to remove one. \
    Run `shoal labels` to list all labels, including those without a flag.";

/// A flag's name, the name of its value, and the key of its label.
type Flag = (&'static str, &'static str, &'static str);

/// The flags under each help heading. The label registry provides their help and validation.
const FLAGS: [(&str, &[Flag]); 6] = [
    (
        "Autoscaling",
        &[
            ("scale", "MIN..MAX", labels::SCALE.key),
            ("scale-cpu", "PERCENT", labels::SCALE_CPU.key),
            ("scale-memory", "PERCENT", labels::SCALE_MEMORY.key),
            ("scale-requests", "N", labels::SCALE_REQUESTS.key),
            ("scale-connections", "N", labels::SCALE_CONNECTIONS.key),
            ("scale-latency", "DURATION", labels::SCALE_LATENCY.key),
            ("scale-url", "URL", labels::SCALE_URL.key),
            ("scale-value", "N", labels::SCALE_VALUE.key),
            ("scale-hold", "DURATION", labels::SCALE_HOLD.key),
        ],
    ),
    (
        "Jobs and schedules",
        &[
            ("schedule", "CRON", labels::SCHEDULE.key),
            ("schedule-zone", "ZONE", labels::SCHEDULE_ZONE.key),
            ("schedule-overlap", "POLICY", labels::SCHEDULE_OVERLAP.key),
            ("schedule-late", "DURATION", labels::SCHEDULE_LATE.key),
            ("job-deadline", "DURATION", labels::JOB_DEADLINE.key),
            ("job-rerun", "WHEN", labels::JOB_RERUN.key),
        ],
    ),
    (
        "Canary and blue-green updates",
        &[
            ("update-strategy", "STRATEGY", labels::UPDATE_STRATEGY.key),
            ("update-canary", "STEPS", labels::UPDATE_CANARY.key),
            ("update-promotion", "MODE", labels::UPDATE_PROMOTION.key),
            ("update-watch", "DURATION", labels::UPDATE_WATCH.key),
            ("update-keep", "DURATION", labels::UPDATE_KEEP.key),
        ],
    ),
    (
        "Placement",
        &[
            ("placement-strategy", "STRATEGY", labels::PLACEMENT_STRATEGY.key),
            ("placement-overcommit", "FRACTION", labels::PLACEMENT_OVERCOMMIT.key),
            ("placement-affinity", "EXPRESSIONS", labels::PLACEMENT_AFFINITY.key),
        ],
    ),
    ("Priority", &[("priority", "N", labels::PRIORITY.key)]),
    (
        "Failure policy",
        &[
            ("failure-delay", "DURATION", labels::FAILURE_DELAY.key),
            ("at-most-one", "BOOL", labels::AT_MOST_ONE.key),
        ],
    ),
];

/// The settings flags that the user passed.
#[derive(Debug, Clone, Default)]
pub struct SettingsArgs {
    pub(crate) changes: Vec<SettingChange>,
}

/// The effect of one flag on its label.
#[derive(Debug, Clone)]
pub(crate) struct SettingChange {
    /// The flag's name, without dashes in front.
    pub(crate) flag: &'static str,
    pub(crate) key: &'static str,
    /// The new value, or `None` to remove the label.
    pub(crate) value: Option<String>,
}

fn argument(&(name, value_name, key): &Flag) -> Option<Arg> {
    let entry = Entry::settable(Scope::Service).find(|entry| entry.key == key)?;
    let default =
        if entry.default.is_empty() { String::new() } else { format!(" [default: {}]", entry.default) };
    let validate = move |text: &str| match (entry.check)(text) {
        Err(error) if text != DEFAULT => Err(error.problem),
        _ => Ok(text.to_owned()),
    };
    let arg = Arg::new(name)
        .long(name)
        .value_name(value_name)
        .value_parser(validate)
        .allow_negative_numbers(true)
        .help(format!("{} Value: {}{default}", entry.help.trim(), entry.expected));
    Some(match value_name {
        "BOOL" => {
            let help = format!("{} Disable it with --{name}=false", entry.help.trim());
            arg.num_args(0..=1).require_equals(true).default_missing_value("true").help(help)
        }
        _ => arg,
    })
}

impl Args for SettingsArgs {
    fn augment_args(mut command: Command) -> Command {
        for (heading, flags) in FLAGS {
            command = command.args(flags.iter().filter_map(argument).map(|arg| arg.help_heading(heading)));
        }
        command.after_help(AFTER_HELP)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SettingsArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let change = |&(flag, _, key): &Flag| {
            let text = matches.get_one::<String>(flag)?;
            Some(SettingChange { flag, key, value: (text != DEFAULT).then(|| text.clone()) })
        };
        Ok(Self { changes: FLAGS.into_iter().flat_map(|(_, flags)| flags).filter_map(change).collect() })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
