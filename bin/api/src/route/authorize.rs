//! The middleware that authenticates and authorizes each request before it is routed.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::{OriginalUri, Request};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Redirect};
use hyper::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE,
};
use hyper::{Method, StatusCode, Uri};
use shoal_api_types::v1::EXPIRY_HEADER;
use shoal_model::{AuditKind, grants};
use shoal_state::auth::Permission;
use tokio::sync::oneshot;

use crate::access::rules::{self, Rule};
use crate::access::{engine_view, read_only, redact};
use crate::context::extract::Ctx;
use crate::context::{Caller, Context};
use crate::handlers::{networks, task_containers};
use crate::http::body::{self, HttpResponse};
use crate::http::cross_site::is_cross_site_call;
use crate::http::error::HttpError;
use crate::http::listen::Access;
use crate::http::path::{RequestPath, target};
use crate::http::query::escape;

/// Time that a change may continue after its client has disconnected. Revocation closes
/// connections, so this counts toward its limit of two seconds.
const DISCONNECT_GRACE: Duration = Duration::from_secs(1);

/// A request extension that marks a request from the dashboard, whose context is authenticated.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InProcess;

/// Checks a request, and replaces its context with one that has the authenticated caller.
pub(crate) async fn authorize(
    connected: Ctx,
    path: RequestPath,
    Extension(OriginalUri(uri)): Extension<OriginalUri>,
    mut request: Request,
    next: Next,
) -> HttpResponse {
    let (method, segments) = (request.method().clone(), path.segments());
    if let Err(error) = check_listener(&connected, &request, &segments) {
        return reject(request, error).await;
    }
    let is_dashboard = path.segment(0) == "ui";
    let caller = match request.extensions().get::<InProcess>() {
        Some(_) if !connected.is_authenticated() => Err(HttpError::unauthorized("authentication required")),
        None if connected.identity.access != Access::ReadOnly => {
            connected.server.authenticator.authenticate(&connected, request.headers_mut(), is_dashboard).await
        }
        _ => Ok(connected.identity.caller.clone()),
    };
    let is_root = method == Method::GET && matches!(segments[..], [] | [""]);
    if is_root
        && (connected.identity.access == Access::Page
            || matches!(connected.identity.caller, Caller::Unverified(_)))
    {
        return Redirect::to("/ui/").into_response();
    }
    let line = format!("{method} {:.200}", request.uri().path());
    let context = Arc::new(connected.for_request(caller.clone().unwrap_or(Caller::Unverified(None)), line));
    request.extensions_mut().insert(Arc::clone(&context));
    let is_audited_change = is_audited(&context) && may_change(&context, &method, &segments);
    let response =
        context.respond_in_share(respond(Arc::clone(&context), caller, (path, uri), request, next));
    if is_audited_change { outlive_disconnect(context, response).await } else { response.await }
}

/// Runs a change in its own task. The server drops a request when its client disconnects, which
/// would otherwise allow a change without an audit record.
async fn outlive_disconnect(
    context: Arc<Context>,
    response: impl Future<Output = HttpResponse> + Send + 'static,
) -> HttpResponse {
    let (mut sender, receiver) = oneshot::channel();
    tokio::spawn(async move {
        let abandoned = async {
            sender.closed().await;
            tokio::time::sleep(DISCONNECT_GRACE).await;
        };
        tokio::select! {
            response = response => drop(sender.send(response)),
            () = abandoned => if !context.is_recorded() {
                let description = format!("{}: the client disconnected, result unknown", context.identity.request_line);
                context.spawn_record(AuditKind::Change, None, description);
            }
        }
    });
    receiver.await.unwrap_or_else(|_| HttpError::internal("failed to complete the request").into_response())
}

