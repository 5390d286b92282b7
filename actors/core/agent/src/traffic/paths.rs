//! Counts the requests of a route by path, in a table of fixed size.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::Timestamp;

/// The counts cover the current period and the previous one.
pub const PATH_PERIOD: Duration = Duration::from_mins(5);
/// Number of paths that a route remembers.
const PATHS_MAX: usize = 48;
/// Number of the most failing paths, and of the slowest ones, that no other path replaces.
const PROTECTED: usize = 8;
const LABEL_BYTES_MAX: usize = 96;
/// Stands for a segment that identifies one object, or that may be a credential.
const IDENTIFIER: &str = ":id";
/// Length from which a segment with several digits or many capitals counts as an identifier.
const IDENTIFIER_BYTES_MIN: usize = 8;
/// Length from which any segment counts as one.
const TOKEN_BYTES_MIN: usize = 32;
/// The waiting time that is as important as one error.
const ERROR_WEIGHT_US: u64 = 1_000_000;

/// The method and the path of a request, without its query and its identifiers.
///
/// ```
/// use shoal_agent::traffic::PathLabel;
///
/// assert_eq!(PathLabel::new("GET", "/notes/17/edit").as_str(), "GET /notes/:id/edit");
/// ```
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PathLabel(String);

impl PathLabel {
    #[must_use]
    pub fn new(method: &str, path: &str) -> Self {
        let mut label = String::with_capacity(LABEL_BYTES_MAX);
        label.push_str(&method[..method.floor_char_boundary(IDENTIFIER_BYTES_MIN)]);
        label.push(' ');

        for segment in path.split('/').skip(1) {
            let segment = if is_identifier(segment) { IDENTIFIER } else { segment };
            if label.len() + segment.len() + "//*".len() > LABEL_BYTES_MAX {
                label.push_str("/*");
                break;
            }

            label.push('/');
            label.push_str(segment);
        }
        Self(label)
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether [`Self::new`] could have made this label, which another process has sent.
    fn is_valid(&self) -> bool {
        self.0.len() <= LABEL_BYTES_MAX && !self.0.contains(char::is_control)
    }
}

fn is_identifier(segment: &str) -> bool {
    let digits = segment.bytes().filter(u8::is_ascii_digit).count();
    let capitals = segment.bytes().filter(u8::is_ascii_uppercase).count();

    segment.len() >= TOKEN_BYTES_MIN
        || segment.len() >= IDENTIFIER_BYTES_MIN && capitals * 5 > segment.len() && !segment.contains('.')
        || digits > 0 && digits == segment.len()
        || digits > 1 && segment.len() >= IDENTIFIER_BYTES_MIN
        || segment.contains(['@', ';', '=', '%'])
}

/// The recent requests for one path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathCounts {
    pub requests: u64,
    /// Responses with a status of 500 or above.
    pub errors: u64,
    /// The sum of the times until a response began, or until its client gave up, in microseconds.
    pub total_us: u64,
    pub longest_us: u64,
}

impl PathCounts {
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            requests: self.requests.saturating_add(other.requests),
            errors: self.errors.saturating_add(other.errors),
            total_us: self.total_us.saturating_add(other.total_us),
            longest_us: self.longest_us.max(other.longest_us),
        }
    }

    #[must_use]
    pub fn mean_us(self) -> u64 {
        self.total_us / self.requests.max(1)
    }

    /// Returns how much the path matters to someone who looks for slow or failing requests.
    #[must_use]
    pub const fn weight(self) -> u64 {
        self.total_us.saturating_add(self.errors.saturating_mul(ERROR_WEIGHT_US))
    }
}

/// Merges equal paths, drops invalid ones, and returns `count` of them. A third are those with the most
/// errors, a third the slowest, and the others those with the most [weight](PathCounts::weight).
#[must_use]
pub fn top_paths(
    paths: impl IntoIterator<Item = (PathLabel, PathCounts)>,
    count: usize,
) -> Vec<(PathLabel, PathCounts)> {
    let mut merged = BTreeMap::<PathLabel, PathCounts>::new();
    for (label, counts) in paths.into_iter().filter(|(label, counts)| label.is_valid() && counts.requests > 0)
    {
        let sum = merged.entry(label).or_default();
        *sum = sum.plus(counts);
    }

    let mut top = Vec::from_iter(merged);
    let notable = move_notable_first(&mut top, count / 3);
    top[notable..].sort_by_key(|(_, counts)| Reverse(counts.weight()));
    top.truncate(count);
    top
}

/// Moves up to `count` failing paths to the front, followed by as many of the slowest. Returns their number.
fn move_notable_first<T>(paths: &mut [(T, PathCounts)], count: usize) -> usize {
    paths.sort_by_key(|(_, counts)| Reverse(counts.errors));
    let failing = paths.iter().take(count).filter(|(_, counts)| counts.errors > 0).count();

    paths[failing..].sort_by_key(|(_, counts)| Reverse(counts.mean_us()));
    paths.len().min(failing + count)
}

#[derive(Debug, Clone, Copy, Default)]
struct Periods {
    previous: PathCounts,
    current: PathCounts,
}

impl Periods {
    fn sum(self) -> PathCounts {
        self.previous.plus(self.current)
    }
}

