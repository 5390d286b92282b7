//! Users and their credentials.

use shoal_api::extension::{HttpError, escape};
use shoal_api_types::v1::operations::{CreateUser, InspectRemote, ListUsers, RemoveUser};
use shoal_api_types::v1::{CreateUserRequest, CreateUserResponse};

use super::cells;
use crate::pages::Outcome;
use crate::ui::{
    Button, Cell, Details, Field, Form, Html, Page, Table, Tone, alert, code, link_button, markup, pre,
};
use crate::visit::Visit;

pub(crate) async fn show(visit: &Visit) -> Result<Page, HttpError> {
    let users = visit.call(ListUsers {}).await?;
    let remote = visit.call(InspectRemote {}).await?;
    let mut page = Page::new("Users");
    page.subtitle("People and CI jobs that use the cluster over TLS.");
    if !remote.enabled {
        let remedy = markup!(
            "Remote access is off, so users cannot log in. Run {} on a manager.",
            code("shoal remote enable")
        );
        page.block("remote", alert(Tone::Info, remedy));
    }
    let table = Table::new("users", &users, |user| user.name.clone())
        .column("Name", |user| Cell::text(&user.name))
        .column("Role", |user| Cell::text(&user.role))
        .column("Tenant", |user| cells::names(&user.tenants))
        .wide_only()
        .column("Status", |user| Cell::status(if user.expired { "expired" } else { "active" }))
        .column("Expires", |user| cells::time(user.expires_at.as_deref().unwrap_or_default()))
        .wide_only()
        .actions(|user| Cell::html(revoke_button(&user.name)))
        .empty("No users", "Create one for each colleague and each CI job.");
    page.table(visit, table);
    if remote.enabled {
        page.form(visit, "Create a user", create_form());
    }
    Ok(page)
}

fn revoke_button(name: &str) -> Html {
    let consequence =
        "The token and the certificate stop working, and open sessions end. This cannot be undone.";
    Button::new("Revoke", "revoke")
        .field("name", name)
        .danger()
        .confirm(format!("Revoke {name}?"), consequence)
        .html()
}

fn create_form() -> Form {
    let roles = "A viewer reads everything except confidential values. A deployer sees and manages only its tenant's stacks. \
                 An administrator is root on every node.";
    Form::new("create", "Create user")
        .field(Field::text("name", "Name").required())
        .field(Field::select("role", "Role", &["viewer", "deployer", "administrator"]).hint(roles))
        .field(Field::text("stacks", "Stacks").hint("For a deployer: its stacks, separated by commas."))
        .field(
            Field::text("allow", "Grants")
                .hint("For a deployer: what its tenant may also use, such as network:proxy, port:8080."),
        )
        .field(Field::text("ExpiresIn", "Expires in").value("90d").required())
}

pub(crate) async fn perform(visit: &Visit) -> Result<Outcome, HttpError> {
    let name = visit.field("name")?.trim();
    match visit.action() {
        "create" => {
            let request = CreateUserRequest {
                name: Some(name.to_owned()),
                role: Some(visit.field("role")?.to_owned()),
                stacks: Some(visit.words("stacks")),
                tenant_grants: Some(visit.words("allow")),
                expires_in: Some(visit.field("ExpiresIn")?.trim().to_owned()),
                ..CreateUserRequest::default()
            };
            Ok(Outcome::Show(Box::new(credentials(&visit.call(CreateUser { request }).await?))))
        }
        "revoke" => visit.call(RemoveUser { name: name.to_owned() }).await.map(|_| Outcome::Reload),
        _ => Err(visit.unknown_action()),
    }
}

fn credentials(created: &CreateUserResponse) -> Page {
    let CreateUserResponse { user, token, certificate, key, remote, warnings, .. } = created;
    let mut page = Page::new(format!("Created {}", user.name));
    page.crumb("Users", "/ui/users").action(link_button("Done", "/ui/users", true));
    page.block("once", alert(Tone::Warning, "Save the token and the key now. They cannot be shown again."));
    if !warnings.is_empty() {
        page.block("warnings", Html::join(warnings.iter().map(|it| alert(Tone::Warning, it.as_str())), ""));
    }
    page.panel("token", "Token", pre(token));
    let addresses = remote.endpoints.iter().map(|endpoint| code(&format!("https://{endpoint}/ui/")));
    let details = Details::default()
        .row("Role", &user.role)
        .row("Tenant", user.tenants.join(", "))
        .row("Expires", user.expires_at.clone().unwrap_or_default())
        .row("Log in at", Html::join(addresses, " "))
        .row(
            "Command line",
            markup!(
                "Save the three files below in a directory and set {} to it. To get a Docker context file instead, create users with {}.",
                code("DOCKER_CERT_PATH"),
                code("shoal user create"),
            ),
        );
    page.panel("details", "Access", details.html());
    page.panel("ca", "CA certificate", pem_file("ca.pem", &remote.ca_certificate))
        .panel("certificate", "Client certificate", pem_file("cert.pem", certificate))
        .panel("key", "Client key", pem_file("key.pem", key));
    page
}

/// Offers a file as text and as a download. The link contains the data, because the server does not
/// keep it.
fn pem_file(name: &str, pem: &str) -> Html {
    markup!(
        r#"<div><a class="button" download="{0}" href="data:application/x-pem-file,{1}">Download {0}</a></div>{2}"#,
        name,
        escape(pem),
        pre(pem),
    )
}
