use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::{Value, json};
use shoal_api_types::v1::{Ingress, IngressRequest};
use shoal_model::Secret;

use super::*;
use crate::json::put;

const USUAL: &str = "--providers.swarm --entryPoints.web.address=:80 --entrypoints.secure.address :443";
const WITH_FILE: &str = "--providers.file.filename=/d.yml";
const WITH_DNS: &str = "--certificatesresolvers.LE.acme.dnschallenge.provider";
const ACME_JSON: &str =
    r#"{"LE": {"Certificates": [{"domain": {"main": "*.a.test", "sans": ["x.a.test", "b.test"]}}]}}"#;
const USER: &str = "a:{SHA}qUqP5cyxm6YcTAhz05Hph5gvu9M=";

fn spec(arguments: &str) -> Value {
    let arguments = Vec::from_iter(USUAL.split(' ').chain(arguments.split_whitespace()));
    let ports = [80, 443].map(|port| json!({"TargetPort": port, "PublishedPort": port}));
    json!({
        "Name": "edge",
        "Mode": {"Replicated": {"Replicas": 1}},
        "EndpointSpec": {"Ports": ports},
        "TaskTemplate": {
            "ContainerSpec": {"Image": "traefik:v3", "Args": arguments, "Env": ["ZONE=a.test"]},
            "Networks": [{"Target": "public"}],
        },
    })
}

/// Imports the first of the services.
fn plan(services: &[&Value], files: &[(&str, &str)], ignored: &[String]) -> Plan {
    let (ingress, flags) = (Ingress::default(), IngressRequest::default());
    let traefik = Traefik::detect(services[0]).unwrap();
    let mut input = Input {
        traefik,
        is_running: true,
        services,
        ingress: &ingress,
        flags: &flags,
        ignored,
        files: BTreeMap::new(),
    };
    loop {
        let plan = import(&input);
        let Some(wanted) = plan.wanted.first().cloned() else { return plan };
        assert!(!plan.obstacles.is_empty() || ignored.contains(&wanted));

        let found = files.iter().filter(|(path, _)| path.starts_with(&wanted));
        let found = found.map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect();
        let contents = if wanted.starts_with("/unreadable") { Err("denied".to_owned()) } else { Ok(found) };
        input.files.insert(wanted, contents);
    }
}

fn subjects(plan: &Plan) -> Vec<&str> {
    plan.obstacles.iter().map(|it| it.subject.as_str()).collect()
}

#[test]
fn arguments_variables_yaml_and_toml_give_the_same_settings() {
    let expected = plan(&[&spec("--providers.swarm.constraints=Label(`a`,`b`)")], &[], &[]);
    assert_eq!(expected.import.constraint, "Label(`a`,`b`)");
    assert_eq!(expected.request.traefik_https_entry_points, Some(vec!["secure".to_owned()]));

    let mut bare = spec("");
    put(&mut bare, "TaskTemplate/ContainerSpec/Args", Value::Null);
    let mut with_variables = bare.clone();
    let variables = vec![
        "TRAEFIK_PROVIDERS_SWARM_CONSTRAINTS=Label(`a`,`b`)",
        "TRAEFIK_ENTRYPOINTS_WEB_ADDRESS=:80",
        "TRAEFIK_ENTRYPOINTS_SECURE_ADDRESS=:443",
    ];
    put(&mut with_variables, "TaskTemplate/ContainerSpec/Env", variables);
    let yaml = "providers: {swarm: {constraints: 'Label(`a`,`b`)'}}\n\
                entryPoints: {web: {address: ':80'}, secure: {address: ':443'}}";
    let toml = "[providers.swarm]\nconstraints = 'Label(`a`,`b`)'\n\
                [entryPoints]\nweb.address = ':80'\nsecure.address = ':443'";

    for other in [
        plan(&[&with_variables], &[], &[]),
        plan(&[&bare], &[("/etc/traefik/traefik.yml", yaml)], &[]),
        plan(&[&bare], &[("/traefik.toml", toml)], &[]),
    ] {
        assert!(other.obstacles.is_empty(), "{other:?}");
        assert_eq!((&other.request, &other.import), (&expected.request, &expected.import));
    }
}

