//! Parsers for the options that several benchmarks have.

use std::ops::RangeInclusive;

use clap::builder::RangedU64ValueParser;

/// Returns a parser that accepts only the numbers in `range`.
pub(crate) fn within<T: TryFrom<u64>>(range: RangeInclusive<u64>) -> RangedU64ValueParser<T> {
    RangedU64ValueParser::new().range(range)
}
