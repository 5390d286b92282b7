//! Service discovery in the voting and search applications.

use std::thread;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::{Value, json};
use shoal_tests::consul::{self, Agent, RecordType};
use shoal_tests::http::Api;
use shoal_tests::lab::{Lab, address};

use super::{Client, SCRIPT_TIMEOUT, eventually, hosts_of, placed};
use crate::catalog::await_instances;

const REGISTER: &str = include_str!("register.sh");

/// Checks that the published ports of the voting application are registered, and that stopping a
/// container removes its instance and wakes a blocking query. `port` is that of `result`.
pub(super) fn voting_ports_are_registered(
    client: Client,
    lab: &Lab,
    token: &str,
    compose: &str,
    port: &str,
) -> Result<()> {
    let agent = Agent::new(lab.host(4), token);
    // The services are named after the images, whose names depend on the version of Compose.
    let name = |service: &str| {
        client.run(&format!("docker inspect -f '{{{{.Config.Image}}}}' $({compose} ps -q {service})"))
    };
    let (vote, result) = (name("vote")?, name("result")?);
    let host = *hosts_of(lab, "result")?.first().context("no engine has the container result")?;
    await_instances(agent, &result, &[format!("{}:{port}", address(host))])?;
    let ballot = [format!("{}:5000", address(1))];
    await_instances(agent, &vote, &ballot)?;

    let path = format!("catalog/service/{vote}");
    let before = agent.call("GET", &path, None)?;
    let index = before.header("x-consul-index").context("the response has no index")?;
    let woken = thread::scope(|scope| {
        // The wait is longer than the client's timeout, so only a change can end the query.
        let watch = scope.spawn(|| agent.get(&format!("{path}?index={index}&wait=10m")));
        client.run(&format!("{compose} stop vote"))?;
        watch.join().map_err(|_| anyhow!("the blocking query panicked"))?
    })?;
    ensure!(woken == json!([]), "expected the blocking query to return no instance, got {woken}");
    await_instances(agent, &vote, &[])?;
    client.run(&format!("{compose} start vote"))?;
    await_instances(agent, &vote, &ballot)
}

/// Waits until the catalog has only the members and the managers' own service.
pub(super) fn await_no_entries(client: Client, members: usize) -> Result<()> {
    let api = Api::new(&client.0.node_socket(), SCRIPT_TIMEOUT);
    eventually("the catalog to be empty", || {
        let services = api.get("/shoal/v1/consul/v1/catalog/services")?;
        let nodes = api.get("/shoal/v1/consul/v1/catalog/nodes")?;
        ensure!(services == json!({"consul": []}), "the catalog still has {services}");
        ensure!(nodes.as_array().map(Vec::len) == Some(members), "the catalog still has {nodes}");
        Ok(())
    })
}

/// Adds a Consul container to the search application.
pub(super) fn use_consul_container(lab: &Lab) -> Result<()> {
    let consul = json!({
        "image": "busybox:latest",
        "command": "/consul agent -dev -client 0.0.0.0",
        "volumes": [format!("{}:/consul:ro", consul::program()?.canonicalize()?.display())],
        "networks": ["back"],
        "stop_signal": "SIGKILL",
    });
    write_override(lab, json!({"services": {"consul": consul}}))
}

/// Gives the search application the built-in catalog, under the name of the Consul container.
pub(super) fn use_builtin_catalog(lab: &Lab) -> Result<()> {
    let labels = json!({"shoal.consul-host": "consul", "shoal.grants": "service:elasticsearch:write"});
    write_override(lab, json!({"networks": {"back": {"labels": labels}}}))
}

fn write_override(lab: &Lab, mut file: Value) -> Result<()> {
    file["services"]["search"]["command"] = json!(["sh", "-c", REGISTER.replace('$', "$$")]);
    Ok(std::fs::write(lab.dir().join("app/compose.override.yml"), file.to_string())?)
}

/// Waits until the front end finds exactly the three search containers over HTTP, and each of them
/// finds all three in SRV records over TCP.
pub(super) fn await_discovery(client: Client, lab: &Lab) -> Result<()> {
    let query = consul::query(RecordType::SRV, "elasticsearch.service.consul")?;
    let framed = [&u16::try_from(query.len())?.to_be_bytes(), &query[..]].concat();
    let escaped: String = framed.iter().map(|byte| format!("\\{byte:03o}")).collect();
    eventually("the discovery of three search containers", || {
        let addresses = "for n in 1 2 3; do echo $(docker exec app-search-$n hostname -i):9300; done";
        let mut expected: Vec<_> = client.run(addresses)?.lines().map(str::to_owned).collect();
        expected.sort();
        let wget = "docker exec app-front-1 timeout 3 wget -qO-";
        let entries = client.run(&format!("{wget} 'http://consul:8500/v1/health/service/elasticsearch'"))?;
        let listed = consul::instances(&serde_json::from_str(&entries)?);
        ensure!(listed == expected, "expected the instances {expected:?}, got {entries}");
        for number in 1..=3 {
            let response = client.run(&format!(
                "printf '{escaped}' | docker exec -i app-search-{number} timeout 3 nc consul 8600 | od -An -v -tu1 -j2"
            ))?;
            let response = response.split_whitespace().map(str::parse).collect::<Result<Vec<u8>, _>>()?;
            let records = consul::addresses(&response)?;
            ensure!(records == expected, "expected the SRV records {expected:?}, got {records:?}");
        }
        client.prints(&format!("{wget} http://{}/", listed.join("/ http://")), &["hello"; 3].join("\n"))
    })
    .with_context(|| format!("containers: {:?}", placed(lab, "")))
}
