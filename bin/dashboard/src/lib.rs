//! The web dashboard. Pages are rendered on the server from the committed state, and each open page
//! receives updates through an event stream.
//!
//! Names, labels and messages are untrusted. Templates escape them, and the Content Security Policy
//! only allows the dashboard's own script.
//!
//! The daemon mounts [`router`] in the API server, and runs [`emulate_terminal`] in a child process
//! for each container shell.

mod actions;
mod changes;
mod charts;
mod containers;
mod emulator;
mod events;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod live;
mod log_lines;
mod map;
mod networks;
mod node;
mod overview;
mod parts;
mod rows;
mod service;
mod shell;
mod task;
mod terminal;
mod view;

#[cfg(test)]
mod tests;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, LazyLock};

use askama::Template;
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{Next, from_fn, map_response};
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use axum::{Extension, Router};
use hyper::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS,
};
use hyper::{Method, StatusCode, Uri};
use shoal_api::extension::{Context, HttpError, Query, RequestPath, escape, is_same_origin_form};

pub use self::emulator::{EMULATE_TERMINAL, emulate_terminal};
use self::view::{Page, View};

/// Content Security Policy: forbids external resources, framing and cross-origin form targets.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Static assets as (name, content type, contents).
const ASSETS: [(&str, &str, &str); 3] = [
    ("dashboard.css", "text/css; charset=utf-8", include_str!("../assets/dashboard.css")),
    ("dashboard.js", "text/javascript; charset=utf-8", include_str!("../assets/dashboard.js")),
    ("icon.svg", "image/svg+xml", include_str!("../assets/icon.svg")),
];

/// Returns a hash of the static assets. It is the query string of their URLs, so browsers can cache
/// them without revalidating.
fn assets_version() -> &'static str {
    static VERSION: LazyLock<String> =
        LazyLock::new(|| format!("{:x}", BuildHasherDefault::<DefaultHasher>::new().hash_one(ASSETS)));
    &VERSION
}

#[derive(Template)]
#[template(path = "layout.html")]
struct Layout<'a> {
    title: &'a str,
    /// URL of the live update stream, or empty for a static page.
    live: String,
    summary: String,
    body: &'a str,
}

#[derive(Template)]
#[template(path = "error.html")]
struct ErrorBody<'a> {
    message: &'a str,
}

/// Returns the routes under `/ui`.
///
/// ```
/// use shoal_api::ServeOptions;
///
/// let options = ServeOptions { extensions: shoal_dashboard::router(), ..ServeOptions::default() };
/// assert!(options.extensions.has_routes());
/// ```
pub fn router() -> Router {
    // Unlisted methods get a 404. This includes `HEAD`, which would otherwise open event streams.
    let not_found = async || HttpError::no_route();
    let methods = || any(not_found).head(not_found);
    let mut router = Router::new()
        .route("/ui", methods().get(page))
        .route("/ui/{*view}", methods().get(page).post(actions::perform))
        .route("/ui/live", methods().get(live::stream))
        .route("/ui/charts", methods().get(charts_fragment))
        .route("/ui/shell", methods().get(shell::watch).post(shell::keys));
    for (name, kind, text) in ASSETS {
        let handler = move |uri: Uri| async move { asset(&uri, kind, text) };
        router = router.route(&format!("/ui/{name}"), methods().get(handler));
    }
    router
        .route_layer(from_fn(reject_cross_site_forms))
        .route_layer(map_response(render_error))
        .with_state(Arc::new(shell::Shells::default()))
}

async fn reject_cross_site_forms(request: Request, next: Next) -> Result<Response, HttpError> {
    if request.method() == Method::POST && !is_same_origin_form(request.headers()) {
        return Err(HttpError::forbidden("cross-site form submission rejected: no changes were made"));
    }
    Ok(next.run(request).await)
}

/// Replaces a JSON error response with an HTML page.
async fn render_error(mut response: Response) -> Response {
    let Some(error) = response.extensions_mut().remove::<HttpError>() else { return response };
    let body = ErrorBody { message: &error.message }.render().unwrap_or_default();
    let layout = Layout { title: "Request failed", live: String::new(), summary: String::new(), body: &body };
    let mut page = html(error.status, &layout);
    // The API server uses this extension to count rejected requests.
    page.extensions_mut().insert(error);
    page
}

fn asset(uri: &Uri, kind: &'static str, text: &'static str) -> Response {
    let mut response = secure_response(StatusCode::OK, kind, text);
    if uri.query() == Some(assets_version()) {
        let cached = HeaderValue::from_static("private, max-age=86400, immutable");
        response.headers_mut().insert(CACHE_CONTROL, cached);
    }
    response
}

/// Renders the [`View`] at the request's path.
async fn page(
    Extension(context): Extension<Arc<Context>>,
    path: RequestPath,
    query: Query,
    uri: Uri,
) -> Result<Response, HttpError> {
    let view = View::at(&path, &query).ok_or_else(HttpError::no_route)?;
    context.record_events();
    let state = context.api.state()?;
    let page = view.render(&context, &state)?;
    let address = uri.path_and_query().map_or("/ui/", |address| address.as_str());
    Ok(full_page(&page, format!("/ui/live?index={}&of={}", state.applied(), escape(address))))
}

/// Returns the charts as an HTML fragment for an open page.
async fn charts_fragment(
    Extension(context): Extension<Arc<Context>>,
    query: Query,
) -> Result<Response, HttpError> {
    Ok(secure_response(StatusCode::OK, "text/html; charset=utf-8", charts::show(&context, &query).await?))
}

#[derive(Template)]
#[template(path = "warnings.html")]
struct WarningsBody<'a> {
    warnings: &'a [String],
    next: &'a str,
}

/// Shows the warnings of an action that has succeeded, with a link to `next`.
fn warnings_page(warnings: &[String], next: &str) -> Response {
    let body = WarningsBody { warnings, next }.render().unwrap_or_default();
    html(
        StatusCode::OK,
        &Layout {
            title: "Completed with warnings",
            live: String::new(),
            summary: String::new(),
            body: &body,
        },
    )
}

fn full_page(page: &Page, live: String) -> Response {
    let summary = page.lists.last().map(ToString::to_string).unwrap_or_default();
    html(StatusCode::OK, &Layout { title: &page.title, live, summary, body: &page.body })
}

fn html(status: StatusCode, template: &impl Template) -> Response {
    match template.render() {
        Ok(text) => secure_response(status, "text/html; charset=utf-8", text),
        Err(error) => HttpError::internal(error.to_string()).into_response(),
    }
}

fn secure_response(status: StatusCode, kind: &'static str, text: impl Into<Body>) -> Response {
    let mut reply = Response::new(text.into());
    *reply.status_mut() = status;
    let headers = reply.headers_mut();
    for (name, value) in [
        (CONTENT_TYPE, kind),
        (CONTENT_SECURITY_POLICY, CSP),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "same-origin"),
        (CACHE_CONTROL, "no-store"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    reply
}
