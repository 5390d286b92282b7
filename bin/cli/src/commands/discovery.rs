//! The `shoal kv` and `shoal catalog` commands. They use the Consul routes in a manager's API, which
//! need no token and work while the Consul API is off.

use std::io::{IsTerminal as _, Write as _};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use hyper::Method;
use serde_json::{Value, json};
use shoal_api_types::v1::operations::CONSUL_PATH;

use crate::args::{CatalogCommand, KvCommand, ListArgs, ReadArgs, WriteArgs};
use crate::client::{Client, encode};
use crate::commands::content;
use crate::error::{CliError, Outcome};
use crate::output::{self, Format, items, number, text};

/// A query parameter. It is omitted if its value is `None`.
type Parameter<'a> = (&'a str, Option<&'a str>);

pub(crate) async fn kv(client: &Client, subcommand: KvCommand) -> Outcome {
    match subcommand {
        KvCommand::Get { key, read, format } => {
            let entries = entries(client, &key, &read, false).await?;
            let entry =
                items(&entries).first().ok_or_else(|| CliError::failed(format!("key {key} not found")))?;
            match format {
                Format::Json => output::print(&output::json(entry)),
                Format::Table => print_value(&value_of(entry))?,
            }
        }
        KvCommand::Put { key, value, file, write } => {
            let value = match file {
                Some(file) => content::read(&file)?,
                None => value.unwrap_or_default().into_encoded_bytes(),
            };
            change(client, Method::PUT, &key, &write, false, value.into()).await?;
        }
        KvCommand::Ls { prefix, read, list } => {
            let entries = entries(client, &prefix.unwrap_or_default(), &read, true).await?;
            print_list(&list, &entries, &["KEY", "BYTES", "INDEX", "LOCKED BY"], rows(&entries, entry_row));
        }
        KvCommand::Rm { key, recursive, write } => {
            change(client, Method::DELETE, &key, &write, recursive, Bytes::new()).await?;
        }
    }
    Ok(())
}

pub(crate) async fn catalog(client: &Client, subcommand: CatalogCommand) -> Outcome {
    match subcommand {
        CatalogCommand::Services { read, list } => {
            let services = client.get(&read_path("catalog/services", &read, None)).await?;
            let row = |(name, tags): (&String, &Value)| vec![name.clone(), joined(tags)];
            let rows = services.as_object().into_iter().flatten().map(row).collect();
            print_list(&list, &services, &["NAME", "TAGS"], rows);
        }
        CatalogCommand::Instances { service, passing, read, list } => {
            let route = format!("health/service/{}", encode(&service));
            let instances = client.get(&read_path(&route, &read, passing.then_some("passing"))).await?;
            let headings = ["ID", "NODE", "DATACENTER", "ADDRESS", "HEALTH", "TAGS"];
            print_list(&list, &instances, &headings, rows(&instances, instance_row));
        }
        CatalogCommand::Nodes { read, list } => {
            let nodes = client.get(&read_path("catalog/nodes", &read, None)).await?;
            let row = |node: &Value| cells(node, &["/Node", "/Address", "/Datacenter"]);
            print_list(&list, &nodes, &["NAME", "ADDRESS", "DATACENTER"], rows(&nodes, row));
        }
        CatalogCommand::Checks { read, list } => {
            let checks = client.get(&read_path("health/state/any", &read, None)).await?;
            let row =
                |check: &Value| cells(check, &["/CheckID", "/Node", "/ServiceName", "/Status", "/Output"]);
            print_list(&list, &checks, &["ID", "NODE", "SERVICE", "STATUS", "OUTPUT"], rows(&checks, row));
        }
    }
    Ok(())
}

fn flag(name: &str, is_set: bool) -> Parameter<'_> {
    (name, is_set.then_some("true"))
}

