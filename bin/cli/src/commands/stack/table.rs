//! The table of `shoal stack ls`.

use shoal_api_types::v1::StackSummary;
use time::OffsetDateTime;

use crate::output;
use crate::progress::phase_text;

const HEADINGS: [&str; 9] =
    ["NAME", "SERVICES", "RELEASE", "STATUS", "COMMIT", "SOURCE", "LAST POLL", "DRIFT", "PREVIEWS"];
/// The later columns appear only if a stack has a value in them.
const FIXED_COLUMNS: usize = 4;

pub(super) fn render(stacks: &[StackSummary], now: OffsetDateTime) -> String {
    let rows: Vec<_> = stacks.iter().map(|stack| row(stack, now)).collect();
    let is_shown = |at: &usize| *at < FIXED_COLUMNS || rows.iter().any(|row| !row[*at].is_empty());
    let columns: Vec<usize> = (0..HEADINGS.len()).filter(is_shown).collect();

    let headings: Vec<&str> = columns.iter().map(|at| HEADINGS[*at]).collect();
    let cells: Vec<Vec<String>> =
        rows.iter().map(|row| columns.iter().map(|at| row[*at].clone()).collect()).collect();
    output::table(&headings, &cells)
}

fn row(stack: &StackSummary, now: OffsetDateTime) -> [String; HEADINGS.len()] {
    let source = stack.source.as_ref();

    [
        stack.name.clone(),
        stack.services.to_string(),
        stack.release.map(|number| number.to_string()).unwrap_or_default(),
        phase_text(&stack.phase),
        format!("{:.8}", stack.commit),
        source.map(|it| format!("{} ({})", it.branch, it.state)).unwrap_or_default(),
        source.and_then(|it| it.polled_at.as_deref()).map(|at| output::age(at, now)).unwrap_or_default(),
        stack.drift.join(","),
        stack.previews.map(|count| count.to_string()).unwrap_or_default(),
    ]
}

#[cfg(test)]
mod tests {
    use shoal_api_types::v1::GitSource;

    use super::*;

    #[test]
    fn optional_columns_appear_only_with_a_value() {
        let words = |stack: StackSummary| {
            render(&[stack], OffsetDateTime::UNIX_EPOCH).split_whitespace().collect::<Vec<_>>().join(" ")
        };
        let plain = StackSummary { name: "shop".into(), services: 2, ..StackSummary::default() };
        assert_eq!(words(plain.clone()), "NAME SERVICES RELEASE STATUS shop 2");

        let source = GitSource { branch: "main".into(), state: "stalled".into(), ..GitSource::default() };
        assert_eq!(
            words(StackSummary { source: Some(source), drift: vec!["web".into()], ..plain }),
            "NAME SERVICES RELEASE STATUS SOURCE DRIFT shop 2 main (stalled) web"
        );
    }
}
