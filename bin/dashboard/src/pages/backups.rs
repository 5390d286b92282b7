//! The backups on this manager.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::response::Response;
use hyper::StatusCode;
use hyper::header::{CONTENT_DISPOSITION, HeaderValue};
use shoal_api::extension::{Context, HttpError, RequestPath, escape};
use shoal_api_types::v1::BackupKey;
use shoal_api_types::v1::operations::{CreateBackup, DownloadBackup, GetBackupKey, ListBackups};
use shoal_model::units::format_duration;

use super::{bytes_text, cells};
use crate::api::fetch_file;
use crate::pages::Outcome;
use crate::secure_response;
use crate::ui::{Button, Cell, Details, Page, Table, Tone, alert, code, link_button, pre};
use crate::visit::Visit;

pub(crate) async fn show(visit: &Visit) -> Result<Page, HttpError> {
    let list = visit.call(ListBackups {}).await?;
    let mut page = Page::new("Backups");
    page.subtitle("Encrypted copies of the cluster's state on this manager.");
    if list.has_key {
        page.action(Button::new("Back up now", "create").primary().html());
    } else {
        page.action(Button::new("Create backup key", "key").primary().html());
        page.block(
            "no-key",
            alert(Tone::Warning, "No backups are taken until the cluster has a backup key."),
        );
    }
    if let Some(error) = list.last_error.as_ref().filter(|_| list.has_key) {
        page.block("failure", alert(Tone::Bad, format!("The last backup failed: {error}")));
    }
    let table = Table::new("backups", &list.backups, |it| it.name.clone())
        .column("Name", |it| Cell::code(&it.name))
        .wide_only()
        .column("Created", |it| cells::time(&it.created_at))
        .column("Size", |it| Cell::text(bytes_text(it.size)).sorted_by(it.size))
        .column("Kind", |it| Cell::text(if it.automatic { "automatic" } else { "manual" }))
        .actions(|it| {
            Cell::html(link_button("Download", &format!("/ui/backups/{}", escape(&it.name)), false))
        })
        .empty("No backups", "Take one, then download it and keep it outside the cluster.");
    let schedule = match Duration::from_secs(list.interval_seconds) {
        Duration::ZERO => "Off".to_owned(),
        interval => format!("Every {}, keeping the newest {}", format_duration(interval), list.keep),
    };
    let settings =
        Details::default().row("Automatic backups", schedule).row("Directory", code(&list.directory));
    page.table(visit, table).panel("settings", "Settings", settings.html());
    Ok(page)
}

pub(crate) async fn perform(visit: &Visit) -> Result<Outcome, HttpError> {
    match visit.action() {
        "create" => visit.call(CreateBackup {}).await.map(|_| Outcome::Reload),
        "key" => {
            let BackupKey { key, .. } = visit.call(GetBackupKey::default()).await?;
            let mut page = Page::new("Backup key");
            page.crumb("Backups", "/ui/backups").action(link_button("Done", "/ui/backups", true));
            let advice = "Store this key outside the cluster. No backup can be restored without it.";
            page.block("advice", alert(Tone::Warning, advice)).panel("key", "Key", pre(&key));
            Ok(Outcome::Show(Box::new(page)))
        }
        _ => Err(visit.unknown_action()),
    }
}

/// `GET /ui/backups/{name}`
pub(crate) async fn download(
    Extension(context): Extension<Arc<Context>>,
    path: RequestPath,
) -> Result<Response, HttpError> {
    let name = path.segments().last().copied().unwrap_or_default().to_owned();
    let file = fetch_file(&context, DownloadBackup { name }).await?;
    let mut response = secure_response(StatusCode::OK, "application/octet-stream", file);
    // Browsers name the file after the last segment of the URL.
    response.headers_mut().insert(CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));
    Ok(response)
}
