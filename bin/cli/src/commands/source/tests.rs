use std::io::IsTerminal as _;

use clap::Parser as _;
use serde_json::{Value, json};
use shoal_api_types::v1::{GitSource, RemoteAccess, SourceBranch, SourceImage, User};

use super::add::port_hint;
use super::request::Requests;
use crate::args::{Cli, CliCommand, SourceAdd, SourceCommand};
use crate::command_tests::run;

const ADD: &str = "source add shop https://git.example/shop.git --image cli";
const TRIAL: &str = "/shoal/v1/sources/shop-check";
const SHOP: &str = "/shoal/v1/sources/shop";
const PREVIEWS: &str = "/shoal/v1/sources/shop-preview";

fn source(name: &str) -> GitSource {
    let is_previews = name.ends_with("-preview");
    GitSource { name: name.into(), stack: "shop".into(), is_previews, ..GitSource::default() }
}

/// A cluster in which `shop` has both of its sources, and the repository is readable.
fn cluster(path: &str, earlier: usize) -> Option<Value> {
    Some(match (path.rsplit('/').next()?, earlier) {
        ("whoami", _) => json!(User { role: "administrator".into(), ..User::default() }),
        ("remote", _) => json!(RemoteAccess { enabled: true, ..RemoteAccess::default() }),
        ("previews" | "stacks" | "tenants", _) => json!([]),
        ("sources", _) => json!([source("shop"), source("shop-preview")]),
        (name, 0) => json!({"Source": source(name)}),
        (name, _) => json!(GitSource { polled_at: Some(String::new()), ..source(name) }),
    })
}

fn of_sources(paths: &[String]) -> Vec<&str> {
    paths.iter().map(String::as_str).filter(|path| path.contains("/sources/")).collect()
}

fn parse(line: &str) -> SourceAdd {
    match Cli::try_parse_from(line.split(' ')).unwrap().subcommand {
        CliCommand::Source(SourceCommand::Add(flags)) => *flags,
        other => panic!("expected `source add`: {other:?}"),
    }
}

#[test]
fn route_grants_its_host_only_to_production() {
    let flags = parse(&format!("shoal {ADD} --route web=a.example/api:80 --route db=off --previews p/*"));
    let (requests, image) = (Requests::read(&flags).unwrap(), SourceImage::default());

    assert_eq!(requests.production(&image).request.grants.unwrap(), ["host:a.example"]);
    assert_eq!(requests.previews(&image).unwrap().request.grants, None);
}

#[test]
fn previews_get_no_keys_variables_or_role_of_production() {
    let key = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(key.path(), "live-key\n").unwrap();
    let line = format!(
        "shoal {ADD} --administrator -e A=live-value --env-file live-file --age-key {} --previews p/* \
         --preview-env A=test-value",
        key.path().display()
    );
    let flags = parse(&line);

    let (requests, image) = (Requests::read(&flags).unwrap(), SourceImage::default());
    let production = requests.production(&image).request;
    let previews = requests.previews(&image).unwrap().request;

    assert_eq!((production.administrator, previews.administrator), (Some(true), Some(false)));
    assert_eq!(production.config.unwrap().matches("live-").count(), 2, "the stack stores the variables");
    let config = previews.config.unwrap();
    assert!(!config.contains("test-value") && !config.contains("live-"), "{config}");
}

#[tokio::test]
async fn unreadable_repository_removes_the_trial_and_keeps_the_sources() {
    let (outcome, paths) = run(ADD, |path, earlier| match (path, earlier) {
        (TRIAL, 1) => Some(json!({"Error": "authentication failed"})),
        _ => cluster(path, earlier),
    })
    .await;

    assert!(outcome.unwrap_err().to_string().contains("authentication failed"));
    assert_eq!(of_sources(&paths), [TRIAL; 3]);
}

#[tokio::test]
async fn trial_that_cannot_start_fails_with_the_error_of_its_tasks() {
    let (outcome, paths) = run(ADD, |path, earlier| match (path, earlier) {
        (TRIAL, 1) => Some(json!(source("shop-check"))),
        ("/tasks", _) => Some(Value::Array(vec![json!({"Status": {"Err": "no such image"}}); 3])),
        _ => cluster(path, earlier),
    })
    .await;

    assert!(outcome.unwrap_err().to_string().contains("no such image"));
    assert_eq!(of_sources(&paths), [TRIAL; 3]);
}