/// Runs the request if the caller may send it, and records it.
async fn respond(
    context: Arc<Context>,
    caller: Result<Caller, HttpError>,
    (path, uri): (RequestPath, Uri),
    request: Request,
    next: Next,
) -> HttpResponse {
    let (method, segments) = (request.method().clone(), path.segments());
    let rule = rules::rule(method.as_str(), &segments);
    let caller = match caller {
        Ok(caller) if rules::needs_quorum(method.as_str(), &segments) => {
            Box::pin(context.confirm_user()).await.map(|()| caller)
        }
        caller => caller,
    };
    let (is_identified, is_dashboard) = (caller.is_ok(), path.segment(0) == "ui");
    let mut response = match caller {
        Ok(_) if context.allows(Permission::Administer) => next.run(request).await,
        _ if rule == Some(Rule::Public) => next.run(request).await,
        Ok(_) => restricted(&context, rule, (&path, uri), request, next).await,
        Err(error) if is_dashboard && error.status == StatusCode::UNAUTHORIZED => {
            login_prompt(reject(request, error).await, &uri)
        }
        Err(error) if is_dashboard && is_navigation(&request) => {
            let text = error.message.clone();
            let mut response = reject(request, error).await.map(|_| body::full(text));
            response
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
            response
        }
        Err(error) => reject(request, error).await,
    };
    if response.status() == StatusCode::UNAUTHORIZED && !is_identified {
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"Shoal\""));
    }
    // A connection must not stay open without a user. Announcing this also keeps a browser from
    // sending its login on a connection that is about to time out.
    if !is_identified {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    if let Some(warning) = context.expiry_warning() {
        response.headers_mut().insert(EXPIRY_HEADER, body::header_text(&warning));
    }
    audit(&context, rule, &method, &segments, response.status());
    // A change has taken effect by now, so its response cannot be replaced with an error.
    if rules::is_change(method.as_str(), &segments) {
        return response;
    }
    context.limit_unread(response).await.into_response()
}

/// Enforces the listener's [`Access`] level, which limits every caller.
fn check_listener(context: &Context, request: &Request, segments: &[&str]) -> Result<(), HttpError> {
    match (context.identity.access, segments) {
        (Access::Full | Access::Cluster, _) | (Access::Page, ["ui", ..]) => Ok(()),
        (Access::Page, [] | [""]) if request.method() == Method::GET => Ok(()),
        (Access::Page, _) => {
            Err(HttpError::forbidden("this address serves only the dashboard (at /ui/), not the API"))
        }
        (Access::ReadOnly, _) => read_only::check(request, segments),
    }
}

/// Applies `rule` to the request of a viewer or deployer.
async fn restricted(
    context: &Arc<Context>,
    rule: Option<Rule>,
    (path, uri): (&RequestPath, Uri),
    mut request: Request,
    next: Next,
) -> HttpResponse {
    let segments = path.segments();
    // Names and keys in these paths may have any characters, and never reach an engine.
    let is_unambiguous = matches!(segments[..], ["ui" | "shoal", ..])
        || segments.iter().all(|segment| read_only::is_plain(segment));
    let rule = rule.filter(|_| is_unambiguous).unwrap_or(Rule::Confidential);
    let is_tenant = context.is_deployer();
    let permission = match rule {
        Rule::Unfiltered if is_tenant => Permission::Administer,
        Rule::Needs(permission) => permission,
        Rule::ClusterNetwork | Rule::Exec => Permission::Deploy,
        Rule::OwnExec if task_containers::owns_exec(context, path.id()) => Permission::Deploy,
        Rule::Attach if task_containers::attached_run(context, path.id()).is_some() => Permission::Deploy,
        Rule::OwnExec | Rule::Attach | Rule::Confidential => Permission::Administer,
        Rule::Public | Rule::Redacted | Rule::Filtered | Rule::Unfiltered => Permission::View,
        Rule::Hidden | Rule::Events | Rule::Container => Permission::View,
    };
    if let Err(error) = context.require(permission) {
        return reject(request, error).await;
    }
    let view = || is_tenant.then(|| context.api.state().unwrap_or_default());
    let is_hidden = match segments[..] {
        ["volumes", name] => view().is_some_and(|view| !engine_view::has_volume(&view, Some(name))),
        _ => rule == Rule::Hidden,
    };
    let response = match rule {
        _ if is_hidden => return reject(request, engine_view::not_found(&segments)).await,
        Rule::Events => redact::events(view(), next.run(request).await),
        Rule::Container if !is_tenant && task_containers::has_details(&uri) => {
            reject(request, context.deny(Permission::Deploy, "reading the details of logs")).await
        }
        Rule::Container if !is_tenant => next.run(request).await,
        Rule::Container | Rule::Exec | Rule::Attach | Rule::ClusterNetwork => {
            // These requests bypass the router, and with it these two steps.
            if is_cross_site_call(request.headers()) {
                return reject(request, HttpError::cross_site()).await;
            }
            *request.uri_mut() = uri;
            match rule {
                Rule::Container => task_containers::read(context, path.id(), request, path.segment(2)).await,
                Rule::Exec => task_containers::exec(context, path.id(), request).await,
                Rule::Attach => task_containers::attach(context, path.id(), request, path.segment(2)).await,
                _ => change_cluster_network(context, path.id(), request).await,
            }
            .into_response()
        }
        _ => next.run(request).await,
    };
    match (rule, path.segment(2)) {
        (Rule::Filtered, _) if !is_tenant && path.segment(0) != "containers" => response,
        (Rule::Filtered | Rule::Redacted, _) | (Rule::Container, "json") => {
            redact::engine_response(context, &segments, response).await.into_response()
        }
        _ => response,
    }
}

