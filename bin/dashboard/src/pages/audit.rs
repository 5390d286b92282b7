//! The audit log. The API gives other users than administrators only their own records.

use shoal_api::extension::{HttpError, Permission};
use shoal_api_types::v1::AuditRecord;
use shoal_api_types::v1::operations::ListAuditRecords;

use super::cells;
use crate::ui::{Cell, Html, Page, Table, Tone, badge, hash, link_button, markup};
use crate::visit::Visit;

const RECORDS_MAX: u32 = 1_000;
const KINDS: [&str; 5] = ["change", "exec", "access", "login", "denial"];

pub(crate) async fn show(visit: &Visit) -> Result<Page, HttpError> {
    let filter = |name| visit.query.get(name).map(str::to_owned);
    let limit = Some(RECORDS_MAX.into());
    let records = visit
        .call(ListAuditRecords { user: filter("user"), kind: filter("kind"), since: None, limit })
        .await?;

    let sees_all = visit.context.allows(Permission::Administer);
    let mut page = Page::new("Audit log");
    let whose = if sees_all { "of all users" } else { "of your own" };
    page.subtitle(format!("The latest {RECORDS_MAX} changes, shells, logins and denials {whose}."));
    page.block("filters", filters(visit, sees_all));
    let key = |(at, it): &(usize, &AuditRecord)| format!("{at}-{:x}", hash(&it.time));
    let table = Table::new("records", records.iter().enumerate().rev(), key)
        .column("Time", |(_, it)| cells::time(&it.time))
        .column("User", |(_, it)| Cell::link(&it.user, visit.url_with(&[("user", &it.user), ("page", "")])))
        .column("Kind", |(_, it)| {
            let tone = if it.kind == "denial" { Tone::Bad } else { Tone::Neutral };
            Cell::html(badge(tone, &it.kind)).matching(&it.kind)
        })
        .wide_only()
        .column("Description", |(_, it)| Cell::text(description(it)))
        .column("Manager", |(_, it)| Cell::text(&it.node))
        .wide_only()
        .empty("No records", "Nothing that matches these filters has been recorded.");
    page.table(visit, table);
    Ok(page)
}

/// Returns the record's description, with the object if the text does not name it.
fn description(AuditRecord { object, description, .. }: &AuditRecord) -> String {
    if description.contains(object) { description.clone() } else { format!("{object}: {description}") }
}

fn filters(visit: &Visit, sees_all: bool) -> Html {
    let (user, kind) = (visit.parameter("user"), visit.parameter("kind"));
    let option =
        |name: &str| markup!("<option{}>{}</option>", if name == kind { " selected" } else { "" }, name);
    let user_field =
        markup!(r#"<input name="user" value="{}" placeholder="All users" aria-label="User">"#, user);
    let clear = (!user.is_empty() || !kind.is_empty()).then(|| link_button("Clear", "/ui/audit", false));
    markup!(
        r#"<form class="actions">{}<select name="kind" aria-label="Kind"><option value="">All kinds</option>{}</select><button>Show</button>{}</form>"#,
        if sees_all { user_field } else { Html::default() },
        KINDS.into_iter().map(option).collect::<Html>(),
        clear.unwrap_or_default(),
    )
}
