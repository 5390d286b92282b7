//! The design system: the components from which every page is built.
//!
//! A page is a function from a [`Visit`](crate::visit::Visit) to a [`Page`], which is a header and
//! a sequence of blocks. Register it in [`crate::routes`]. An open page is rendered again after
//! each commit and the browser receives the blocks that changed, so pages contain no update logic.
//!
//! ```ignore
//! fn list(visit: &Visit) -> Page {
//!     let mut page = Page::new("Networks");
//!     page.subtitle("Overlay networks connect services across nodes.");
//!     let remove = |network: &&Arc<Network>| {
//!         let button = Button::new("Remove", "remove").field("name", &network.spec.name).danger();
//!         Cell::html(button.confirm("Remove this network?", "This cannot be undone.").html())
//!     };
//!     let table = Table::new("networks", visit.state.networks(), |network| network.id.to_string())
//!         .column("Name", |network| Cell::text(&network.spec.name))
//!         .column("Created", |network| Cell::time(network.meta.created_at))
//!         .wide_only()
//!         .actions(remove)
//!         .empty("No networks", "Create one with the form below.");
//!     page.table(visit, table);
//!     if visit.context.allows(Permission::Administer) {
//!         let form = Form::new("create", "Create").field(Field::text("name", "Name").required());
//!         page.form(visit, "Create a network", form);
//!     }
//!     page
//! }
//! ```
//!
//! All text is escaped when it is converted to [`Html`]. For markup that no component covers, use
//! [`markup!`] or an askama template with [`Html::of`]. The Content Security Policy forbids inline
//! styles and scripts, so add a class to `assets/dashboard.css` instead.

mod assets;
mod blocks;
mod diff;
mod form;
mod graph;
mod html;
mod layout;
mod page;
mod parts;
mod table;

pub(crate) use self::assets::{ASSETS, assets_version};
pub(crate) use self::blocks::{Card, Details, alert, empty_state, meter};
pub(crate) use self::diff::{diff, flatten};
pub(crate) use self::form::{Button, Field, Form};
pub(crate) use self::graph::{Edge, Graph, Vertex};
pub(crate) use self::html::{
    Html, Tone, badge, capitalized, code, link, link_button, markup, masked, muted, pre, status, time,
    time_of_text, with_code,
};
pub(crate) use self::layout::{document, plain_document};
pub(crate) use self::page::Page;
pub(crate) use self::parts::{List, Part, Shown, hash};
pub(crate) use self::table::{Cell, Table, natural_order};
