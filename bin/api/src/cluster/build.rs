//! `POST /build` on the cluster endpoint. A build runs on the manager that receives the request,
//! unless constraints or affinities in its build arguments select another node.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::Request;
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::CONTENT_LENGTH;
use serde_json::{Value, json};
use shoal_model::directives::Directives;
use shoal_model::{
    ClusterContainer, ClusterContainerSpec, Expression, NodeId, NodeRestriction, RestrictionCause,
};
use tokio::sync::mpsc;

use super::images;
use super::objects::{Target, retarget};
use crate::context::Context;
use crate::engine::fleet::{Fleet, shares_engine};
use crate::engine::lines::Lines;
use crate::engine::{engines, proxy};
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;

/// Maximum number of output lines buffered for a slow client.
const QUEUE_LINES: usize = 16;

type Arguments = BTreeMap<String, Option<String>>;

/// Removes the expressions from the build arguments. Clients split `constraint:node==a` at the first
/// `=`, so it arrives as the name `constraint:node` and the value `=a`.
fn take_expressions(arguments: &mut Arguments) -> Result<Vec<Expression>, HttpError> {
    let taken =
        arguments.extract_if(.., |name, _| name.starts_with("constraint:") || name.starts_with("affinity:"));
    let mut entries = taken
        .map(|(name, value)| value.map_or_else(|| name.clone(), |value| format!("{name}={value}")))
        .collect();
    let directives = Directives::extract(&mut entries, &mut BTreeMap::new());
    Ok(directives.map_err(|error| HttpError::invalid(error.to_string()))?.expressions)
}

async fn choose_node(context: &Context, expressions: Vec<Expression>) -> Result<NodeId, HttpError> {
    let (state, mut restrictions) = (context.read().await?.state, Vec::new());
    for expression in expressions.iter().filter(|expression| expression.is_image_affinity()) {
        let holders = images::holders(context, &state, expression).await;
        let nodes = state.nodes().map(|node| node.id).filter(|id| expression.passes(holders.contains(id)));
        let cause = RestrictionCause::ImageAffinity(expression.clone());
        restrictions.push(NodeRestriction { cause, nodes: nodes.collect() });
    }
    let spec =
        Arc::new(ClusterContainerSpec { expressions, restrictions, ..ClusterContainerSpec::default() });
    let chosen = crate::scheduler::build(context, &state)
        .await?
        .choose_node(&state, &ClusterContainer { spec, ..Default::default() });
    chosen.map_err(|reason| HttpError::internal(format!("failed to place the build: {reason}")))
}

/// `POST /build`
pub(super) async fn run(
    context: &Arc<Context>,
    target: &Target,
    mut request: Request,
) -> Result<HttpResponse, HttpError> {
    let (query, names) = (target.query()?, target.all("t"));
    // The engine would give the build's containers addresses that the cluster has not allocated.
    let (state, mode) = (context.api.state()?, query.get("networkmode").unwrap_or_default());
    if state.network_named(mode).or_else(|| state.network(mode.parse().ok()?)).is_some() {
        return Err(HttpError::invalid(format!(
            "failed to build in network {mode}: a build cannot join an overlay; use a local network, \
             such as one created as NODE/NAME"
        )));
    }
    // The engine rejects malformed arguments.
    let arguments = query.get("buildargs").and_then(|json| serde_json::from_str(json).ok());
    let mut arguments: Arguments = arguments.unwrap_or_default();
    let expressions = take_expressions(&mut arguments)?;
    if expressions.is_empty() {
        return images::tags::forward(context, names, request).await;
    }
    let (node, arguments) = (choose_node(context, expressions).await?, json!(arguments).to_string());
    let fleet = Fleet::current(context).await?;
    if context.api.local().node_id.is_some_and(|own| shares_engine(context, own, node)) {
        retarget(&mut request, &target.with(&[("buildargs", &arguments)]))?;
        return images::tags::forward(context, names, request).await;
    }
    if query.get("version") == Some("2") {
        return Err(HttpError::invalid(format!(
            "failed to build on node {}: a BuildKit session cannot move to another node; set \
             DOCKER_BUILDKIT=0, or remove the expressions from the build arguments",
            fleet.state.node(node).map_or("", |node| node.name())
        )));
    }
    retarget(&mut request, &target.with(&[("buildargs", &arguments), ("t", ""), ("session", "")]))?;
    let response = proxy::forward_to(context, engines::engine_of(context, node)?, request).await?;
    if response.status() != StatusCode::OK {
        return Ok(response);
    }
    let (mut head, output) = response.into_parts();
    head.headers.remove(CONTENT_LENGTH);
    let (client, queue) = mpsc::channel(QUEUE_LINES);
    let build = RemoteBuild { context: Arc::clone(context), node, names, is_quiet: query.flag("q"), client };
    tokio::spawn(async move {
        tokio::select! {
            biased;
            () = build.client.closed() => {}
            result = build.relay(Lines::new(output)) => if let Err(HttpError { message, .. }) = result {
                build.send(&json!({ "errorDetail": { "message": message }, "error": message })).await;
            },
        }
    });
    Ok(HttpResponse::from_parts(head, body::queued(queue)))
}

struct RemoteBuild {
    context: Arc<Context>,
    node: NodeId,
    names: Vec<String>,
    is_quiet: bool,
    client: mpsc::Sender<Bytes>,
}

impl RemoteBuild {
    /// Relays the build's output, and then copies the result to this manager.
    async fn relay(&self, mut output: Lines) -> Result<(), HttpError> {
        let mut built = None;
        while let Some(line) = output.next().await {
            let Ok(message) = serde_json::from_slice::<Value>(&line) else { continue };
            self.send(&message).await;
            if message.get("error").is_some() || message.get("errorDetail").is_some() {
                return Ok(());
            }
            // Only the last line has the ID of the built image. Earlier IDs belong to intermediate
            // stages, or were printed by a build step.
            let text = message["stream"].as_str().unwrap_or_default().trim();
            let id = if self.is_quiet { Some(text) } else { text.strip_prefix("Successfully built ") };
            built = id.filter(|id| !id.is_empty()).map(str::to_owned);
        }
        let incomplete =
            || HttpError::bad_gateway(format!("the build on node {} ended without a result", self.node));
        let id = images::adopt(&self.context, self.node, &built.ok_or_else(incomplete)?, &self.names).await?;
        if !self.is_quiet {
            self.send(&json!({ "aux": { "ID": id } })).await;
            for name in &self.names {
                self.send(&json!({ "stream": format!("Successfully tagged {name}\n") })).await;
            }
        }
        Ok(())
    }

    async fn send(&self, message: &Value) {
        // Ignore errors. If the client has disconnected, the task in `run` cancels the build.
        let _ = self.client.send(format!("{message}\r\n").into()).await;
    }
}
