//! The API's only access to the wall clock, plus timestamp parsing and formatting.

use shoal_model::units::parse_duration_with_days;
use shoal_model::{Quoted, Timestamp};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Maximum length of a time value from a client.
const TEXT_BYTES_MAX: usize = 64;

/// Returns the current time.
pub fn now() -> Timestamp {
    let millis = OffsetDateTime::now_utc().unix_timestamp_nanos() / 1_000_000;
    Timestamp(u64::try_from(millis).unwrap_or_default())
}

/// Formats a timestamp like Docker: RFC 3339 in UTC.
pub fn text(at: Timestamp) -> String {
    OffsetDateTime::from_unix_timestamp_nanos(i128::from(at.0) * 1_000_000)
        .ok()
        .and_then(|time| time.format(&Rfc3339).ok())
        .unwrap_or_else(|| "0001-01-01T00:00:00Z".to_owned())
}

/// Formats nanoseconds since the Unix epoch like Docker's logs, with nine decimals.
pub(crate) fn nanos_text(nanos: u64) -> String {
    let seconds = text(Timestamp(nanos / 1_000_000_000 * 1000));
    format!("{}.{:09}Z", seconds.trim_end_matches('Z'), nanos % 1_000_000_000)
}

/// Returns the time in the query parameter `name`, in nanoseconds since the Unix epoch.
pub(crate) fn parse_nanos(name: &str, text: &str) -> Result<u64, String> {
    let nanos = parse_time(text, now()).map(|at| at.0.saturating_mul(1_000_000));
    nanos.ok_or_else(|| {
        format!(
            "{name}: invalid time {}: expected a duration such as 2h, or a time such as 2026-01-31T12:00:00Z",
            Quoted(text)
        )
    })
}

/// Parses a time in the formats that Docker clients send: a duration before `now`, Unix seconds, or
/// RFC 3339, in which the time of day, seconds or time zone may be omitted.
pub(super) fn parse_time(text: &str, now: Timestamp) -> Option<Timestamp> {
    if text.len() > TEXT_BYTES_MAX {
        return None;
    }
    if let Some(ago) = parse_duration_with_days(text) {
        return Some(now.minus(ago));
    }
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let is_number = |digits: &str| digits.bytes().all(|b| b.is_ascii_digit());
    if is_number(seconds) && is_number(fraction) {
        let millis: String = fraction.chars().chain("000".chars()).take(3).collect();
        let whole = seconds.parse::<u64>().ok()?.checked_mul(1000)?;
        return whole.checked_add(millis.parse().ok()?).map(Timestamp);
    }
    let whole = [text.to_owned(), format!("{text}Z"), format!("{text}:00Z"), format!("{text}T00:00:00Z")];
    let time = whole.iter().find_map(|text| OffsetDateTime::parse(text, &Rfc3339).ok())?;
    u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok().map(Timestamp)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn timestamps_are_formatted_as_rfc_3339() {
        assert_eq!(text(Timestamp(0)), "1970-01-01T00:00:00Z");
        assert_eq!(text(Timestamp(1_700_000_000_123)), "2023-11-14T22:13:20.123Z");
        assert_eq!(text(Timestamp(u64::MAX)), "0001-01-01T00:00:00Z");
    }

    #[test]
    fn times_are_parsed_in_docker_formats() {
        let now = Timestamp(1_700_000_000_000);
        for (text, millis) in [
            ("90m", now.0 - 5_400_000),
            ("1h30m", now.0 - 5_400_000),
            ("7d", now.0 - 604_800_000),
            ("999999h", 0),
            ("0", 0),
            ("1600000000", 1_600_000_000_000),
            ("1600000000.25", 1_600_000_000_250),
            ("2023-11-14T22:13:20.123456789Z", 1_700_000_000_123),
            ("2023-11-14T23:13:20+01:00", now.0),
            ("2023-11-14T22:13:20", now.0),
            ("2023-11-14", 1_699_920_000_000),
        ] {
            assert_eq!(parse_time(text, now), Some(Timestamp(millis)), "{text}");
        }
        for text in
            ["", "soon", "5x", "1.2.3", "-1h", "2023-13-01", "99999999999999999999", "18446744073709551.999"]
        {
            assert_eq!(parse_time(text, now), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn time_parsing_never_panics(text: String) {
            let _ = parse_time(&text, Timestamp(1));
        }
    }
}