#[test]
fn possible_restriction_prevents_the_switch_until_it_is_ignored() {
    let login = "--entrypoints.secure.http.middlewares=login@file --providers.file.filename=/d.yml";
    for (arguments, file, subject) in [
        ("--entrypoints.secure.newoption=1", "", "entrypoints.secure.newoption"),
        (
            "--entrypoints.web.http.encodedCharacters.allowEncodedSlash=false",
            "",
            "entrypoints.web.http.encodedcharacters",
        ),
        ("--providers.redis.endpoints=a", "", "providers.redis.endpoints"),
        ("--providers.swarm=false", "", "providers.swarm"),
        ("--providers.swarm.constraints=Tag(`a`)", "", "providers.swarm.constraints"),
        ("--entrypoints.secure.address=10.0.0.1:443", "", "entrypoints.secure.address"),
        ("--entrypoints.web.proxyprotocol.insecure", "", "entrypoints.web.proxyprotocol"),
        ("--entrypoints.secure.proxyprotocol.trustedips=10.0.0.1", "", "entrypoints.web.proxyprotocol"),
        ("--providers.file.directory=/rules", "", "/rules"),
        ("--configFile=/missing.yml", "", "/missing.yml"),
        ("--configFile=/traefik.yml", "", "/traefik.yml"),
        (login, "", "login@file"),
        (
            login,
            "http: {middlewares: {login: {chain: {middlewares: [a]}}, a: {plugin: {b: c}}}}",
            "login@file",
        ),
        ("--certificatesresolvers.le.acme.storage=/unreadable", "", "/unreadable"),
        (WITH_FILE, "tls: {certificates: [{certFile: /d.yml, keyFile: /unreadable}]}", "/unreadable"),
        (WITH_FILE, "http: [", "/d.yml"),
        (WITH_FILE, "# {{ range $a }}", "/d.yml"),
        (WITH_FILE, "http: {routers: {a: {rule: 'Cookie(`a`)', service: b}}}", "http.routers.a"),
    ] {
        let (spec, files) = (spec(arguments), [("/d.yml", file)]);
        assert_eq!(subjects(&plan(&[&spec], &files, &[])), [subject]);
        assert!(plan(&[&spec], &files, &[subject.to_owned()]).obstacles.is_empty(), "{subject}");
    }
}

#[test]
fn client_certificates_cannot_be_ignored() {
    let options = "tls: {options: {NAME: {clientAuth: {caFiles: [a]}}, modern: {sniStrict: true}}}";
    for (name, argument) in [("default", ""), ("mtls", "--entrypoints.secure.http.tls.options=mtls@file")] {
        let spec = spec(&format!("{WITH_FILE} {argument}"));
        let file = options.replace("NAME", name);
        let plan = plan(&[&spec], &[("/d.yml", file.as_str())], &["tls".into(), "entrypoints".into()]);
        assert_eq!(plan.obstacles.len(), 1, "{name}");
        assert_eq!(plan.import.tls_options, ["modern"]);
    }
}

#[test]
fn files_become_shared_middlewares_and_routes() {
    let routes = "http:\n routers: {nas: {rule: 'Host(`{{ env \"ZONE\" }}`)', service: nas}}\n \
                  services: {nas: {loadBalancer: {servers: [{url: 'http://192.0.2.1'}]}}}";
    let login = "[http.middlewares.Login.basicAuth]\nusersFile = 'users'";
    let spec = spec("--providers.file.directory=/d --entrypoints.secure.http.middlewares=Login@file");
    let plan = plan(&[&spec], &[("/d/a.yml", routes), ("/d/b.toml", login), ("/users", USER)], &[]);

    assert!(plan.obstacles.is_empty(), "{plan:?}");
    assert_eq!(plan.import.entry_points[0].middlewares, ["login@file"]);
    assert_eq!(plan.import.routes["traefik.http.routers.nas@file.rule"], "Host(`a.test`)");
    assert_eq!(plan.request.middlewares_add.unwrap()["login.basicauth.users"], USER);
}

#[test]
fn only_addresses_that_all_entry_points_trust_are_trusted() {
    let spec = spec(
        "--entrypoints.web.forwardedheaders.trustedips=::1,::2 \
         --entrypoints.secure.forwardedheaders.trustedips=::2,::3",
    );
    assert_eq!(plan(&[&spec], &[], &[]).request.trusted_proxies.unwrap(), ["::2"]);
}

#[test]
fn middleware_in_a_file_does_not_replace_its_namesake_in_traefiks_labels() {
    let mut spec = spec(WITH_FILE);
    put(&mut spec, "Labels", json!({"traefik.http.middlewares.safe.basicauth.users": USER}));

    let plan = plan(&[&spec], &[("/d.yml", "http: {middlewares: {safe: {compress: {}}}}")], &[]);
    assert_eq!(subjects(&plan), ["traefik.http.middlewares.safe"]);
}

#[test]
fn published_port_selects_the_entry_point_rather_than_its_name() {
    let plan = plan(&[&spec("--entrypoints.websecure.address=:8443")], &[], &[]);
    assert_eq!(plan.request.traefik_https_entry_points.unwrap(), ["secure"]);
}

