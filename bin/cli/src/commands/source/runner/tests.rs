//! Tests of whole polls, with a real repository, a stub node and a script in place of the CLI.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::{Method, Request, Response};
use parking_lot::Mutex;
use serde_json::json;
use shoal_api_types::v1::{GitSource, SourceReport, StackPreviews, StackSummary};
use tempfile::TempDir;
use tokio::net::TcpListener;

use super::git::Repository;
use super::poll::Poller;
use crate::client::Client;
use crate::commands::source::config::Config;
use crate::{http_server, process};

/// The stub CLI records its arguments, and runs the commit's file `script`.
const SETUP: &str = r#"
    git init -q -b main && git config user.name test && git config user.email test@example.com
    printf '#!/bin/sh\necho "$*" >>../../calls\n. ./script\n' >../cli && chmod +x ../cli && touch ../calls
"#;

#[derive(Default)]
struct Node {
    source: GitSource,
    removed: Vec<String>,
    previews: Vec<StackPreviews>,
}

async fn respond(node: Arc<Mutex<Node>>, request: Request<Incoming>) -> Response<String> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let mut node = node.lock();

    let response = if head.method == Method::DELETE {
        node.removed.push(head.uri.path().to_owned());
        json!({})
    } else if head.method != Method::GET {
        let report: SourceReport = serde_json::from_slice(&body).unwrap();
        node.source.error = report.error;
        node.source.branches = report.branches.unwrap_or_default();
        json!({})
    } else if head.uri.path().ends_with("/stacks") {
        let stack =
            StackSummary { name: "shop-preview-pr-1".into(), release: Some(4), ..StackSummary::default() };
        json!([stack])
    } else if head.uri.path().ends_with("/previews") {
        json!(node.previews)
    } else {
        json!(node.source)
    };
    Response::new(response.to_string())
}

struct Fixture {
    directory: TempDir,
    config: Config,
    client: Client,
    node: Arc<Mutex<Node>>,
}

impl Fixture {
    async fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = Client::new(format!("http://{}", listener.local_addr().unwrap()).parse().unwrap());
        let node = Arc::new(Mutex::new(Node::default()));
        let shared = Arc::clone(&node);
        tokio::spawn(http_server::serve(listener, move |request| respond(Arc::clone(&shared), request)));

        let directory = tempfile::tempdir().unwrap();
        let url = format!("file://{}/origin", directory.path().display());
        let config = Config {
            name: "shop".into(),
            stack: "shop".into(),
            url,
            branch: "main".into(),
            ..Config::default()
        };
        let fixture = Self { directory, config, client, node };

        fs::create_dir(fixture.path("origin")).unwrap();
        fixture.shell(SETUP);
        fixture.commit("true");
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn shell(&self, script: &str) -> String {
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).current_dir(self.path("origin")).env("GIT_CONFIG_GLOBAL", "/dev/null");
        let output = shell.output().unwrap();

        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    fn commit(&self, script: &str) -> String {
        fs::write(self.path("origin/script"), script).unwrap();
        self.shell("git add -A && git commit -q --allow-empty -m change && git rev-parse HEAD")
    }

    /// Polls as a restarted source would, and returns the arguments of each deployment.
    async fn poll(&self) -> Vec<String> {
        let poller = Poller::new(&self.client, &self.config, self.path("cli"), self.path("work")).unwrap();
        let is_done = Box::pin(poller.poll()).await;

        assert_eq!(is_done, self.poll_error().is_empty());
        assert!(!self.path("work/checkout").exists() && !self.path("work/original").exists());
        self.shell("cat ../calls && : >../calls").lines().map(str::to_owned).collect()
    }

    fn poll_error(&self) -> String {
        self.node.lock().source.error.clone().unwrap_or_default()
    }

    fn commit_error(&self) -> String {
        self.node.lock().source.branches[0].error.clone().unwrap_or_default()
    }
}

#[tokio::test]
async fn commit_is_deployed_once_with_the_release_as_precondition() {
    let fixture = Fixture::new().await;
    let commit = fixture.commit("test $(git rev-list --count HEAD) = 1");
    fixture.node.lock().source.latest_release = 7;

    assert!(fixture.poll().await[0].ends_with(&format!("--commit={commit} --expect-release=7")));
    assert_eq!(fixture.commit_error(), "");
    assert!(fixture.poll().await.is_empty());
}

#[tokio::test]
async fn broken_commit_is_reported_with_its_cause_and_not_repeated() {
    let fixture = Fixture::new().await;
    fixture.commit(
        r"printf 'step 1\nERROR: no base image\nshoal: failed to build\n  web\nFix it\n' >&2; exit 1",
    );

    assert_eq!(fixture.poll().await.len(), 1);
    assert!(fixture.poll().await.is_empty());
    assert_eq!(fixture.commit_error(), "failed to build web. Fix it (no base image)");
    assert_eq!(fixture.poll_error(), "");
}

#[tokio::test]
async fn interrupted_deployment_is_repeated_and_a_force_push_undoes_it() {
    let fixture = Fixture::new().await;
    let first = fixture.poll().await;

    fixture.commit("echo 'shoal: no leader' >&2; exit 75");
    for _ in 0..2 {
        assert_eq!(fixture.poll().await.len(), 1);
        assert_eq!(fixture.poll_error(), "no leader");
    }

    fixture.shell("git reset -q --hard HEAD~");
    assert_eq!(fixture.poll().await, first);
    assert_eq!(fixture.poll_error(), "");
}

#[tokio::test]
async fn suspended_source_only_checks_its_branch() {
    let fixture = Fixture::new().await;
    fixture.node.lock().source.is_suspended = true;
    assert!(fixture.poll().await.is_empty());

    fixture.shell("git branch -m other");
    fixture.poll().await;
    assert!(fixture.poll_error().contains("no branch \"main\""));
    assert!(fixture.poll_error().ends_with("--branch \"other\""));
}

