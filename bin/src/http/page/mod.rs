//! The page: a cluster as people look at it. The HTML is made here of the committed state; one stream for each open page tells what changes.
//!
//! Names, labels and messages are strangers' text: templates escape it, and a browser that keeps to the policy runs no script but ours.

mod actions;
mod changes;
mod events;
mod live;
mod log_lines;
mod map;
mod networks;
mod node;
mod overview;
mod parts;
mod plots;
pub(super) mod problems;
pub(super) mod rows;
mod service;
mod shell;
mod task;
mod terminal;
mod view;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, LazyLock};

use askama::Template;
use hyper::body::Incoming;
use hyper::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, LOCATION, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS,
};
use hyper::{Method, Request, Response, StatusCode};

pub(super) use self::shell::Shells;
use self::view::{Page, View};
use super::body::{self, Answer};
use super::context::Context;
use super::cross_site::is_own_form;
use super::error::HttpError;
use super::query::{Query, escape};

/// Nothing is loaded from elsewhere, no other page shows this one, and forms lead here.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Files that never change while this program runs.
const FILES: [(&str, &str, &str); 3] = [
    ("page.css", "text/css; charset=utf-8", include_str!("../../../templates/page.css")),
    ("page.js", "text/javascript; charset=utf-8", include_str!("../../../templates/page.js")),
    ("icon.svg", "image/svg+xml", include_str!("../../../templates/icon.svg")),
];

/// The query of their addresses. It changes with them, so a browser may keep them, and draws a page without asking for more.
fn files_version() -> &'static str {
    static VERSION: LazyLock<String> =
        LazyLock::new(|| format!("{:x}", BuildHasherDefault::<DefaultHasher>::new().hash_one(FILES)));
    &VERSION
}

#[derive(Template)]
#[template(path = "layout.html")]
struct Layout<'a> {
    title: &'a str,
    /// Where what changes is told; empty if nothing does.
    live: String,
    summary: String,
    body: &'a str,
}

#[derive(Template)]
#[template(path = "error.html")]
struct ErrorBody<'a> {
    message: &'a str,
}

/// Answer what is below `/ui`. Errors are pages, too.
pub(super) async fn answer(context: &Arc<Context>, request: Request<Incoming>, segments: &[&str]) -> Answer {
    let answered = match *request.method() {
        Method::GET if segments == ["plots"] => curves(context, &request).await,
        Method::GET if segments == ["shell"] => shell::open(context, &request).await,
        Method::GET => look(context, &request, segments),
        Method::POST if !is_own_form(request.headers()) => {
            Err(HttpError::forbidden("this form was sent by another site, and nothing was done"))
        }
        Method::POST if segments == ["shell"] => shell::keys(context, request).await,
        Method::POST => actions::perform(context, request, segments).await,
        _ => Err(HttpError::no_page()),
    };
    answered.unwrap_or_else(|error| {
        context.refusals.count(error.status);
        let body = ErrorBody { message: &error.message }.render().unwrap_or_default();
        html(
            error.status,
            &Layout { title: "Not done", live: String::new(), summary: String::new(), body: &body },
        )
    })
}

fn look(context: &Arc<Context>, request: &Request<Incoming>, segments: &[&str]) -> Result<Answer, HttpError> {
    if let [name] = segments
        && let Some((_, kind, text)) = FILES.iter().find(|(file, ..)| file == name)
    {
        let mut answer = secured(StatusCode::OK, kind, (*text).to_owned());
        if request.uri().query() == Some(files_version()) {
            answer
                .headers_mut()
                .insert(CACHE_CONTROL, HeaderValue::from_static("private, max-age=86400, immutable"));
        }
        return Ok(answer);
    }
    let query = Query::parse(request.uri().query())?;
    if segments == ["live"] {
        return live::stream(context, &query);
    }
    let view = View::at(segments, &query).ok_or_else(HttpError::no_page)?;
    context.journal.attach(&context.api);
    let state = context.api.state()?;
    let page = view.render(context, &state)?;
    let address = request.uri().path_and_query().map_or("/ui/", |address| address.as_str());
    Ok(whole_page(&page, format!("/ui/live?index={}&of={}", state.applied(), escape(address))))
}

/// Curves, for a page that is open.
async fn curves(context: &Context, request: &Request<Incoming>) -> Result<Answer, HttpError> {
    let text = plots::show(context, &Query::parse(request.uri().query())?).await?;
    Ok(secured(StatusCode::OK, "text/html; charset=utf-8", text))
}

fn whole_page(page: &Page, live: String) -> Answer {
    let summary = page.lists.last().map(ToString::to_string).unwrap_or_default();
    html(StatusCode::OK, &Layout { title: &page.title, live, summary, body: &page.body })
}

fn html(status: StatusCode, template: &impl Template) -> Answer {
    match template.render() {
        Ok(text) => secured(status, "text/html; charset=utf-8", text),
        Err(error) => body::error(&HttpError::internal(error.to_string())),
    }
}

fn secured(status: StatusCode, kind: &'static str, text: String) -> Answer {
    let mut answer = Response::new(body::full(text));
    *answer.status_mut() = status;
    let headers = answer.headers_mut();
    for (name, value) in [
        (CONTENT_TYPE, kind),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "same-origin"),
        (CACHE_CONTROL, "no-store"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    answer
}

/// Lead the browser on, after a form was done.
pub(super) fn see(address: &str) -> Answer {
    let mut answer = body::empty(StatusCode::SEE_OTHER);
    if let Ok(address) = HeaderValue::from_str(address) {
        answer.headers_mut().insert(LOCATION, address);
    }
    answer
}
