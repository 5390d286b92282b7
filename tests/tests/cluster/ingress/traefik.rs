//! The same labels and requests with Traefik and with the ingress.

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::{self, await_ok, create_python, curl, self_signed, shoal};
use shoal_tests::lab::Lab;
use shoal_tests::{migration, requirements};

use super::CLIENT;
use crate::{ensure_contains, eventually};

/// Services, each with its labels below `traefik.http.`. The password of both users is `test`.
const SERVICES: [(&str, &str); 2] = [
    (
        "site",
        r"
        routers.site.rule=Host(`a.test`) || Host(`w.a.test`)
        routers.old.rule=Host(`old.test`)
        routers.old.middlewares=moved
        middlewares.moved.redirectregex.regex=^https?://old.test(:\d+)?/(.*)
        middlewares.moved.redirectregex.replacement=https://a.test/new/${2}
        middlewares.moved.redirectregex.permanent=true
        routers.plain.rule=Host(`secure.test`)
        routers.plain.middlewares=upgrade
        middlewares.upgrade.redirectscheme.scheme=https
        routers.any.rule=HostRegexp(`^[a-z]+\.any\.test$`) && !PathPrefix(`/private`)
        routers.any.middlewares=extra,zip
        middlewares.extra.headers.customrequestheaders.X-Added=yes
        middlewares.extra.headers.customresponseheaders.X-Reply=yes
        middlewares.extra.headers.framedeny=true
        middlewares.extra.headers.accesscontrolalloworiginlist=https://b.test
        middlewares.extra.headers.accesscontrolallowmethods=GET,PUT
        middlewares.zip.compress.minresponsebodybytes=10",
    ),
    (
        "api",
        r"
        routers.api.rule=Host(`a.test`) && PathPrefix(`/api`)
        routers.api.middlewares=strip
        middlewares.strip.stripprefix.prefixes=/api
        routers.admin.rule=Host(`a.test`) && PathPrefix(`/admin`)
        routers.admin.middlewares=users
        middlewares.users.basicauth.users=test:$apr1$H6uskkkW$IgXLP6ewTrSuBkTrqE8wj/,new:$2y$05$uvqZlvTCIRNwXCdGzb2sAetU/yDgCpk314fl.DkHgseo65YUNTZAG
        routers.office.rule=Host(`a.test`) && Path(`/office`)
        routers.office.middlewares=office
        middlewares.office.ipallowlist.sourcerange=192.0.2.0/24
        routers.sso.rule=Host(`sso.test`)
        routers.sso.middlewares=sso
        middlewares.sso.forwardauth.address=http://site:80/auth
        middlewares.sso.forwardauth.authresponseheaders=X-User
        routers.beta.rule=Host(`a.test`) && (Header(`X-Beta`, `1`) || Query(`beta`, `1`) || Method(`POST`))
        routers.beta.priority=20",
    ),
];

/// Requests, each as a host, a path and curl's flags.
const REQUESTS: &str = "
    a.test / | A.TEST /x?y=%20 | w.a.test / | other.test / | a.test /api | a.test /api/ | a.test /api/v1?a=b
    a.test /apiary | a.test //api/v1 | a.test //admin | a.test /a%2Fb | a.test /%61dmin
    a.test /admin -utest:test | a.test /admin -unew:test | a.test /admin -utest:wrong | a.test /office
    a.test /office/ | a.test /office -HX-Forwarded-For:192.0.2.1 | a.test / -HX-Beta:1 | a.test /?beta=1
    a.test / -dabc | old.test /page?a=b | secure.test /page?a=b | secure.test /page -dabc | x.any.test /
    x.any.test /private | x1.any.test / | x.any.test / --compressed -HAccept-Encoding:gzip
    x.any.test / -HOrigin:https://b.test | x.any.test / -XOPTIONS -HOrigin:https://b.test -HAccess-Control-Request-Method:PUT
    sso.test / | sso.test / -bsession=ok | sso.test / -bsession=ok -HX-User:root";

/// Returns what a client and a backend can observe of a request.
fn observe(cluster: &Cluster<'_>, port: u16, request: &str) -> Result<Value> {
    let words = Vec::from_iter(request.split_whitespace());
    let host = format!("-HHost:{}", words[0]);
    let response = curl(
        cluster.lab.host(CLIENT),
        1,
        &format!("http://proxy:{port}{}", words[1]),
        &[&[&*host], &words[2..]].concat(),
    )?;
    let seen = response.json().unwrap_or_default();
    let returned =
        ["location", "x-reply", "x-frame-options", "content-encoding", "access-control-allow-origin"];
    let sent = ["host", "x-added", "x-user", "x-forwarded-prefix", "x-forwarded-host", "x-forwarded-proto"];
    Ok(json!([
        response.status,
        seen["service"],
        seen["target"],
        returned.map(|it| response.header(it)),
        sent.map(|it| &seen["headers"][it])
    ]))
}