#[tokio::test]
async fn previews_follow_the_matching_branches() {
    let mut fixture = Fixture::new().await;
    fixture.config.is_previews = true;
    fixture.config.branch = "pr-*".into();
    fixture.shell("git branch pr-1 && git branch pr-2/x && git branch x/refs/heads/pr-3");

    let calls = fixture.poll().await;
    assert_eq!(calls.len(), 2);
    assert!(calls[0].ends_with("--expect-release=4 --preview=pr-1"));
    assert!(calls[1].ends_with("--expect-release=0 --preview=pr-2/x"));

    // An unreadable repository is not one without branches.
    fixture.shell("mv .git ../away");
    fixture.poll().await;
    assert!(fixture.node.lock().removed.is_empty());

    fixture.shell("mv ../away .git && git branch -D pr-1");
    for _ in 0..2 {
        assert!(fixture.poll().await.is_empty());
    }
    assert_eq!(fixture.node.lock().removed, ["/shoal/v1/stacks/shop/previews/pr-1"]);
}

#[tokio::test]
async fn submodules_and_lfs_files_elsewhere_do_not_fail_the_commit() {
    let mut fixture = Fixture::new().await;
    fixture.shell("git clone -q . library && echo 'version https://git-lfs.github.com/spec/v1' >logo.png");
    // The deployment recognizes a submodule by its empty directory.
    fixture.commit("rmdir library");

    assert_eq!(fixture.poll().await.len(), 1);
    assert_eq!(fixture.commit_error(), "");

    fixture.config.directory = "library".into();
    fixture.commit("true");
    assert!(fixture.poll().await.is_empty());
    assert!(fixture.commit_error().contains("is a submodule"));
}

#[tokio::test]
async fn token_is_offered_only_to_the_repositorys_server() {
    let directory = tempfile::tempdir().unwrap();
    let url = "https://git.example.com/team/shop".to_owned();
    let config = Config { url, token: Some("t0ken %s $x".into()), ..Config::default() };
    let repository = Repository::new(&config, directory.path()).unwrap();

    for (host, is_offered) in [("git.example.com", true), ("other.example.com", false)] {
        let mut git = repository.git(directory.path());
        git.args(["credential", "fill"]).env("GIT_ASKPASS", "false");
        assert!(git.as_std().get_args().all(|it| !it.to_string_lossy().contains("t0ken")));

        let input = format!("url=https://{host}/team/shop.git\n");
        let output = process::run(&mut git, input.as_bytes(), 1024, Duration::from_secs(60)).await;
        let output = String::from_utf8(output.unwrap_or_default()).unwrap();
        assert_eq!(output.contains("password=t0ken %s $x\n"), is_offered);
    }
}

#[tokio::test]
#[ignore = "needs sops and age"]
async fn sops_files_are_decrypted_and_their_values_are_masked() {
    let mut fixture = Fixture::new().await;
    fixture.config.age_key = Some(fixture.shell(
        r#"age-keygen -o ../own && age-keygen -o ../other && mkdir staging
        echo KEY=swordfish >.env
        echo KEY=hunter2 | tee a.ini a.key staging/.env >../outside.env
        echo '{"key": "hunter2"}' | tee a.json >a.yaml
        for file in .env a.* ../outside.env; do sops -e -i --age $(age-keygen -y ../own) $file; done
        sops -e -i --age $(age-keygen -y ../other) staging/.env
        ln -s "$PWD/../outside.env" link.env
        cat ../own"#,
    ));
    fixture.commit(
        "echo shoal: $(cat .env; grep -L 'hunter[2]' a.* link.env; readlink staging/.env
        grep -rlE 'hunter[2]|swordfis[h]' ../original 2>&1) >&2; exit 1",
    );

    fixture.poll().await;
    assert_eq!(
        fixture.commit_error(),
        "KEY=*** link.env ../../not-decrypted (the source failed to decrypt staging/.env)"
    );
}

#[tokio::test]
async fn builds_get_the_files_as_they_were_committed() {
    let fixture = Fixture::new().await;
    fixture.shell("mkdir app && echo 'sops_mac=ENC[AES256_GCM,data:x]' >app/.env && ln -s app link");
    fixture.commit("cd ../original && test -L link && grep -q sops_mac app/.env && git diff --quiet HEAD");

    let flag = format!(" --build-from {} ", fixture.path("work/original").display());
    assert!(fixture.poll().await[0].contains(&flag));
    assert_eq!(fixture.commit_error(), "");
}

#[tokio::test]
async fn deployment_gets_the_registry_logins() {
    let mut fixture = Fixture::new().await;
    fixture.config.docker_config = Some("logins".into());
    fixture.commit("grep -q logins $DOCKER_CONFIG/config.json");

    assert!(fixture.poll().await[0].ends_with("--with-registry-auth"));
    assert_eq!(fixture.commit_error(), "");
}

#[tokio::test]
async fn branch_waits_for_a_free_preview_without_failing_the_poll() {
    let mut fixture = Fixture::new().await;
    fixture.config.is_previews = true;
    fixture.node.lock().previews = vec![StackPreviews { stack: "shop".into(), ..StackPreviews::default() }];

    assert!(fixture.poll().await.is_empty());
    assert!(fixture.commit_error().contains("maximum"));
    assert_eq!(fixture.poll_error(), "");

    fixture.node.lock().previews[0].maximum = 1;
    assert_eq!(fixture.poll().await.len(), 1);
    assert_eq!(fixture.commit_error(), "");
}
