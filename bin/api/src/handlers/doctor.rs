//! `/shoal/v1/doctor`: checks of the hosts and of the connections between them.

use hyper::StatusCode;
use shoal_agent::doctor::{Finding, NodeReport};
use shoal_api_types::v1;

use crate::context::Context;
use crate::http::body::{self, HttpResponse};
use crate::http::query::Query;

/// `GET /shoal/v1/doctor?local`: checks this node and, on a manager without `local`, all others.
pub(crate) async fn run(context: &Context, query: &Query) -> HttpResponse {
    let finding = |Finding { check, status, message, remedy }| v1::Finding {
        check,
        status: status.name().to_owned(),
        message,
        remedy,
    };
    let node = |NodeReport { name, findings }| v1::NodeDiagnosis {
        name,
        findings: findings.into_iter().map(finding).collect(),
    };
    let reports = context.api.diagnose(query.flag("local")).await;
    body::json(StatusCode::OK, &v1::Diagnosis { nodes: reports.into_iter().map(node).collect() })
}
