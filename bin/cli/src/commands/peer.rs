//! The `shoal peer` commands.

use std::io::Read as _;

use serde_json::Value;
use shoal_api_types::v1::operations::{
    AddPeer, CreatePeerToken, InspectPeer, ListPeers, RemovePeer, SetPeerExports,
};
use shoal_api_types::v1::{
    AddPeerRequest, PeerDatacenter, PeerExportsRequest, PeerTokenRequest, PeerTokenResponse,
};

use crate::args::{ListArgs, PeerCommand, PeerExports};
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::output::{self, Format};

const TOKEN_BYTES_MAX: u64 = 4096;

pub(crate) async fn run(client: &Client, subcommand: PeerCommand) -> Outcome {
    let given = |exports: PeerExports| Some(exports.export).filter(|grants| !grants.is_empty());
    match subcommand {
        PeerCommand::Token { name, exports, expires_in } => {
            let request = PeerTokenRequest { exports: given(exports), expires_in: Some(expires_in) };
            let PeerTokenResponse { token, datacenter, expires_at } =
                client.call(CreatePeerToken { name: name.clone(), request }).await?;
            output::print(&token);
            print_status!(
                "On a manager of {name}, run `shoal peer add {datacenter} TOKEN` before {expires_at}."
            );
        }
        PeerCommand::Add { name, token, exports } => {
            let request = AddPeerRequest { token: Some(read_token(token)?), exports: given(exports) };
            let peer = client.call(AddPeer { name, request }).await?;
            output::print(&peer.name);
        }
        PeerCommand::Ls { list } => ls(client, list).await?,
        PeerCommand::Inspect { names, .. } => {
            let mut found = Vec::new();
            for name in names {
                found.push(client.call_json(InspectPeer { name }).await?);
            }
            output::print(&output::json(&Value::Array(found)));
        }
        PeerCommand::Update { name, exports, .. } => {
            let request = PeerExportsRequest { exports: Some(exports.export) };
            let peer = client.call(SetPeerExports { name, request }).await?;
            output::print(&peer.name);
        }
        PeerCommand::Rm { names } => {
            for name in names {
                client.call(RemovePeer { name: name.clone() }).await?;
                output::print(&name);
            }
        }
    }
    Ok(())
}

fn read_token(argument: String) -> Outcome<String> {
    if argument != "-" {
        return Ok(argument);
    }
    let mut token = String::new();
    let read = std::io::stdin().lock().take(TOKEN_BYTES_MAX).read_to_string(&mut token);
    read.map_err(|error| CliError::failed(format!("failed to read the token from stdin: {error}")))?;
    Ok(token)
}

async fn ls(client: &Client, list: ListArgs) -> Outcome {
    if list.format == Format::Json && !list.quiet {
        output::print(&output::json(&client.call_json(ListPeers {}).await?));
        return Ok(());
    }
    let peers = client.call(ListPeers {}).await?;
    if list.quiet {
        peers.iter().for_each(|peer| output::print(&peer.name));
        return Ok(());
    }
    let row = |peer: &PeerDatacenter| {
        vec![
            peer.name.clone(),
            peer.state.clone(),
            peer.round_trip_ms.map(|time| format!("{time:.1}ms")).unwrap_or_default(),
            peer.managers.len().to_string(),
            peer.imported_services.len().to_string(),
            peer.exports.join(","),
            peer.token_expires_at.clone().unwrap_or_default(),
        ]
    };
    let rows: Vec<_> = peers.iter().map(row).collect();
    let headings = ["NAME", "STATE", "ROUND TRIP", "MANAGERS", "IMPORTS", "EXPORTS", "TOKEN EXPIRES"];
    output::print(&output::table(&headings, &rows));
    for peer in peers.iter().filter(|peer| !peer.message.is_empty()) {
        print_status!("warning: {}: {}", peer.name, peer.message);
    }
    Ok(())
}
