//! Login with a user's token, and logout.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::response::{IntoResponse as _, Redirect, Response};
use hyper::header::SET_COOKIE;
use hyper::{HeaderMap, StatusCode, Uri};
use shoal_api::extension::{Context, HttpError};
use shoal_state::store::State;

use crate::ui::{Field, Form, Page, code, markup, plain_document};
use crate::visit::Visit;
use crate::{html, read_form, url_of};

/// Maximum size of the login form, which anyone can submit.
const FORM_BYTES_MAX: usize = 1 << 10;

/// Creates a visit that has no access to the cluster state.
fn visit(context: Arc<Context>, uri: &Uri) -> Result<Visit, HttpError> {
    Visit::new(context, State::default(), url_of(uri))
}

/// `GET /ui/login?next`
pub(crate) async fn show(
    Extension(context): Extension<Arc<Context>>,
    uri: Uri,
) -> Result<Response, HttpError> {
    let visit = visit(context, &uri)?;
    if visit.context.is_authenticated() {
        return Ok(Redirect::to(destination(visit.parameter("next"))).into_response());
    }
    Ok(form(&visit))
}

/// `POST /ui/login?next`
pub(crate) async fn log_in(
    Extension(context): Extension<Arc<Context>>,
    uri: Uri,
    body: Body,
) -> Result<Response, HttpError> {
    let mut visit = visit(context, &uri)?;
    visit.form = read_form(body, FORM_BYTES_MAX).await?;
    match visit.context.log_in(visit.form.get("token").unwrap_or_default().trim()).await {
        Ok(cookie) => {
            Ok(([(SET_COOKIE, cookie)], Redirect::to(destination(visit.parameter("next")))).into_response())
        }
        Err(error) => {
            visit.error = Some(error);
            Ok(form(&visit))
        }
    }
}

/// `GET /ui/session`: lets a page find out why it lost its stream. The API server responds instead,
/// with 401 if the session has ended and with 503 if it cannot verify the session.
pub(crate) async fn check() -> StatusCode {
    StatusCode::NO_CONTENT
}

/// `POST /ui/logout`
pub(crate) async fn log_out(Extension(context): Extension<Arc<Context>>, headers: HeaderMap) -> Response {
    ([(SET_COOKIE, context.log_out(&headers))], Redirect::to("/ui/login")).into_response()
}

fn form(visit: &Visit) -> Response {
    let hint = markup!("Administrators create tokens with {}.", code("shoal user create"));
    let form = Form::new("login", "Log in").field(Field::password("token", "Token").required().hint(hint));
    let mut page = Page::new("Log in");
    let form = page.render_form(visit, form);
    page.block("login", markup!(r#"<div class="panel"><div class="body">{}</div></div>"#, form));
    html(plain_document(&visit.context, page), visit.error.as_ref())
}

/// Returns `next` if it is a dashboard URL, and otherwise the overview. Anyone can craft a login
/// link, so `next` must not lead to another site or to the API.
fn destination(next: &str) -> &str {
    let path = next.split('?').next().unwrap_or_default().to_ascii_lowercase().replace("%2e", ".");
    let is_plain = next.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    let is_page = path.starts_with("/ui/") && !path.contains("/..") && !path.starts_with("/ui/log");
    if is_plain && is_page { next } else { "/ui/" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_redirects_only_to_dashboard_pages() {
        assert_eq!(destination("/ui/services/web?tab=logs"), "/ui/services/web?tab=logs");
        for next in [
            "",
            "https://evil.example/ui/",
            "//evil.example/ui/",
            "/ui/../info",
            "/ui/%2E./info",
            "/ui/\\evil.example",
            "/ui/\r\nSet-Cookie: a=b",
            "/ui/login",
        ] {
            assert_eq!(destination(next), "/ui/", "{next:?}");
        }
    }
}
