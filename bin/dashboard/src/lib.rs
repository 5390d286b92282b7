//! The web dashboard. Pages are rendered on the server from the committed state, and each open page
//! receives updates through an event stream.
//!
//! Names, labels and messages are untrusted. Templates escape them, and the Content Security Policy
//! only allows the dashboard's own scripts.
//!
//! `routes` maps paths to the modules in `pages`, which build their content from the components in
//! `ui`. `live`, `logs` and `shell` produce event streams, and `streams` carries all of a browser's
//! streams over one connection.
//!
//! The daemon mounts [`router`] in the API server, and runs [`emulate_terminal`] in a child process
//! for each container shell.
//!
//! # Layers
//!
//! A module imports only from its own layer, without cycles, and from the layers before it:
//!
//! 1. `visit` is one request, and `api`, `input`, `links`, `problems` and `sse` are helpers.
//! 2. `ui` has the components, and `terminal` and `emulator` render a shell.
//! 3. `revisions`, `charts`, `logs` and `shell` are features that pages embed.
//! 4. `pages` and `login`.
//! 5. `routes`, `live` and `streams` serve the pages and their updates.

// The tests count allocations with a custom allocator.
#![cfg_attr(not(test), forbid(unsafe_code))]

mod api;
mod charts;
mod emulator;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod input;
mod links;
mod live;
mod login;
mod logs;
mod pages;
mod problems;
mod revisions;
mod routes;
mod shell;
mod sse;
mod streams;
mod terminal;
mod ui;
mod visit;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::any;
use axum::{Extension, Router};
use hyper::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS,
};
use hyper::{Method, StatusCode, Uri};
use shoal_api::extension::{Buffered, Context, HttpError, Query, is_same_origin_form, read_body};

pub use self::emulator::{EMULATE_TERMINAL, emulate_terminal};
use self::pages::Outcome;
use self::streams::Registry;
use self::ui::{
    ASSETS, Html, Page, Tone, alert, assets_version, capitalized, document, link_button, plain_document,
};
use self::visit::Visit;

/// Maximum size of a form body, large enough for a percent-encoded stack file.
const FORM_BYTES_MAX: usize = 2 << 20;
const HTML: &str = "text/html; charset=utf-8";
/// Content Security Policy: forbids external resources, framing and cross-origin form targets.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Returns an unguessable ID for an entry of the [`Registry`].
fn random_id(context: &Context) -> String {
    context.with_rng(|rng| format!("{:016x}{:016x}", rng.next_u64(), rng.next_u64()))
}

/// Returns the name of the user who owns an entry of the [`Registry`], or `None` for a local
/// administrator.
fn owner(context: &Context) -> Option<String> {
    context.user().map(|user| user.name.clone())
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
        .route("/ui/{*view}", methods().get(page).post(action))
        .route("/ui/login", methods().get(login::show).post(login::log_in))
        .route("/ui/logout", methods().post(login::log_out))
        .route("/ui/session", methods().get(login::check))
        .route("/ui/live", methods().get(streams::single))
        .route("/ui/logs", methods().get(streams::single))
        .route("/ui/logs/download", methods().get(logs::download))
        .route("/ui/shell", methods().get(streams::single).post(shell::keys))
        .route("/ui/streams", methods().get(streams::open_channel).post(streams::subscribe))
        .route("/ui/backups/{name}", methods().get(pages::backups::download))
        .route("/ui/charts", methods().get(charts_fragment));
    for (name, kind, text) in ASSETS {
        let handler = move |uri: Uri| async move { asset(&uri, kind, text) };
        router = router.route(&format!("/ui/{name}"), methods().get(handler));
    }
    router
        .route_layer(from_fn(reject_cross_site_forms))
        .route_layer(from_fn(render_error))
        .with_state(Arc::new(Registry::default()))
}

async fn reject_cross_site_forms(request: Request, next: Next) -> Result<Response, HttpError> {
    if request.method() == Method::POST && !is_same_origin_form(request.headers()) {
        return Err(HttpError::forbidden("cross-site form submission rejected: no changes were made"));
    }
    Ok(next.run(request).await)
}