async fn change_cluster_network(
    context: &Context,
    id: &str,
    request: Request,
) -> Result<HttpResponse, HttpError> {
    if request.method() == Method::POST {
        return networks::create_cluster_network(context, &body::read(request.into_body()).await?).await;
    }
    let removed = networks::remove_cluster_network(context, id).await?;
    removed.ok_or_else(|| engine_view::not_found(&["networks", id]))
}

/// Reads the body first, or a client that is still sending would see a broken pipe instead of the
/// error.
async fn reject(request: Request, error: HttpError) -> HttpResponse {
    body::discard(request.into_body()).await;
    error.into_response()
}

/// Returns whether a browser will display the response as a page.
fn is_navigation(request: &Request) -> bool {
    request.headers().get("sec-fetch-mode").is_some_and(|mode| mode == "navigate")
}

/// Replaces the body of a 401 response with a page that leads a browser to the login form.
fn login_prompt(rejection: HttpResponse, uri: &Uri) -> HttpResponse {
    // Forms are posted to the address of their page.
    let next = if uri.path() == "/ui/logout" { "/ui/" } else { target(uri) };
    let login = format!("/ui/login?next={}", escape(next));
    let page = format!(
        "<!doctype html><meta http-equiv=\"refresh\" content=\"0; url={login}\"><title>Shoal</title>\
         <a href=\"{login}\">Log in</a>"
    );
    let mut response = rejection.map(|_| body::full(page));
    for (name, value) in [
        (CONTENT_TYPE, "text/html; charset=utf-8"),
        (CONTENT_SECURITY_POLICY, "default-src 'none'; frame-ancestors 'none'"),
        (CACHE_CONTROL, "no-store"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

fn is_audited(context: &Context) -> bool {
    matches!(context.identity.caller, Caller::User(_) | Caller::Certificate(_))
}

/// Returns whether a request can change something. Every user can send Consul requests, where even
/// invalid input gets status 500, and each record costs a commit.
fn may_change(context: &Context, method: &Method, segments: &[&str]) -> bool {
    let is_read_only = || {
        let state = context.api.state().ok()?;
        let token = state.tokens().with_digest(&context.user()?.token)?;
        Some(token.grants.resources(grants::Access::Write).next().is_none())
    };
    rules::is_change(method.as_str(), segments)
        && !(matches!(segments, ["shoal", "v1", "consul", ..]) && is_read_only() == Some(true))
}

/// Records the requests of remote clients that their handlers have not described, such as those
/// that go to an engine.
fn audit(context: &Context, rule: Option<Rule>, method: &Method, segments: &[&str], status: StatusCode) {
    if !is_audited(context) || context.is_recorded() {
        return;
    }
    let line = || context.identity.request_line.to_string();
    if status == StatusCode::FORBIDDEN && matches!(segments, ["shoal", "v1", "consul", ..]) {
        context.record_denial(format!("{}: missing grant", line()));
    } else if status.is_success() && rule == Some(Rule::Confidential) {
        context.spawn_record(AuditKind::Access, None, line());
    } else if may_change(context, method, segments) && !rules::records_own_changes(segments) {
        if status.is_success() {
            context.spawn_record(AuditKind::Change, None, line());
        } else if status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED {
            // For example, a transaction can be committed although its result is too large to send.
            context.spawn_record(
                AuditKind::Change,
                None,
                format!("{}: status {status}, result unknown", line()),
            );
        }
    }
}
