//! The previews of a stack, and the page of a preview.

use shoal_api::extension::{HttpError, Permission};
use shoal_api::status::previews::describe;
use shoal_api_types::v1::operations::RemovePreview;
use shoal_api_types::v1::{Preview, StackPreviews};
use shoal_state::store::State;

use crate::links;
use crate::pages::ingress::url_links;
use crate::pages::{Outcome, cells};
use crate::ui::{Button, Cell, Html, Page, Table, Tone, alert, code, link, markup, time_of_text};
use crate::visit::Visit;

pub(super) const REMOVE: &str = "remove-preview";

/// Returns `None` if the stack has no previews enabled, or if the user cannot see them.
pub(super) fn of_parent(state: &State, parent: &str) -> Option<StackPreviews> {
    describe(state, state.tenants().of_previews(parent)?)
}

/// If `stack` is a preview, returns it with the name of its parent.
pub(super) fn find(state: &State, stack: &str) -> Option<(String, Preview)> {
    let all = describe(state, state.tenants().of_stack(stack)?)?;
    let preview = all.previews.into_iter().find(|it| it.stack == stack)?;
    Some((all.stack, preview))
}

pub(super) fn add_notice(page: &mut Page, parent: &str, preview: &Preview) {
    let notice = markup!(
        "This is a preview of {}. Without another release, it is deleted with its volumes {}.",
        link(parent, &links::stack(parent)),
        time_of_text(&preview.expires_at),
    );
    page.block("preview", alert(Tone::Info, notice));
}

pub(super) fn table<'a>(visit: &'a Visit, all: &'a StackPreviews) -> Table<'a, &'a Preview> {
    Table::new("previews", Vec::from_iter(&all.previews), |it| it.name.clone())
        .title("Previews")
        .page_rows(10)
        .column("Name", |it| Cell::link(&it.name, links::stack(&it.stack)))
        .column("URL", |it| Cell::html(url_links(&it.urls)).matching(it.urls.join(" ")))
        .column("Commit", |it| Cell::html(cells::commit(it.commit.as_deref().unwrap_or_default())))
        .wide_only()
        .column("Expires", |it| cells::time(&it.expires_at))
        .wide_only()
        .actions(move |it| Cell::html(remove_button(visit, &all.stack, it)))
        .empty("No previews", markup!("Create one with {}.", code("shoal deploy --preview NAME")))
}

pub(super) fn remove_button(visit: &Visit, parent: &str, preview: &Preview) -> Html {
    if !visit.context.allows(Permission::Deploy) {
        return Html::default();
    }

    Button::new("Remove", REMOVE)
        .field("parent", parent)
        .field("preview", &preview.name)
        .danger()
        .confirm(
            format!("Remove the preview {}?", preview.name),
            "Its volumes and their data are deleted too.",
        )
        .html()
}

pub(super) async fn remove(visit: &Visit) -> Result<Outcome, HttpError> {
    let (parent, preview) = (visit.field("parent")?, visit.field("preview")?);
    visit.call(RemovePreview { name: parent.to_owned(), preview: preview.to_owned() }).await?;
    Ok(Outcome::Redirect(links::stack(parent)))
}
