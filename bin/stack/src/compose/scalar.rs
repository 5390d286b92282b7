//! Interprets unquoted YAML scalars like the Docker CLI.

/// Parses an integer in any YAML notation: `10`, `1_000`, `0x1F`, `0b11`, `0o17` or `017`.
pub(super) fn integer(text: &str) -> Option<i128> {
    let text = without_separators(text)?.to_ascii_lowercase();
    let digits = text.strip_prefix(['+', '-']).unwrap_or(&text);
    let prefixed = [("0x", 16), ("0b", 2), ("0o", 8), ("0", 8)].into_iter().find_map(|(prefix, radix)| {
        Some((digits.strip_prefix(prefix).filter(|rest| !rest.is_empty())?, radix))
    });
    let (digits, radix) = prefixed.unwrap_or((digits, 10));
    let value = i128::from(u64::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'))?);
    Some(if text.starts_with('-') { -value } else { value })
}

/// Parses a whole number, which may be written as a float such as `3.0` or `1e3`.
pub(super) fn whole_number(text: &str) -> Option<i64> {
    if let Some(value) = integer(text) {
        return value.try_into().ok();
    }
    let value: f64 = without_separators(text)?.parse().ok()?;
    // A float is printed without an exponent, and without a fraction if it has none.
    value.to_string().parse().ok()
}

fn without_separators(text: &str) -> Option<String> {
    text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c)).then(|| text.replace('_', ""))
}

/// Formats a boolean, number or date like the Docker CLI. Returns `None` for other scalars.
pub(super) fn to_string(text: &str) -> Option<String> {
    if matches!(text, "true" | "True" | "TRUE" | "false" | "False" | "FALSE") {
        return Some(text.to_ascii_lowercase());
    }
    if is_date(text) {
        return Some(format!("{text} 00:00:00 +0000 UTC"));
    }
    if let Some(value) = integer(text) {
        return Some(value.to_string());
    }
    let value: f64 = without_separators(text)?.parse().ok().filter(|value: &f64| value.is_finite())?;
    let scientific = format!("{value:e}");
    let (mantissa, exponent) = scientific.split_once('e')?;
    let exponent: i32 = exponent.parse().ok()?;
    Some(if (-4..6).contains(&exponent) { value.to_string() } else { format!("{mantissa}e{exponent:+03}") })
}

fn is_date(text: &str) -> bool {
    let date = || {
        let [year, month, day] = text.splitn(4, '-').collect::<Vec<_>>()[..] else { return None };
        let month = time::Month::try_from(month.parse::<u8>().ok()?).ok()?;
        time::Date::from_calendar_date(year.parse().ok()?, month, day.parse().ok()?).ok()
    };
    date().is_some_and(|date| date.to_string() == text)
}
