//! The `shoal consul-token` commands.

use shoal_api_types::v1::operations::{CreateToken, ListTokens, RemoveToken};
use shoal_api_types::v1::{ApiToken, CreateTokenRequest};

use crate::args::{ListArgs, TokenCommand};
use crate::client::Client;
use crate::error::Outcome;
use crate::output::{self, Format};

pub(crate) async fn run(client: &Client, subcommand: TokenCommand) -> Outcome {
    match subcommand {
        TokenCommand::Create { name, grant, expires_in } => {
            let request = CreateTokenRequest { name: Some(name), grants: Some(grant), expires_in };
            let created = client.call(CreateToken { request }).await?;
            output::print(&created.secret);
        }
        TokenCommand::Ls { list } => ls(&client.call(ListTokens {}).await?, &list),
        TokenCommand::Rm { names } => {
            for name in names {
                client.call(RemoveToken { name: name.clone() }).await?;
                output::print(&name);
            }
        }
    }
    Ok(())
}

fn ls(tokens: &[ApiToken], list: &ListArgs) {
    if list.quiet {
        return tokens.iter().for_each(|token| output::print(&token.name));
    }
    if list.format == Format::Json {
        return output::print(&output::json(&tokens));
    }
    let row = |token: &ApiToken| {
        let expiry = if token.expired { "expired" } else { token.expires_at.as_deref().unwrap_or("never") };
        let age = output::age(&token.created_at, crate::clock::now());
        vec![token.name.clone(), age, expiry.to_owned(), token.grants.join(",")]
    };
    let rows: Vec<_> = tokens.iter().map(row).collect();
    output::print(&output::untruncated_table(&["NAME", "CREATED", "EXPIRES", "GRANTS"], &rows));
}
