//! The results of `shoal doctor`.

use shoal_api::extension::HttpError;
use shoal_api_types::v1::operations::Diagnose;
use shoal_api_types::v1::{Diagnosis, Finding};

use super::counted;
use crate::ui::{Cell, Html, Page, Table, Tone, badge, capitalized, link_button, markup, muted};
use crate::visit::Visit;

/// The statuses of findings, most urgent first.
const STATUSES: [(&str, Tone); 5] = [
    ("error", Tone::Bad),
    ("warning", Tone::Warning),
    ("notice", Tone::Neutral),
    ("ok", Tone::Good),
    ("skipped", Tone::Neutral),
];

pub(crate) async fn show(visit: &Visit) -> Result<Page, HttpError> {
    let Diagnosis { nodes } = visit.call(Diagnose { local: false }).await?;
    let mut findings: Vec<(&str, &Finding)> =
        nodes.iter().flat_map(|node| node.findings.iter().map(|it| (node.name.as_str(), it))).collect();
    findings.sort_by_key(|(_, finding)| STATUSES.iter().position(|(status, _)| *status == finding.status));
    let count = |status| counted(findings.iter().filter(|(_, it)| it.status == status).count(), status);
    let mut page = Page::new("Doctor");
    // The checks connect to every node, so they run only on request.
    page.without_updates().action(link_button("Check again", "/ui/doctor", true));
    page.subtitle(format!(
        "Checked {}: {}, {}.",
        counted(nodes.len(), "node"),
        count("error"),
        count("warning")
    ));
    let table = Table::new("findings", findings.into_iter().enumerate(), |(at, _)| at.to_string())
        .column("Status", |(_, (_, it))| {
            let tone = STATUSES.iter().find(|(status, _)| *status == it.status).map(|(_, tone)| *tone);
            Cell::html(badge(tone.unwrap_or_default(), &it.status)).matching(&it.status)
        })
        .column("Node", |(_, (node, _))| Cell::text(*node))
        .column("Check", |(_, (_, it))| Cell::text(&it.check))
        .wide_only()
        .column("Result", |(_, (_, it))| Cell::html(result(it)).matching(&it.message));
    page.table(visit, table);
    Ok(page)
}

fn result(Finding { message, remedy, .. }: &Finding) -> Html {
    match remedy.as_str() {
        "" => capitalized(message).into(),
        remedy => markup!("{}<br>{}", capitalized(message), muted(format!("Remedy: {remedy}"))),
    }
}