#[test]
fn unreachable_traefik_or_service_prevents_the_switch() {
    let mut hidden = spec("");
    put(&mut hidden, "EndpointSpec", Value::Null);
    assert_eq!(
        subjects(&plan(&[&hidden], &[], &[])),
        ["entrypoints.web.address", "entrypoints.secure.address"]
    );

    let apart = json!({"Name": "db", "Labels": {"traefik.http.routers.a.rule": "Host(`a.test`)"}});
    assert_eq!(subjects(&plan(&[&spec(""), &apart], &[], &[])), ["db"]);
}

#[test]
fn traefik_stops_only_if_the_ingress_takes_its_ports_and_nothing_needs_it() {
    let spec = spec("");
    let stops = |ports, is_needed| {
        let changed = Traefik { spec: &spec }.without_ports(ports, is_needed)?;
        Some(Traefik { spec: &changed }.is_replaced())
    };
    assert_eq!(stops([80, 443], false), Some(true));
    assert_eq!(stops([80, 443], true), Some(false));
    assert_eq!(stops([8080, 8443], false), None);
}

#[test]
fn pinned_host_ports_prevent_a_switch_to_more_nodes() {
    let is_refused = |mode: &str, constraint: &str, added: &[&str], ignored: &[String]| {
        let spec = json!({
            "EndpointSpec": {"Ports": [{"PublishMode": mode}]},
            "TaskTemplate": {"Placement": {"Constraints": [constraint]}},
        });
        let mut plan = Plan::default();
        plan.check_placement(Traefik { spec: &spec }, added, ignored);
        !plan.obstacles.is_empty()
    };

    assert!(is_refused("host", "node.hostname==vpn", &["public"], &[]));
    assert!(!is_refused("host", "node.hostname==vpn", &["public"], &["placement".to_owned()]));
    assert!(!is_refused("host", "node.hostname==vpn", &[], &[]));
    assert!(!is_refused("host", "node.role == manager", &["public"], &[]));
    assert!(!is_refused("ingress", "node.hostname==vpn", &["public"], &[]));
}

fn data(text: &str) -> Credential {
    Credential::Data(Secret(text.into()))
}

#[test]
fn certificates_of_all_files_are_imported() {
    let mut spec = spec("--providers.file.directory=/d");
    put(
        &mut spec,
        "TaskTemplate/ContainerSpec/Secrets",
        json!([{"SecretName": "key", "File": {"Name": "k"}}]),
    );
    let files = [
        ("/d/a.yml", "tls: {certificates: [{certFile: /a, keyFile: /run/secrets/k}]}"),
        ("/d/b.yml", "tls: {certificates: [{certFile: /b, keyFile: '-----BEGIN'}]}"),
        ("/d/c.yml", "tls: {stores: {default: {defaultCertificate: {certFile: /c, keyFile: /a}}}}"),
        ("/a", "A"),
        ("/b", "B"),
        ("/c", "C"),
    ];

    let plan = plan(&[&spec], &files, &[]);
    assert!(plan.obstacles.is_empty(), "{plan:?}");
    assert_eq!(plan.certificates["/a"], [data("A"), Credential::Secret("key".into())]);
    assert_eq!(plan.certificates["/b"], [data("B"), data("-----BEGIN")]);
    assert_eq!(plan.certificates["/c"], [data("C"), data("A")]);
}

#[test]
fn cloudflare_token_is_imported_for_the_names_of_its_certificates() {
    for variable in ["CF_DNS_API_TOKEN=token", "CLOUDFLARE_DNS_API_TOKEN_FILE=/token"] {
        let mut spec = spec(&format!("{WITH_DNS}=cloudflare"));
        put(&mut spec, "TaskTemplate/ContainerSpec/Env", vec![variable]);

        let dns = plan(&[&spec], &[("/acme.json", ACME_JSON), ("/token", "token")], &[]).dns.unwrap();
        assert_eq!(dns.credential, data("token"));
        assert_eq!(Vec::from_iter(dns.zones), ["a.test", "b.test"]);
    }
}

#[test]
fn certificates_that_would_not_be_renewed_prevent_the_switch() {
    for provider in ["cloudflare", "rfc2136", "route53"] {
        let spec = spec(&format!("{WITH_DNS}={provider}"));
        assert!(plan(&[&spec], &[], &[]).obstacles.is_empty(), "{provider}");

        let plan = plan(&[&spec], &[("/acme.json", ACME_JSON)], &[]);
        assert_eq!(subjects(&plan), ["certificatesresolvers.le.acme.dnschallenge"]);
    }
}

proptest! {
    #[test]
    fn unknown_option_prevents_the_switch(
        key in "(entrypoints\\.web\\.(http\\.(tls\\.)?)?|providers\\.(swarm\\.|file\\.)?)?x[a-z]{0,8}",
    ) {
        let plan = plan(&[&spec(&format!("--{key}=1"))], &[], &[]);
        prop_assert_eq!(subjects(&plan), [key.as_str()]);
    }
}