/// The paths of one route. A new path replaces the one that matters least, so a scan of many fast paths
/// displaces no slow or failing one. All times must come from one monotonic clock.
#[derive(Debug, Default)]
pub struct PathLog {
    paths: BTreeMap<PathLabel, Periods>,
    period_started_at: Timestamp,
}

impl PathLog {
    pub fn record(&mut self, label: PathLabel, took: Duration, is_error: bool, now: Timestamp) {
        self.advance(now);

        if self.paths.len() >= PATHS_MAX && !self.paths.contains_key(&label) {
            let mut all = Vec::from_iter(self.paths.iter().map(|(label, periods)| (label, periods.sum())));
            let notable = move_notable_first(&mut all, PROTECTED);

            let least = all[notable..].iter().min_by_key(|(_, counts)| counts.weight());
            least.map(|(label, _)| (*label).clone()).and_then(|label| self.paths.remove(&label));
        }

        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let request = PathCounts { requests: 1, errors: is_error.into(), total_us: us, longest_us: us };
        let periods = self.paths.entry(label).or_default();
        periods.current = periods.current.plus(request);
    }

    /// Returns the counts of the last one to two periods.
    pub fn report(&mut self, now: Timestamp) -> Vec<(PathLabel, PathCounts)> {
        self.advance(now);
        self.paths.iter().map(|(label, periods)| (label.clone(), periods.sum())).collect()
    }

    fn advance(&mut self, now: Timestamp) {
        let length = now.since(self.period_started_at);
        if length >= PATH_PERIOD * 2 {
            *self = Self { paths: BTreeMap::new(), period_started_at: now };
        } else if length >= PATH_PERIOD {
            self.paths.retain(|_, periods| {
                periods.previous = std::mem::take(&mut periods.current);
                periods.previous.requests > 0
            });
            self.period_started_at = self.period_started_at.plus(PATH_PERIOD);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FAST: Duration = Duration::from_millis(1);

    fn get(path: &str) -> PathLabel {
        PathLabel::new("GET", path)
    }

    #[test]
    fn identifiers_and_tokens_are_replaced() {
        for (path, expected) in [
            ("/", "/"),
            ("/api/v2/oauth2callback/", "/api/v2/oauth2callback/"),
            ("/users/7/posts/550e8400-e29b-41d4-a716-446655440000", "/users/:id/posts/:id"),
            ("/reset/ann@example.com/x9Kq2mPz", "/reset/:id/:id"),
            ("/hooks/xKqRmPzLwnaBcTuv/getUserProfile/README.md", "/hooks/:id/getUserProfile/README.md"),
            ("/cart;jsessionid=abc", "/:id"),
        ] {
            assert_eq!(get(path).as_str(), format!("GET {expected}"));
        }
    }

    #[test]
    fn scan_of_fast_paths_displaces_no_slow_or_failing_one() {
        let (mut log, now) = (PathLog::default(), Timestamp::default());
        log.record(get("/slow"), Duration::from_secs(2), false, now);
        log.record(get("/broken"), FAST, true, now);

        for name in ('a'..='z').flat_map(|first| ('a'..='z').map(move |second| format!("/{first}{second}"))) {
            log.record(get(&name), FAST, false, now);
        }

        assert_eq!(log.report(now).len(), PATHS_MAX);
        let top = top_paths(log.report(now), 2);
        assert_eq!([top[0].0.as_str(), top[1].0.as_str()], ["GET /slow", "GET /broken"]);
    }

    #[test]
    fn busy_paths_displace_no_rare_one_that_is_slow_or_fails() {
        let (mut log, now) = (PathLog::default(), Timestamp::default());
        log.record(get("/export"), Duration::from_secs(2), false, now);
        log.record(get("/checkout"), FAST, true, now);

        for name in ('a'..='z').flat_map(|first| ['a', 'b', 'c'].map(|second| format!("/{first}{second}"))) {
            (0..100).for_each(|_| log.record(get(&name), FAST * 50, false, now));
        }

        let top = top_paths(log.report(now), 6);
        assert_eq!([top[0].0.as_str(), top[1].0.as_str()], ["GET /checkout", "GET /export"]);
    }

    #[test]
    fn requests_expire_after_two_periods() {
        let (mut log, start) = (PathLog::default(), Timestamp::default());
        log.record(get("/"), FAST, true, start);
        log.record(get("/"), FAST, false, start.plus(PATH_PERIOD));

        let mut errors_and_requests = |periods| {
            Vec::from_iter(
                log.report(start.plus(PATH_PERIOD * periods)).iter().map(|(_, it)| (it.errors, it.requests)),
            )
        };
        assert_eq!(errors_and_requests(1), [(1, 2)]);
        assert_eq!(errors_and_requests(2), [(0, 1)]);
        assert_eq!(errors_and_requests(3), []);
    }

    #[test]
    fn forged_labels_are_dropped() {
        let counts = PathCounts { requests: 1, ..PathCounts::default() };
        let forged =
            ["\x1b[2J".to_owned(), "x".repeat(LABEL_BYTES_MAX + 1)].map(|it| (PathLabel(it), counts));
        assert_eq!(top_paths(forged, 2), []);
    }

    proptest! {
        #[test]
        fn label_of_any_request_is_valid(method in "[A-Z]{1,40}", path in "(/[^/\\pC]{0,40}){0,20}") {
            prop_assert!(PathLabel::new(&method, &path).is_valid());
        }
    }
}