/// Replaces a JSON error response with an HTML page.
async fn render_error(Extension(context): Extension<Arc<Context>>, request: Request, next: Next) -> Response {
    let response = next.run(request).await;
    let is_page = response.headers().get(CONTENT_TYPE).is_some_and(|kind| kind == HTML);
    let Some(error) = response.extensions().get::<HttpError>().filter(|_| !is_page) else { return response };
    let mut page = Page::new(match error.status {
        StatusCode::NOT_FOUND => "Not found",
        StatusCode::FORBIDDEN => "Access denied",
        _ => "Request failed",
    });
    page.block("error", alert(Tone::Bad, capitalized(&error.message)));
    page.block("back", link_button("Back to the overview", "/ui/", false));
    html(plain_document(&context, page), Some(error))
}

fn asset(uri: &Uri, kind: &'static str, text: &'static str) -> Response {
    let mut response = secure_response(StatusCode::OK, kind, text);
    if uri.query() == Some(assets_version()) {
        let cached = HeaderValue::from_static("private, max-age=86400, immutable");
        response.headers_mut().insert(CACHE_CONTROL, cached);
    }
    response
}

/// Returns the path and query of a request.
fn url_of(uri: &Uri) -> &str {
    uri.path_and_query().map_or("/ui/", |url| url.as_str())
}

async fn read_form(body: Body, bytes_max: usize) -> Result<Query, HttpError> {
    let bytes = read_body(body, bytes_max).await?;
    let text = str::from_utf8(&bytes).map_err(|_| HttpError::invalid("invalid form data: expected UTF-8"))?;
    Query::parse(Some(text))
}

/// Renders the page at the request's path.
async fn page(Extension(context): Extension<Arc<Context>>, uri: Uri) -> Result<Response, HttpError> {
    let state = context.api.state()?;
    let visit = Visit::new(context, state, url_of(&uri))?;
    let page = routes::show(&visit).await?;
    Ok(html(document(&visit, page, &[]), None))
}

/// Performs the action of a form. If it fails, shows its page again with the error.
async fn action(
    Extension(context): Extension<Arc<Context>>,
    uri: Uri,
    body: Body,
) -> Result<Response, HttpError> {
    let form = read_form(body, FORM_BYTES_MAX).await?;
    let state = context.read_state().await?;
    let mut visit = Visit::new(context, state, url_of(&uri))?;
    visit.form = form;
    let mut warnings = Vec::new();
    match routes::perform(&visit).await {
        Ok(Outcome::Redirect(url)) => return Ok(Redirect::to(&url).into_response()),
        Ok(Outcome::Show(mut page)) => {
            page.without_updates();
            return Ok(html(document(&visit, *page, &[]), None));
        }
        Ok(Outcome::Warnings(found)) if !found.is_empty() => {
            warnings = found;
            visit.state = visit.context.read_state().await?;
        }
        Ok(Outcome::Reload | Outcome::Warnings(_)) => {
            return Ok(Redirect::to(&visit.url_with(&[])).into_response());
        }
        Err(error) => visit.error = Some(error),
    }
    let page = routes::show(&visit).await.map_err(|error| visit.error.clone().unwrap_or(error))?;
    Ok(html(document(&visit, page, &warnings), visit.error.as_ref()))
}

/// Returns the charts as an HTML fragment for an open page.
async fn charts_fragment(
    Extension(context): Extension<Arc<Context>>,
    query: Query,
) -> Result<Response, HttpError> {
    Ok(html(charts::show(&context, &query).await?, None))
}

/// Returns an HTML response, with the status of the error that it shows, if any.
fn html(document: Html, error: Option<&HttpError>) -> Response {
    let mut response =
        secure_response(error.map_or(StatusCode::OK, |error| error.status), HTML, document.to_string());
    if let Some(error) = error {
        // The API server uses this extension to count rejected requests.
        response.extensions_mut().insert(error.clone());
    }
    Buffered::mark(response)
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