fn path(route: &str, parameters: &[Parameter<'_>]) -> String {
    let present = parameters.iter().filter_map(|(name, value)| Some(format!("{name}={}", encode((*value)?))));
    format!("{CONSUL_PATH}/v1/{route}?{}", present.collect::<Vec<_>>().join("&"))
}

fn read_path(route: &str, read: &ReadArgs, extra: Option<&str>) -> String {
    let extra = flag(extra.unwrap_or_default(), extra.is_some());
    path(route, &[("dc", read.datacenter.as_deref()), flag("stale", read.stale), extra])
}

fn key_route(key: &str) -> String {
    format!("kv/{}", key.split('/').map(encode).collect::<Vec<_>>().join("/"))
}

/// Returns the list of entries with this key or prefix, which may be empty.
async fn entries(client: &Client, key: &str, read: &ReadArgs, is_prefix: bool) -> Outcome<Value> {
    match client.get(&read_path(&key_route(key), read, is_prefix.then_some("recurse"))).await {
        Err(error) if error.is_not_found() => Ok(json!([])),
        result => Ok(result?),
    }
}

async fn change(
    client: &Client,
    method: Method,
    key: &str,
    write: &WriteArgs,
    is_prefix: bool,
    body: Bytes,
) -> Outcome {
    let cas = write.cas.map(|index| index.to_string());
    let parameters =
        [("dc", write.datacenter.as_deref()), ("cas", cas.as_deref()), flag("recurse", is_prefix)];
    let response = client.send(method, &path(&key_route(key), &parameters), &[], body).await?;
    if !client.json::<bool>(&response)? {
        let reason = match write.cas.unwrap_or_default() {
            0 => "it already exists".to_owned(),
            index => format!("its modify index is not {index}"),
        };
        return Err(CliError::failed(format!("failed to change key {key}: {reason}")));
    }
    output::print(key);
    Ok(())
}

fn value_of(entry: &Value) -> Vec<u8> {
    BASE64_STANDARD.decode(text(entry, "/Value")).unwrap_or_default()
}

fn print_value(value: &[u8]) -> Outcome {
    let mut stdout = std::io::stdout().lock();
    // Other clients choose the value, so a terminal must not interpret it.
    if stdout.is_terminal() {
        output::print(&String::from_utf8_lossy(value));
        return Ok(());
    }
    let written = stdout.write_all(value).and_then(|()| stdout.flush());
    written.map_err(|error| CliError::failed(format!("failed to write the value: {error}")))
}

/// Prints a table, its first column, or the JSON that it was built from.
fn print_list(list: &ListArgs, json: &Value, headings: &[&str], rows: Vec<Vec<String>>) {
    if list.quiet {
        rows.iter().filter_map(|row| row.first()).for_each(|name| output::print(&output::sanitize(name)));
    } else if list.format == Format::Json {
        output::print(&output::json(json));
    } else {
        output::print(&output::table(headings, &rows));
    }
}

fn rows(list: &Value, row: impl Fn(&Value) -> Vec<String>) -> Vec<Vec<String>> {
    items(list).iter().map(row).collect()
}

fn cells(object: &Value, pointers: &[&str]) -> Vec<String> {
    pointers.iter().map(|pointer| text(object, pointer).to_owned()).collect()
}

fn joined(tags: &Value) -> String {
    items(tags).iter().filter_map(Value::as_str).collect::<Vec<_>>().join(",")
}

fn entry_row(entry: &Value) -> Vec<String> {
    let index = number(entry, "/ModifyIndex").unwrap_or_default().to_string();
    vec![text(entry, "/Key").into(), value_of(entry).len().to_string(), index, text(entry, "/Session").into()]
}

fn instance_row(entry: &Value) -> Vec<String> {
    let host = match text(entry, "/Service/Address") {
        "" => text(entry, "/Node/Address"),
        own => own,
    };
    let port = number(entry, "/Service/Port").unwrap_or_default();
    let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    let has = |status: &&str| items(&entry["Checks"]).iter().any(|check| text(check, "/Status") == *status);
    let health = ["critical", "warning"].into_iter().find(has).unwrap_or("passing");
    let mut row = cells(entry, &["/Service/ID", "/Node/Node", "/Node/Datacenter"]);
    row.extend([address, health.to_owned(), joined(&entry["Service"]["Tags"])]);
    row
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_cannot_inject_query_parameters() {
        let read = ReadArgs { datacenter: Some("dc2".into()), stale: false };
        let path = read_path(&key_route("a/b?recurse"), &read, None);
        assert_eq!(path, "/shoal/v1/consul/v1/kv/a/b%3Frecurse?dc=dc2");
    }

    #[test]
    fn instance_row_has_the_node_address_and_the_worst_status() {
        let entry = json!({
            "Node": {"Node": "n1", "Address": "fd00::1", "Datacenter": "dc1"},
            "Service": {"ID": "web1", "Address": "", "Port": 80, "Tags": ["a", "b"]},
            "Checks": [{"Status": "passing"}, {"Status": "warning"}],
        });
        assert_eq!(instance_row(&entry), ["web1", "n1", "dc1", "[fd00::1]:80", "warning", "a,b"]);
    }
}
