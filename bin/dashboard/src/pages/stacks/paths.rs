//! The slowest and the most failing paths of a stack.

use std::cmp::Reverse;

use shoal_api::extension::HttpError;
use shoal_api::status::ingress::urls_of;
use shoal_api_types::v1::operations::ListRequestPaths;
use shoal_api_types::v1::{RequestPath, RequestPaths};
use shoal_model::Metric;
use shoal_model::units::format_metric;

use super::Stack;
use crate::links;
use crate::pages::add_warnings;
use crate::ui::{Cell, Page, Table, Tone, badge, hash};
use crate::visit::Visit;

const ROWS: usize = 10;
/// The number of the most failing paths that precede the slowest ones.
const FAILING_ROWS: usize = 5;

pub(super) async fn add(page: &mut Page, visit: &Visit, stack: &Stack<'_>) -> Result<(), HttpError> {
    if stack.services.is_empty() {
        return Ok(());
    }

    let RequestPaths { mut paths, warnings } =
        visit.call(ListRequestPaths { name: stack.name.to_owned() }).await?;
    if paths.is_empty() && stack.services.iter().all(|service| urls_of(&visit.state, service.id).is_empty()) {
        return Ok(());
    }

    paths.sort_by_key(|path| Reverse(path.errors));
    let failing = paths.iter().take(FAILING_ROWS).filter(|path| path.errors > 0).count();
    paths[failing..].sort_by(|one, other| other.mean_seconds.total_cmp(&one.mean_seconds));

    add_warnings(page, "missing-paths", &warnings);
    page.table(visit, table(&paths));
    Ok(())
}

fn table(paths: &[RequestPath]) -> Table<'_, &RequestPath> {
    let duration = |seconds: f64| {
        let text = if seconds < 1.0 {
            format_metric(Metric::Latency.name(), seconds)
        } else {
            format!("{seconds:.1} s")
        };
        Cell::text(text).sorted_by((seconds * 1e6) as u64)
    };
    let errors = |path: &RequestPath| match path.errors {
        0 => Cell::default(),
        count => Cell::html(badge(Tone::Bad, &count.to_string())).sorted_by(count),
    };

    Table::new("paths", paths, |it| format!("{:x}", hash(&(&it.service, &it.path))))
        .title("Failing and slow paths of the last minutes")
        .page_rows(ROWS)
        .column("Path", |it| Cell::code(&it.path))
        .column("Service", |it| {
            Cell::link(&it.service, format!("{}?tab=metrics", links::service(&it.service)))
        })
        .wide_only()
        .column("Requests", |it| Cell::number(it.requests))
        .wide_only()
        .column("Errors", move |it| errors(it))
        .column("Mean", move |it| duration(it.mean_seconds))
        .column("Longest", move |it| duration(it.longest_seconds))
        .wide_only()
        .empty("No recent requests", "The ingress counts them by path for five to ten minutes.")
}
