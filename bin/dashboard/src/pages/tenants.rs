//! Tenants and their usage.

use shoal_api::extension::HttpError;
use shoal_api_types::v1::Tenant;
use shoal_api_types::v1::operations::ListTenants;

use super::cells;
use crate::ui::{Cell, Page, Table};
use crate::visit::Visit;

pub(crate) async fn show(visit: &Visit) -> Result<Page, HttpError> {
    let tenants = visit.call(ListTenants {}).await?;
    let mut page = Page::new("Tenants");
    page.subtitle("The owners of isolated stacks, with their usage and limits.");
    let usage = |name: &'static str| {
        move |tenant: &&Tenant| {
            Cell::text(tenant.quotas.iter().find(|it| it.name == name).map_or("", |it| &it.summary))
        }
    };
    let table = Table::new("tenants", &tenants, |tenant| tenant.name.clone())
        .column("Name", |tenant| Cell::text(&tenant.name))
        .column("Stacks", |tenant| cells::names(&tenant.stacks))
        .wide_only()
        .column("Tasks", usage("tasks"))
        .column("Reserved CPU", usage("cpu"))
        .column("Reserved memory", usage("memory"))
        .column("State", usage("state"))
        .wide_only()
        .column("Networks", usage("networks"))
        .wide_only()
        .column("Ports", usage("ports"))
        .wide_only()
        .column("Grants", |tenant| cells::names(&tenant.grants))
        .wide_only()
        .empty("No tenants", "Creating a deployer on the Users page also creates its tenant.");
    page.table(visit, table);
    Ok(page)
}
