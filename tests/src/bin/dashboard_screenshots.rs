//! Takes the dashboard screenshots for the documentation, from a lab cluster that autoscales, is
//! updated and loses a node.
//!
//! Run `dashboard_screenshots DIR` as root, with Chromium installed. It takes about five
//! minutes.

use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use shoal_tests::browser::Browser;
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::ui_proxy::UiProxy;
use shoal_tests::{requirements, traffic, web};

const START_MAX: Duration = Duration::from_secs(120);

fn main() -> Result<()> {
    let dir = PathBuf::from(std::env::args_os().nth(1).context("usage: dashboard_screenshots DIRECTORY")?);
    if let Some(missing) = requirements::missing() {
        bail!("taking the screenshots needs {missing}");
    }
    let mut lab = Lab::up(4)?;
    let mut browser = Browser::start(lab.host(1).inside())?;
    let cluster = Cluster::form(&mut lab, Peer::Shoal, 3, 1)?;
    busy_minutes(&cluster)?;
    let ui_proxy = UiProxy::open(&cluster, 1)?;
    browser.go(&ui_proxy.link)?;
    let mut take = |name: &str, view: &str, colours: &str, width, awaited: &str| {
        browser.colours(colours)?;
        browser.size(width, 820)?;
        browser.go(&format!("http://{}/ui/{view}", ui_proxy.address()))?;
        browser.wait_for(awaited, &format!("document.querySelector('{awaited}')"))?;
        // The sidebar is as high as the viewport, so the viewport must cover the page.
        let height = browser.script("document.documentElement.scrollHeight")?;
        browser.size(width, serde_json::from_value(height)?)?;
        // Disable animations, or moving tasks would overlap in the screenshot.
        browser.script(
            "Element.prototype.animate = () => {}; document.getAnimations().forEach((one) => one.finish())",
        )?;
        browser.screenshot(&dir.join(name))
    };
    take("dashboard-service.png", "services/shop?tab=metrics", "light", 1280, "figure svg")?;
    take("dashboard.png", "", "light", 1280, "#services")?;
    cluster.lab.cut(4)?;
    sleep(Duration::from_secs(20));
    take("dashboard-overview.png", "", "light", 1280, "#services")?;
    take("dashboard-phone.png", "", "dark", 390, "#services")?;
    cluster.docker(1, &["service", "rm", "train"])?;
    cluster.docker(1, &["service", "update", "--detach", "--no-resolve-image", "--image", "bb:2", "api"])?;
    sleep(Duration::from_secs(3));
    take("dashboard-map.png", "map", "dark", 1280, "#boxes .starting")
}

fn busy_minutes(cluster: &Cluster<'_>) -> Result<()> {
    let program = traffic::program()?;
    for (name, replicas, flags) in [
        ("shop", 1, "--publish 8080:80 --label shoal.scale=1..8 --label shoal.scale.requests=100"),
        ("api", 8, "--publish 8081:80 --update-order start-first --update-parallelism 2 --update-delay 2s"),
        ("blog", 3, "--publish 8082:80"),
        ("db", 1, "--limit-memory 256m"),
        ("train", 1, "--constraint node.labels.gpu==yes"),
    ] {
        let stack = if name == "blog" || name == "train" { name } else { "store" };
        let flags = format!("{flags} --label com.docker.stack.namespace={stack}");
        traffic::create(cluster, &program, "serve", (name, replicas), &flags.split(' ').collect::<Vec<_>>())?;
    }
    cluster.await_running("shop", 1, &[], START_MAX)?;
    web::await_response(cluster, 2, 1, 8080)?;
    for clients in [1, 2, 2, 8, 9, 8, 6, 5] {
        let (url, clients) = (web::at(1, 8080), format!("clients={clients}"));
        cluster.lab.host(2).inside().run(&[
            &program,
            "load",
            &url,
            &clients,
            "pause=22",
            "seconds=28",
            "keep",
        ])?;
    }
    Ok(())
}