#[tokio::test]
async fn disabled_previews_fail_before_any_change() {
    let (outcome, paths) = run(&format!("{ADD} --previews p/*"), cluster).await;

    assert!(outcome.unwrap_err().to_string().contains("shoal preview enable shop"));
    assert!(of_sources(&paths).is_empty());
}

#[tokio::test]
async fn broken_first_commit_is_reported_and_keeps_the_source() {
    let (outcome, paths) = run(ADD, |path, earlier| match (path, earlier) {
        (SHOP, 1) => {
            let branch = SourceBranch { error: Some("invalid YAML".into()), ..SourceBranch::default() };
            Some(json!(GitSource { branches: vec![branch], ..source("shop") }))
        }
        _ => cluster(path, earlier),
    })
    .await;

    assert!(outcome.unwrap_err().to_string().contains("invalid YAML"));
    assert_eq!(of_sources(&paths), [TRIAL, TRIAL, TRIAL, SHOP, PREVIEWS, SHOP]);
}

#[tokio::test]
async fn removing_a_stacks_source_includes_that_of_its_previews() {
    assert_eq!(of_sources(&run("source rm shop", cluster).await.1), [SHOP, PREVIEWS]);
    assert_eq!(of_sources(&run("source rm shop-preview", cluster).await.1), [PREVIEWS]);
}

#[test]
fn previews_build_only_on_their_own_node() {
    for (flag, node) in [("", None), (" --preview-build-node b", Some("b"))] {
        let flags = parse(&format!("shoal {ADD} --build-node a --previews p/*{flag}"));
        let request = Requests::read(&flags).unwrap().previews(&SourceImage::default()).unwrap().request;

        assert_eq!(request.build_node.as_deref(), node);
        assert_eq!(request.config.unwrap().contains("--build-node"), node.is_some());
    }
}

#[test]
fn registry_login_is_only_for_production() {
    let token = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(token.path(), "pw\n").unwrap();
    let login = format!("a@b@r.example:5000={}", token.path().display());
    let flags = parse(&format!("shoal {ADD} --previews p/* --with-registry-auth {login}"));
    let (requests, image) = (Requests::read(&flags).unwrap(), SourceImage::default());

    let config: Value = serde_json::from_str(&requests.production(&image).request.config.unwrap()).unwrap();
    assert_eq!(config["docker_config"], r#"{"auths":{"r.example:5000":{"auth":"YUBiOnB3"}}}"#);
    assert!(!requests.previews(&image).unwrap().request.config.unwrap().contains("auths"));
}

#[test]
fn shared_build_node_is_detected() {
    for (node, shared) in [("a", Some("a")), ("b", None)] {
        let flags = parse(&format!("shoal {ADD} --build-node a --previews p/* --preview-build-node {node}"));

        assert_eq!(Requests::read(&flags).unwrap().shared_build_node(), shared);
    }
}

#[tokio::test]
async fn losing_releases_needs_confirmation_before_any_change() {
    fn unowned(path: &str, earlier: usize) -> Option<Value> {
        match path {
            "/shoal/v1/stacks" => Some(json!([{"Name": "shop", "Release": 3}])),
            _ => cluster(path, earlier),
        }
    }

    fn owned(path: &str, earlier: usize) -> Option<Value> {
        match path {
            "/shoal/v1/tenants" => Some(json!([{"Stacks": ["shop"]}])),
            _ => unowned(path, earlier),
        }
    }

    run(&format!("{ADD} --detach"), owned).await.0.unwrap();
    for flag in ["--yes", "--administrator"] {
        run(&format!("{ADD} --detach {flag}"), unowned).await.0.unwrap();
    }

    // In a terminal, the command would wait for a reply.
    if !std::io::stdin().is_terminal() {
        let (outcome, paths) = run(&format!("{ADD} --detach"), unowned).await;
        assert!(outcome.unwrap_err().to_string().contains("--yes"));
        assert!(of_sources(&paths).is_empty());
    }
}

#[test]
fn port_without_a_scheme_gets_a_hint() {
    assert!(port_hint("git@host:2222/app.git").unwrap().ends_with("ssh://git@host:2222/app.git"));

    for url in ["ssh://git@host:2222/app.git", "git@host:team/app.git"] {
        assert_eq!(port_hint(url), None);
    }
}
