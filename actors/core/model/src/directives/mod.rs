//! Placement and rescheduling directives in the environment and labels of a create request, in the
//! syntax of classic Docker Swarm.

mod string_list;

use crate::labels::{LabelError, Labels, validate_cluster_container};
use crate::objects::limits::EXPRESSIONS_MAX;
use crate::objects::{Expression, ExpressionError, ExpressionKind};

/// Container label with a JSON array of constraints.
pub const CONSTRAINTS_LABEL: &str = "com.docker.swarm.constraints";
/// Container label with a JSON array of affinities.
pub const AFFINITIES_LABEL: &str = "com.docker.swarm.affinities";
/// Container label with a JSON array of at most one reschedule policy.
pub const RESCHEDULE_LABEL: &str = "com.docker.swarm.reschedule-policies";

/// The prefix of each kind of environment entry, and the label that stores entries of that kind.
const SOURCES: [(&str, &str); 3] =
    [("constraint:", CONSTRAINTS_LABEL), ("affinity:", AFFINITIES_LABEL), ("reschedule:", RESCHEDULE_LABEL)];
/// Maximum length of a value that an error quotes, in bytes.
const QUOTE_BYTES_MAX: usize = 512;

/// The placement and rescheduling settings of a create request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Directives {
    /// The constraints, followed by the affinities.
    pub expressions: Vec<Expression>,
    /// Whether the container is created on another node when its node fails.
    pub reschedule: bool,
}

/// Error returned for an invalid directive.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DirectiveError {
    #[error(transparent)]
    Expression(#[from] ExpressionError),
    #[error("invalid label {0}")]
    Label(#[from] LabelError),
    #[error("invalid label {label} {value:?}: expected a JSON array of strings")]
    MalformedList { label: &'static str, value: String },
    #[error("too many constraints and affinities ({0}): expected at most {EXPRESSIONS_MAX}")]
    TooManyExpressions(usize),
    #[error("invalid reschedule policy {0:?}: expected on-node-failure or off")]
    UnknownPolicy(String),
    #[error("too many reschedule policies ({0}): expected at most one")]
    TooManyPolicies(usize),
}

impl Directives {
    /// Parses the directives in `env` and `labels`. Directives are moved from `env` into `labels`,
    /// so that the container's process does not see them. A directive that is already in a label is
    /// not added again.
    ///
    /// # Errors
    /// Returns an error that quotes the invalid directive or `shoal.*` label. `env` and `labels`
    /// are then unchanged.
    pub fn extract(env: &mut Vec<String>, labels: &mut Labels) -> Result<Self, DirectiveError> {
        validate_cluster_container(labels)?;
        let [constraints, affinities, policies] = SOURCES.map(|source| entries(source, env, labels));
        let (constraints, affinities, policies) = (constraints?, affinities?, policies?);
        let count = constraints.len() + affinities.len();
        if count > EXPRESSIONS_MAX {
            return Err(DirectiveError::TooManyExpressions(count));
        }
        let expressions =
            (constraints.iter().map(|text| Expression::parse(ExpressionKind::Constraint, text)))
                .chain(affinities.iter().map(|text| Expression::parse(ExpressionKind::Affinity, text)))
                .collect::<Result<_, _>>()?;
        let reschedule = match &policies[..] {
            [] => false,
            [policy] if policy == "off" => false,
            [policy] if policy == "on-node-failure" => true,
            [policy] => return Err(DirectiveError::UnknownPolicy(truncated(policy))),
            _ => return Err(DirectiveError::TooManyPolicies(policies.len())),
        };
        for ((prefix, label), list) in SOURCES.into_iter().zip([constraints, affinities, policies]) {
            if env.extract_if(.., |entry| entry.starts_with(prefix)).count() > 0 {
                labels.insert(label.to_owned(), string_list::format(&list));
            }
        }
        Ok(Self { expressions, reschedule })
    }
}

/// Returns the directives of one kind, first from the label and then from the environment.
fn entries(
    (prefix, label): (&str, &'static str),
    env: &[String],
    labels: &Labels,
) -> Result<Vec<String>, DirectiveError> {
    let parse = |value: &String| {
        string_list::parse(value)
            .ok_or_else(|| DirectiveError::MalformedList { label, value: truncated(value) })
    };
    let mut list: Vec<String> = labels.get(label).map(parse).transpose()?.unwrap_or_default();
    // Clients that recreate a container copy its labels and send the environment again.
    let copied = list.len().min(EXPRESSIONS_MAX);
    for entry in env.iter().filter_map(|entry| entry.strip_prefix(prefix)) {
        if !list[..copied].iter().any(|known| known == entry) {
            list.push(entry.to_owned());
        }
    }
    Ok(list)
}

fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(QUOTE_BYTES_MAX)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    type Extracted = (Directives, Vec<String>, Labels);

    fn extract(env: &[&str], labels: &[(&str, &str)]) -> Result<Extracted, String> {
        let mut env = env.iter().map(ToString::to_string).collect();
        let mut labels = labels.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
        let directives = Directives::extract(&mut env, &mut labels).map_err(|error| error.to_string())?;
        Ok((directives, env, labels))
    }

    #[test]
    fn environment_entries_move_into_labels() {
        let env = ["A=1", "constraint:node==/h\\d/", "affinity:image==~redis", "reschedule:on-node-failure"];
        let (directives, env, labels) = extract(&env, &[(CONSTRAINTS_LABEL, r#"["zone!=a"]"#)]).unwrap();
        let texts: Vec<String> = directives.expressions.iter().map(ToString::to_string).collect();
        assert_eq!(texts, ["zone!=a", "node==/h\\d/", "image==~redis"]);
        assert!(directives.reschedule && directives.expressions[2].is_image_affinity());
        assert_eq!(env, ["A=1"]);
        assert_eq!(labels[CONSTRAINTS_LABEL], r#"["zone!=a","node==/h\\d/"]"#);
        assert_eq!(labels[RESCHEDULE_LABEL], r#"["on-node-failure"]"#);
        let mut env = vec!["reschedule:on-node-failure".to_owned()];
        assert_eq!(Directives::extract(&mut env, &mut labels.clone()), Ok(directives));
    }

    #[test]
    fn request_without_directives_is_unchanged() {
        let expected = (Directives::default(), vec!["constraint=1".to_owned()], Labels::new());
        assert_eq!(extract(&["constraint=1"], &[]), Ok(expected));
    }

    #[test]
    fn invalid_directives_are_quoted_in_the_error() {
        let error = |env: &[&str], labels: &[(&str, &str)]| extract(env, labels).unwrap_err();
        assert!(error(&["constraint:node=h1"], &[]).starts_with("invalid constraint \"node=h1\""));
        assert!(error(&[], &[(AFFINITIES_LABEL, "[1]")]).contains("\"[1]\": expected a JSON array"));
        assert!(error(&["reschedule:always"], &[]).contains("\"always\""));
        assert!(error(&["reschedule:off"], &[(RESCHEDULE_LABEL, "[\"on-node-failure\"]")]).contains("(2)"));
        assert!(error(&["constraint:aa==b"; EXPRESSIONS_MAX + 1], &[]).starts_with("too many"));
        assert!(error(&[], &[("shoal.placement.overcommit", "-1")]).contains("\"-1\""));
        assert!(error(&[], &[("shoal.placement.stratgy", "binpack")]).contains("did you mean"));
    }
}
