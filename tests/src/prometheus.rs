//! Parses Prometheus metrics and finds those without HELP or TYPE metadata.

use std::collections::{BTreeMap, BTreeSet};

/// Suffixes that a sample name may add to its family name.
const SUFFIXES: [&str; 6] = ["_total", "_created", "_bucket", "_count", "_sum", "_info"];

#[derive(Debug, Default)]
pub struct Page {
    /// HELP text by family name.
    pub help: BTreeMap<String, String>,
    /// TYPE by family name.
    pub kind: BTreeMap<String, String>,
    /// Samples as (name, unparsed labels, value).
    pub samples: Vec<(String, String, f64)>,
}

impl Page {
    pub fn parse(text: &str) -> Self {
        let mut page = Self::default();
        for line in text.lines() {
            if let Some(rest) = line.strip_prefix("# HELP ") {
                let (name, help) = rest.split_once(' ').unwrap_or((rest, ""));
                page.help.insert(name.to_owned(), help.to_owned());
            } else if let Some(rest) = line.strip_prefix("# TYPE ") {
                let (name, kind) = rest.split_once(' ').unwrap_or((rest, ""));
                page.kind.insert(name.to_owned(), kind.to_owned());
            } else if !line.starts_with('#') && !line.is_empty() {
                page.samples.extend(sample(line));
            }
        }
        page
    }

    /// Returns the names of samples whose family lacks HELP or TYPE.
    pub fn undescribed(&self) -> BTreeSet<String> {
        let described = |name: &str| {
            let has = |map: &BTreeMap<String, String>, name: &str| {
                map.get(name).is_some_and(|text| !text.is_empty())
            };
            has(&self.help, name) && has(&self.kind, name)
        };
        self.samples
            .iter()
            .map(|(name, _, _)| name)
            .filter(|name| {
                let family = SUFFIXES.iter().find_map(|suffix| name.strip_suffix(suffix));
                !described(name) && !family.is_some_and(described)
            })
            .cloned()
            .collect()
    }

    /// Returns the sum of all samples with this name, or `None` if there are none.
    pub fn sum(&self, name: &str) -> Option<f64> {
        let values: Vec<f64> =
            self.samples.iter().filter(|(n, _, _)| n == name).map(|(_, _, v)| *v).collect();
        (!values.is_empty()).then(|| values.iter().sum())
    }
}

/// Returns the names of the samples that the packaged alert rules and dashboard use.
pub fn packaged_metrics() -> BTreeSet<&'static str> {
    let files = [
        include_str!("../../packaging/monitoring/alerts.yml"),
        include_str!("../../packaging/monitoring/grafana.json"),
    ];
    let words =
        files.into_iter().flat_map(|text| text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'));
    words.filter(|word| word.starts_with("shoal_")).collect()
}

fn sample(line: &str) -> Option<(String, String, f64)> {
    let (head, tail) = match line.find('{') {
        Some(open) => {
            let close = line.rfind('}')?;
            ((line.get(..open)?, line.get(open..=close)?), line.get(close + 1..)?)
        }
        None => {
            let space = line.find(' ')?;
            ((line.get(..space)?, ""), line.get(space..)?)
        }
    };
    let value = tail.split_whitespace().next()?.parse().ok()?;
    Some((head.0.to_owned(), head.1.to_owned(), value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_without_help_text_is_reported() {
        let page = Page::parse(
            "# HELP a_seconds Time.\n# TYPE a_seconds histogram\na_seconds_bucket{le=\"+Inf\"} 3\na_seconds_sum 1.5\n\
             # TYPE b counter\nb_total{x=\"{}\"} 2\nb_total 1\n# EOF\n",
        );
        assert_eq!(page.undescribed().into_iter().collect::<Vec<_>>(), ["b_total"]);
        assert_eq!(page.sum("b_total"), Some(3.0));
        assert_eq!(page.sum("c"), None);
    }
}
