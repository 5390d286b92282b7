//! A deployer's access to uploads, and the changes that keep an upload.

use shoal_model::Digest;
use shoal_state::uploads::UploadWrite;

use super::*;
use crate::tests::fake::OWN;
use crate::tests::releases::{RELEASES, ROLLBACK, complete, request};

const WEB: &str = "/services/shop_web";

fn digest(byte: u8) -> String {
    Digest([byte; 32]).to_string()
}

fn reference(id: u8) -> Value {
    json!({"ID": digest(id), "Manifest": digest(!id)})
}

fn uploaded(reference: Value) -> Value {
    container(json!({"UploadedImage": {"amd64": reference}}))
}

fn files(reference: Value) -> Value {
    let files = json!({"Upload": reference, "Path": "conf"});
    container(
        json!({"Mounts": [{"Type": "volume", "Source": "shop_files", "Target": "/conf", "Files": files}]}),
    )
}

/// Returns a release whose service `web` has an upload as its image and as its project files.
fn release(id: u8) -> Value {
    let mut release = request("shop-web:latest", "x");
    let spec = &mut release["Services"][0]["Spec"];
    *spec = [uploaded(reference(id)), files(reference(id))].into_iter().fold(spec.take(), with);
    release
}

impl Team {
    pub(super) async fn upload(&self, token: &Token, stack: &str, id: u8, layers: &[u8]) -> Reply {
        let path = format!("/shoal/v1/stacks/{stack}/uploads?id={}", digest(id));
        self.call(token, "POST", &path, &json!(layers)).await
    }

    async fn check_upload(&self, id: u8, layers: &[u8]) -> Value {
        let query = json!({"ID": digest(id), "Layers": Vec::from_iter(layers.iter().copied().map(digest))});
        self.call(&self.deployer, "POST", "/shoal/v1/stacks/shop/uploads/check", &query).await.json()
    }

    async fn deploy_upload(&self, id: u8) {
        assert_ok(&self.upload(&self.deployer, "shop", id, &[id]).await);
        assert_ok(&self.call(&self.deployer, "POST", RELEASES, &release(id)).await);
        complete(&self.fake);
    }

    fn uploads_of_web(&self) -> Vec<u8> {
        let state = self.fake.now();
        state.service_named("shop_web").unwrap().spec.task.container.uploads().map(|it| it.id.0[0]).collect()
    }
}

#[tokio::test]
async fn check_reports_only_what_the_engine_still_has() {
    let team = Team::new().await;
    assert_ok(&team.upload(&team.deployer, "shop", 1, &[5, 6, 7]).await);

    assert_eq!(team.check_upload(1, &[]).await["Upload"]["Image"], reference(1));
    assert_eq!(
        team.check_upload(2, &[5, 6, 8]).await,
        json!({"Upload": null, "KnownLayers": 2, "Base": digest(1)})
    );

    team.fake.uploads.0.lock().clear();
    assert_eq!(team.check_upload(1, &[5, 6, 7]).await, json!({"Upload": null, "KnownLayers": 0, "Base": ""}));
}

#[tokio::test]
async fn digests_give_no_access_to_the_upload_of_another_owner() {
    let team = Team::new().await;
    let dan = &team.deployer;
    assert_ok(&team.upload(ROOT, "blog", 1, &[5]).await);
    assert_ok(&team.upload(dan, "shop", 2, &[6]).await);

    assert_rejected(&team.upload(dan, "blog", 3, &[5]).await, 403, &["blog"]);
    assert_eq!(team.check_upload(1, &[5]).await, json!({"Upload": null, "KnownLayers": 0, "Base": ""}));
    let based = format!("/shoal/v1/stacks/shop/uploads?id={}&base={}", digest(3), digest(1));
    assert_rejected(&team.call(dan, "POST", &based, &json!([5])).await, 412, &[]);
    assert_rejected(&team.call(dan, "POST", RELEASES, &release(1)).await, 400, &["not found in stack"]);

    for (fields, status, reason) in [
        (uploaded(reference(1)), 400, "not found in stack"),
        (uploaded(json!({"ID": digest(2), "Manifest": digest(!1)})), 400, "not found in stack"),
        (files(reference(1)), 400, "not found in stack"),
        (image(&format!("moby-dangling@{}", digest(!1))), 400, "not found in stack"),
        (image(&digest(1)), 403, "image ID"),
        (image("sha256:0"), 403, "image ID"),
        (image("010101010101"), 403, "image ID"),
    ] {
        let reply = team.try_create(dan, "services", &service_with("shop", "web", [fields])).await;
        assert_rejected(&reply, status, &[reason]);
    }
}

