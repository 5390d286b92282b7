//! The first deployment of a project, and later releases.

use anyhow::{Context as _, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::postgres::{self, Writers};
use shoal_tests::{protection, runner, web};

use super::{SITE, await_site, check_out, ensure_tasks_stay, release, repeat};
use crate::{ensure_contains, eventually};

const LAPTOP: usize = 4;
const VOTING: [&str; 4] = ["app_vote", "app_queue", "app_worker", "app_result"];

pub(super) fn voting(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.discard_after_use();
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    let project = check_out(&cluster, LAPTOP, "docs/examples/voting-app")?;

    let output = project.run("sed -i 's|tally:/data|./data:/data|' docker-compose.yml; shoal deploy")?;
    let (vote, result) = (printed_url(&output, "vote")?, printed_url(&output, "result")?);
    let shows = |url: &str, text: &str| {
        eventually(url, || ensure_contains(&project.run(&format!("curl -sSm 10 '{url}'"))?, text))
    };
    shows(vote, "Cats or dogs?")?;
    shows(&format!("{vote}/?vote=cats"), "You voted")?;
    shows(result, "cats: 1")?;
    ensure_contains(&project.run("shoal exec result ls /data")?, "=cats")?;

    repeat(&cluster, project, &VOTING)?;

    project.run("sed -i 's/Cats or dogs/Dogs or cats/' vote/site/index.html")?;
    ensure_tasks_stay(&cluster, &VOTING, || {
        project.fails("echo 'RUN exit 42' >>worker/Dockerfile; shoal deploy", "exit 42")
    })?;

    ensure_tasks_stay(&cluster, &VOTING[1..], || {
        project.run("git checkout worker; shoal deploy")?;
        shows(vote, "Dogs or cats?")?;
        project.run("shoal stack rollback --to 1 app")?;
        shows(vote, "Cats or dogs?")
    })
}

fn printed_url<'a>(output: &'a str, service: &str) -> Result<&'a str> {
    let lines = output.lines().filter(|line| line.split_whitespace().next() == Some(service));
    let url = lines.flat_map(str::split_whitespace).find(|word| word.starts_with("http://"));
    url.with_context(|| format!("no address of {service} in: {output}"))
}

pub(super) fn under_load(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.discard_after_use();
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    let project = check_out(&cluster, LAPTOP, SITE)?;
    release(project, 0)?;
    await_site(cluster.lab.host(2), 0)?;

    let releases = if runner::runs_long() { 20 } else { 3 };
    let load = web::request(&cluster, LAPTOP, &web::at(2, 8080), &["clients=2", "pause=20"])?;
    for version in 1..=releases {
        release(project, version)?;
        await_site(cluster.lab.host(2), version)?;
    }

    let stats = load.end()?;
    println!("{stats}");
    ensure!(web::lost(&stats) == 0 && stats["answered"].as_u64() > Some(0), "requests failed: {stats}");
    Ok(())
}

/// The database starts with the rows of a local run.
pub(super) fn database(lab: &mut Lab, peer: Peer) -> Result<()> {
    lab.discard_after_use();
    postgres::import_image(lab, &[LAPTOP])?;
    let cluster = Cluster::form(lab, peer, 1, 2)?;
    let project = check_out(&cluster, LAPTOP, "tests/projects/database")?;
    let (laptop, manager) = (project.host(), cluster.lab.host(1));

    project.run("docker compose up --wait")?;
    protection::psql(laptop, "CREATE TABLE drafts AS SELECT 'local' AS origin")?;
    project.run("docker compose down")?;
    project.fails("shoal deploy", "--path")?;
    project.run("shoal deploy --path ./data=import")?;

    let server = manager.address_with(5432).parse()?;
    let writers = Writers::start(laptop.inside(), &[server])?;
    let verify = |version: &str| {
        let next = writers.next_id();
        eventually("new rows", || writers.ensure_reached(next))?;

        let (acknowledged, stored) = (writers.acknowledged(), postgres::rows(laptop.inside(), server)?);
        ensure!(acknowledged.is_subset(&stored), "lost rows: {:?}", &acknowledged - &stored);
        ensure_contains(&protection::psql(manager, "SELECT origin FROM drafts")?, "local")?;
        ensure_contains(&project.run("shoal exec db env")?, version)
    };
    verify("VERSION=1")?;

    project.run("VERSION=2 shoal deploy")?;
    verify("VERSION=2")?;

    let host = *cluster.running("app_db")?.keys().next().context("the database is not running")?;
    cluster.shoal(1, &["node", "drain", "--with-volumes", &format!("h{host}")])?;
    verify("VERSION=2")?;
    ensure!(!cluster.running("app_db")?.contains_key(&host), "the database is still on h{host}");

    project.run("shoal stack rollback --to 1 app")?;
    verify("VERSION=1")
}