pub(super) fn differential(lab: &mut Lab, peer: Peer) -> Result<()> {
    let program = requirements::client("traefik/bin/traefik")?;
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    shoal(&cluster, "ingress enable --traefik-labels --traefik-redirect=false")?;
    shoal(&cluster, "network create --driver overlay back")?;
    for (name, labels) in SERVICES {
        let port = format!("services.{name}.loadbalancer.server.port=80");
        let labels = labels.lines().map(str::trim).filter(|line| !line.is_empty()).chain([&*port]);
        let labels = Vec::from_iter(labels.map(|label| format!("--label=traefik.http.{label}")));
        let flags =
            labels.iter().map(String::as_str).chain(["--network=back", "--label=traefik.enable=true"]);
        create_python(&cluster, "http", name, &Vec::from_iter(flags))?;
        cluster.await_tasks(name, 1)?;
    }
    let flags = [
        "--network=back",
        "--publish=8080:80",
        "--mount=type=bind,source=/var/run/docker.sock,target=/var/run/docker.sock",
    ];
    let args = ["--global.checknewversion=false", "--entrypoints.web.address=:80", "--providers.swarm"];
    ingress::create(&cluster, "traefik", &flags, &program.to_string_lossy(), &args)?;
    for port in [80, 8080] {
        await_ok(cluster.lab.host(CLIENT), 1, &format!("http://sso.test:{port}/"), &["-bsession=ok"])?;
    }
    let mut differences = Vec::new();
    for request in REQUESTS.split(['|', '\n']).map(str::trim).filter(|request| !request.is_empty()) {
        let (ours, theirs) = (observe(&cluster, 80, request)?, observe(&cluster, 8080, request)?);
        differences
            .extend((ours != theirs).then(|| format!("{request}\n  Shoal:   {ours}\n  Traefik: {theirs}")));
    }
    ensure!(differences.is_empty(), "the responses differ:\n{}", differences.join("\n"));
    Ok(())
}

const PROXY_STACK: &str = "
services:
  traefik:
    image: busybox:latest
    command: /traefik --global.checknewversion=false --providers.swarm --providers.swarm.exposedbydefault=false
      --entrypoints.web.address=:80 --entrypoints.websecure.address=:443
    ports: [{target: 80, published: 80, mode: host}, {target: 443, published: 443, mode: host}]
    networks: [proxy]
    volumes: ['PROGRAM:/traefik:ro', '/lib:/lib:ro', '/lib64:/lib64:ro', 'SOCKET:/var/run/docker.sock']
    deploy: {mode: global, placement: {constraints: [node.role==manager]}}
networks:
  proxy: {name: proxy}
";

const BLOG_STACK: &str = "
services:
  web:
    image: busybox:latest
    command: sh -c 'echo blog > /index.html && exec httpd -f -h /'
    init: true
    networks: [proxy]
    deploy:
      labels:
        - traefik.enable=true
        - traefik.swarm.network=proxy
        - traefik.http.routers.blog.rule=Host(`blog.example.com`)
        - traefik.http.routers.blog.entrypoints=websecure
        - traefik.http.routers.blog.tls=true
        - traefik.http.services.blog.loadbalancer.server.port=80
        - traefik.http.routers.limited.rule=Host(`blog.example.com`) && Path(`/limited`)
        - traefik.http.routers.limited.tls=true
        - traefik.http.routers.limited.middlewares=custom
        - traefik.http.middlewares.custom.plugin.example.enabled=true
networks:
  proxy: {external: true}
";

pub(super) fn migration(lab: &mut Lab, _: Peer) -> Result<()> {
    let (program, url) = (requirements::client("traefik/bin/traefik")?, "https://blog.example.com/");
    let cluster = migration::form(lab, 1)?;
    let client = cluster.lab.host(CLIENT);
    let proxy = PROXY_STACK.replace("SOCKET", &cluster.lab.host(1).engine_socket().to_string_lossy());
    migration::deploy(cluster.lab, "edge", &proxy.replace("PROGRAM", &program.to_string_lossy()))?;
    migration::deploy(cluster.lab, "blog", BLOG_STACK)?;
    await_ok(client, 1, url, &["--insecure"])?;
    ensure_contains(&migration::migrate(cluster.lab, "")?, "traefik.http.middlewares.custom.plugin")?;
    migration::leave_swarm(cluster.lab, &[2, 1])?;
    // Shoal replaces only the standard path of the socket, which a lab's engine does not use.
    let mount = "type=bind,source=/var/run/docker.sock,target=/var/run/docker.sock";
    shoal(&cluster, &format!("service update --detach --mount-add {mount} edge_traefik"))?;
    let logs = || shoal(&cluster, "service logs --tail 20 edge_traefik").unwrap_or_default();
    await_ok(client, 1, url, &["--insecure"]).with_context(logs)?;

    let [chain, key] = self_signed(&cluster.lab.dir().join("blog"), &["blog.example.com"])?;
    let [certificate, key] = [&chain, &key].map(|file| std::fs::read(file).map(|pem| STANDARD.encode(pem)));
    let entry = json!({"domain": {"main": "blog.example.com"}, "certificate": certificate?, "key": key?});
    let file =
        migration::file(cluster.lab, "acme.json", &json!({"le": {"Certificates": [entry]}}).to_string())?;
    shoal(&cluster, &format!("certificate import {file}"))?;
    let planned = cluster.try_shoal(1, &["ingress", "enable", "--traefik-labels", "--dry-run"])?.text();
    ensure_contains(&planned, "takes over the ports of edge_traefik")?;
    ensure_contains(&planned, "traefik.http.middlewares.custom.plugin")?;
    shoal(&cluster, "ingress enable --traefik-labels")?;
    ensure_contains(&await_ok(client, 1, url, &["--cacert", &chain])?.body, "blog")?;
    let limited = || curl(client, 1, &format!("{url}limited"), &["--cacert", &chain]);
    ensure!(eventually("a response", limited)?.status == 503, "a route with an unsupported label is served");
    Ok(())
}