#[tokio::test]
async fn quota_counts_shared_layers_once() {
    let team = Team::new().await;
    team.limit("uploads=10m").await;
    assert_ok(&team.upload(&team.deployer, "shop", 1, &[7, 1]).await);
    assert_ok(&team.upload(&team.deployer, "shop", 2, &[7, 2]).await);

    for layers in [[7, 3], [7, 200]] {
        assert_rejected(&team.upload(&team.deployer, "shop", 3, &layers).await, 403, &["--quota uploads="]);
    }
    assert_eq!(team.fake.now().uploads().iter().len(), 2);

    team.limit("uploads=1m").await;
    assert_eq!(team.check_upload(1, &[]).await["Upload"]["Image"], reference(1));
}

#[tokio::test]
async fn update_keeps_the_uploads_until_it_names_another_image() {
    let team = Team::new().await;
    team.deploy_upload(1).await;

    let like_docker = |spec: &mut Value| {
        let container = &mut spec["TaskTemplate"]["ContainerSpec"];
        container["Image"] = json!(format!("shop-web:latest@{}", digest(9)));
        container["UploadedImage"].take();
        container["Mounts"][0]["Files"].take();
    };
    assert_rejected(
        &team.update(&team.deployer, WEB, "", like_docker).await,
        200,
        &["keeps its uploaded image"],
    );
    assert_eq!(team.uploads_of_web(), [1, 1]);

    assert_ok(&team.patch(&team.deployer, WEB, image("nginx:1")).await);
    assert_eq!(team.uploads_of_web(), [1]);
}

#[tokio::test]
async fn release_and_rollback_have_exactly_their_own_uploads() {
    let team = Team::new().await;
    team.deploy_upload(1).await;
    team.deploy_upload(2).await;

    assert_ok(&team.call(&team.deployer, "POST", ROLLBACK, &json!({})).await);
    complete(&team.fake);
    assert_eq!(team.uploads_of_web(), [1, 1]);

    assert_ok(&team.call(&team.deployer, "POST", RELEASES, &request("shop-web:latest", "x")).await);
    complete(&team.fake);
    assert!(team.uploads_of_web().is_empty());
}

#[tokio::test]
async fn pre_start_command_runs_the_upload_of_the_service_whose_image_it_names() {
    let team = Team::new().await;
    assert_ok(&team.upload(&team.deployer, "shop", 1, &[1]).await);
    let mut release = release(1);
    release["Services"][1]["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] = json!("worker:1");
    release["Services"][1]["PreStart"] = json!([{"Command": ["migrate"], "Image": "shop-web"}]);

    assert_ok(&team.call(&team.deployer, "POST", RELEASES, &release).await);

    let command = team.fake.now().releases().command_images().next().unwrap();
    assert_eq!(command.upload_for("x86_64").map(|it| it.id), Some(Digest([1; 32])));
}

#[tokio::test]
async fn release_without_its_uploads_can_be_planned_but_not_applied() {
    let team = Team::new().await;
    let calls = json!({"Calls": [{"Path": RELEASES, "Body": release(1)}]});

    let planned = team.call(&team.deployer, "POST", "/shoal/v1/plan?forecast=1", &calls).await.json();
    assert_eq!(planned["Answers"][0]["Status"], 200, "{planned}");

    let applied = team.call(&team.deployer, "POST", "/shoal/v1/apply", &planned["Plan"]).await;
    assert_rejected(&applied, 400, &["not uploaded yet"]);
}

#[tokio::test]
async fn rollback_to_a_lost_upload_warns() {
    let team = Team::new().await;
    team.deploy_upload(1).await;
    team.deploy_upload(2).await;
    team.fake.apply(vec![UploadWrite::Holder { id: Digest([1; 32]), node: OWN, has_copy: false }.into()]);

    assert_rejected(
        &team.call(&team.deployer, "POST", ROLLBACK, &json!({})).await,
        200,
        &["web may fail to start"],
    );
}
