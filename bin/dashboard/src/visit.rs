//! A request for a page, with everything that is needed to render it or to perform its action.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use shoal_agent::logs::LogLine;
use shoal_api::extension::{Context, HttpError, Query, RequestPath, escape, now, unescape};
use shoal_model::TaskId;
use shoal_state::store::State;

use crate::problems::Problems;

/// A failed task with its last output.
pub(crate) type LastLines = Arc<Mutex<Option<(TaskId, Vec<LogLine>)>>>;

pub(crate) struct Visit {
    /// Acts as the requesting user.
    pub(crate) context: Arc<Context>,
    /// The committed state. It is not redacted: show specs only through `Context::visible_spec` or
    /// `Context::call`.
    pub(crate) state: State,
    pub(crate) query: Query,
    /// The submitted form, which is empty for a GET request.
    pub(crate) form: Query,
    /// The error of the submitted action, while its page is rendered again.
    pub(crate) error: Option<HttpError>,
    /// Shared by the renderings of a live page, so that they search the logs only once.
    pub(crate) last_lines: LastLines,
    problems: OnceLock<Problems>,
    path: RequestPath,
    query_text: String,
}

impl Visit {
    /// Creates a visit of `url`, which is a path with an optional query string.
    ///
    /// # Errors
    /// 400 if the URL is malformed.
    pub(crate) fn new(context: Arc<Context>, state: State, url: &str) -> Result<Self, HttpError> {
        let (path, query_text) = url.split_once('?').unwrap_or((url, ""));
        Ok(Self {
            context,
            state,
            query: Query::parse(Some(query_text))?,
            form: Query::default(),
            error: None,
            last_lines: LastLines::default(),
            problems: OnceLock::new(),
            path: RequestPath::parse(path)?,
            query_text: query_text.to_owned(),
        })
    }

    /// Returns the problems that the user may see.
    pub(crate) fn problems(&self) -> &Problems {
        self.problems
            .get_or_init(|| Problems::new(&self.state, self.context.api.problems(&self.state, now())))
    }

    /// Returns the decoded path segments after `/ui`.
    pub(crate) fn segments(&self) -> Vec<&str> {
        self.path.segments().into_iter().skip(1).collect()
    }

    /// Returns a query parameter, or an empty string if it is absent.
    pub(crate) fn parameter(&self, name: &str) -> &str {
        self.query.get(name).unwrap_or_default()
    }

    /// Returns the name of the submitted action, or an empty string for a GET request.
    pub(crate) fn action(&self) -> &str {
        self.form.get("do").unwrap_or_default()
    }

    /// Returns a field of the submitted form.
    ///
    /// # Errors
    /// 400 if it is missing or empty.
    pub(crate) fn field(&self, name: &str) -> Result<&str, HttpError> {
        self.form.get(name).ok_or_else(|| HttpError::field(name, "must not be empty"))
    }

    pub(crate) fn unknown_action(&self) -> HttpError {
        HttpError::field("do", format!("unknown action {:?}", self.action()))
    }

    /// Returns the query parameters whose names are not in `names`.
    pub(crate) fn parameters_except(&self, names: &[&str]) -> Vec<(String, String)> {
        let decode = |pair: &str| {
            let (name, value) = pair.split_once('=')?;
            unescape(name, true).ok().zip(unescape(value, true).ok())
        };
        let pairs = self.query_text.split('&').filter_map(decode);
        pairs.filter(|(name, _)| !names.contains(&name.as_str())).collect()
    }

    /// Returns the current URL with some query parameters replaced. An empty value removes one.
    pub(crate) fn url_with(&self, changes: &[(&str, &str)]) -> String {
        let kept = self.parameters_except(&changes.iter().map(|(name, _)| *name).collect::<Vec<_>>());
        let pairs =
            kept.iter().map(|(name, value)| (name.as_str(), value.as_str())).chain(changes.iter().copied());
        let encode = |(name, value)| format!("{}={}", escape(name), escape(value));
        let query: Vec<String> = pairs.filter(|(_, value)| !value.is_empty()).map(encode).collect();
        let path = self.segments().into_iter().map(escape).collect::<Vec<_>>().join("/");
        format!("/ui/{path}{}{}", if query.is_empty() { "" } else { "?" }, query.join("&"))
    }
}
