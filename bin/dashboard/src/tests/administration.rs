//! The pages for administrators, and the audit log.

use super::browser::Browser;

#[tokio::test]
async fn administration_is_denied_to_other_roles_and_audited() {
    let mut browser = Browser::start().await;
    browser.become_user("deployer", "shop").await;
    for page in ["users", "peers", "keys", "backups", "backups/a"] {
        browser.get(&format!("/ui/{page}")).await.expect(403, &["missing permission administer"]);
    }
    for (page, action) in
        [("users", "revoke"), ("peers", "token"), ("backups", "key"), ("volumes/a", "unpin")]
    {
        browser.post(&format!("/ui/{page}"), &[("do", action), ("name", "deployer")]).await.expect(403, &[]);
    }
    browser.get("/ui/volumes").await.expect(200, &["No volumes"]);
    let audit = browser.get("/ui/audit").await.expect(200, &["of your own"]);
    assert!(!audit.text.contains("created user"), "the administrator's records are visible");
    browser.get("/ui/audit?user=root").await.expect(403, &[]);
}

#[tokio::test]
async fn revoked_user_is_logged_out() {
    let mut browser = Browser::start().await;
    browser.get("/ui/users").await.expect(200, &["shoal remote enable", "No users"]);
    browser.become_user("administrator", "").await;
    browser.get("/ui/audit?kind=change").await.expect(200, &["created user administrator"]);
    let invalid = [("do", "create"), ("name", "ci"), ("role", "deployer"), ("ExpiresIn", "1h")];
    browser.post("/ui/users", &invalid).await.expect(400, &["needs a stack or a tenant", r#"value="ci""#]);
    browser.get("/ui/session").await.expect(204, &[]);
    browser.post("/ui/users", &[("do", "revoke"), ("name", "administrator")]).await;
    browser.get("/ui/session").await.expect(401, &[]);
    browser.get("/ui/users").await.expect(401, &[]);
}

#[tokio::test]
async fn new_deployer_gets_certificates_and_a_tenant_with_its_grants() {
    let mut browser = Browser::start().await;
    browser.become_user("administrator", "").await;
    let fields = [
        ("do", "create"),
        ("name", "ci"),
        ("role", "deployer"),
        ("stacks", "shop"),
        ("allow", "network:proxy"),
        ("ExpiresIn", "1h"),
    ];
    let expected =
        ["Download ca.pem", "Download cert.pem", "BEGIN CERTIFICATE", "PRIVATE KEY", "shoal user create"];
    browser.post("/ui/users", &fields).await.expect(200, &expected);
    browser.get("/ui/users").await.expect(200, &[">shop<"]);
    browser.get("/ui/tenants").await.expect(200, &[">shop<", "0/100", ">network:proxy<"]);
}

#[tokio::test]
async fn session_check_explains_a_missing_majority() {
    let mut browser = Browser::start().await;
    browser.become_user("viewer", "").await;
    browser.fake.faults(|faults| faults.stale = true);
    browser.get("/ui/session").await.expect(503, &[r#"{"message":"#, "majority"]);
}
