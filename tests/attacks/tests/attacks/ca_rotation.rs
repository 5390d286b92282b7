//! Root CA rotation under traffic and with a leader failure. Nodes must reject certificates signed
//! by the old CA key afterwards.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use shoal_attacks::speaker::Speaker;
use shoal_attacks::{Claims, at, block_on_new_runtime, config, credentials};
use shoal_model::{NodeId, Role as NodeRole, RootCa, Secret, Timestamp};
use shoal_net::pki::ca::CertificateAuthority;
use shoal_net::pki::identity::{CA_FILE, Credentials, Identity, NodeKey};
use shoal_net::{Endpoint, Kind, Peer as Node};
use shoal_tests::cluster::{Cluster, Peer, Role};
use shoal_tests::lab::Lab;
use shoal_tests::runner::{Scenario, ours};
use shoal_tests::sh::ensure_contains;
use shoal_tests::wait::START_MAX;
use shoal_tests::web::{self, lost};
use shoal_tests::{sh, wait};
use shoal_wire::Protocol;
use shoal_wire::Raw;

pub(crate) const SCENARIOS: &[Scenario] =
    &[ours("root_ca_rotation_loses_no_requests_and_revokes_old_key", rotation).core()];

const POLL: Duration = Duration::from_millis(100);
/// Timeout for a rotation that includes a leader election, on a busy machine.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(90);
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
/// The host that is not in the cluster.
const OUTSIDE: usize = 5;

/// Creates a CA with openssl, as a user would. Returns the certificate path, the key path and the
/// loaded CA.
fn create_ca(dir: &Path) -> Result<(PathBuf, PathBuf, CertificateAuthority)> {
    let file = |name: &str| dir.join(name);
    let text = |name: &str| file(name).display().to_string();
    let (cert, key) = (text("ours.pem"), text("ours.key"));
    let (cert_der, key_der) = (text("ours.der"), text("ours.key.der"));
    let make =
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 4000 -subj /O=Ours/CN=root";
    for (args, more) in [
        (make, ["-keyout", &key, "-out", &cert]),
        ("x509 -outform der", ["-in", &cert, "-out", &cert_der]),
        ("pkcs8 -topk8 -nocrypt -outform der", ["-in", &key, "-out", &key_der]),
    ] {
        sh::run_checked(sh::command("openssl").args(args.split(' ')).args(more), START_MAX)?;
    }
    let root = RootCa { cert_der: std::fs::read(cert_der)?, key_der: Secret(std::fs::read(key_der)?) };
    Ok((cert.into(), key.into(), CertificateAuthority::load(&root)?))
}

/// Forges credentials for a nonexistent manager, signed by `ca`.
fn forge_manager_credentials(
    ca: &CertificateAuthority,
    member: &Credentials,
    roots: Vec<u8>,
) -> Result<Arc<Credentials>> {
    let (key, node_id) = (NodeKey::generate()?, NodeId::from_u128(7));
    let identity = Identity { node_id, role: NodeRole::Manager, as_of: 1 << 40, ..*member.identity() };
    let now = (config()?.clock)();
    let cert = ca.sign(&key.csr()?, &identity, now, Timestamp(now.0 + 86_400_000))?;
    Ok(Arc::new(Credentials::new(key, cert, roots)?))
}

fn rotation(lab: &mut Lab, peer: Peer) -> Result<()> {
    let mut cluster = Cluster::form(lab, peer, 3, 1)?;
    let (cert, key, ours) = create_ca(cluster.lab.host(1).dir())?;
    web::create(&cluster, "web", 3, &["--publish", "8080:80", "--constraint", "node.role==worker"])?;
    cluster.await_running("web", 3, &[], START_MAX)?;
    let leader = cluster.leader(1)?;
    let (survivor, requester) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let mut asking = Vec::new();
    for host in [4, survivor] {
        web::await_response(&cluster, requester, host, 8080)?;
        let slow = format!("{}slow/300", web::at(host, 8080));
        asking.push(web::request(&cluster, requester, &slow, &["clients=6"])?);
        asking.push(web::request(
            &cluster,
            requester,
            &web::at(host, 8080),
            &["clients=4", "keep", "pause=20"],
        )?);
    }
    let (cert, key) = (cert.display().to_string(), key.display().to_string());
    cluster.docker(survivor, &["swarm", "ca", "--rotate", "--ca-cert", &cert, "--ca-key", &key])?;
    ensure!(
        cluster.docker(survivor, &["swarm", "ca"])? == std::fs::read_to_string(&cert)?.trim(),
        "the cluster does not use the supplied CA certificate"
    );
    let token = cluster.token(survivor, Role::Worker)?;

    // Nodes would reject a forged certificate because its key is not registered, so this attacker
    // uses stolen credentials. The next rotation must close its connection.
    let member = credentials(cluster.lab.host(survivor))?;
    let intruder = Arc::new(credentials(cluster.lab.host(4))?);
    let (is_in, is_over) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let staying = hold_connection(intruder, survivor, Arc::clone(&is_in), Arc::clone(&is_over));
    // A thread inherits the network namespace of the thread that spawns it.
    let staying = || Ok(thread::spawn(move || block_on_new_runtime(staying)));
    let staying = cluster.lab.host(OUTSIDE).inside().in_network(staying)?;
    while !is_in.load(Ordering::Relaxed) && !staying.is_finished() {
        thread::sleep(POLL);
    }
    let started_at = Instant::now();
    let replaced = rotate_with_leader_failure(&mut cluster, leader, survivor);
    is_over.store(true, Ordering::Relaxed);
    let stayed = staying.join().map_err(|_| anyhow!("the attacker thread panicked"))?;
    replaced.and(stayed)?;
    println!("the rotation took {:?}, including a leader failure", started_at.elapsed());
    for asking in asking {
        let stats = asking.end()?;
        ensure!(lost(&stats) == 0, "requests were lost: {stats}");
    }

    // The attacker also trusts the new root, so that only the nodes can reject the handshake.
    let root = std::fs::read(cluster.lab.host(survivor).node_data().join("identity").join(CA_FILE))?;
    let intruder = forge_manager_credentials(&ours, &member, [member.root(), &root].concat())?;
    let nodes = cluster.nodes(survivor)?;
    let responded =
        cluster.lab.host(OUTSIDE).inside().in_network(|| block_on_new_runtime(attack(&intruder, &nodes)))?;
    ensure!(responded == 0, "{responded} calls with a certificate signed by the old CA succeeded");
    cluster.start(OUTSIDE)?;
    let via = cluster.lab.host(survivor).address_with(2377);
    let rejected = cluster.docker_fails(OUTSIDE, &["swarm", "join", "--token", &token, &via])?;
    ensure_contains(&rejected, "join-token")?;
    cluster.join(OUTSIDE, Role::Worker, survivor)?;
    cluster.await_ready(survivor, 5).map(drop)
}

/// Starts a root CA rotation, kills the leader and checks that the rotation waits for the killed
/// node. Then restarts the leader and waits for the rotation to finish.
fn rotate_with_leader_failure(cluster: &mut Cluster<'_>, leader: usize, survivor: usize) -> Result<()> {
    cluster.docker(survivor, &["swarm", "ca", "--rotate", "--detach"])?;
    cluster.kill(leader)?;
    cluster.await_state(survivor, leader, "down", START_MAX)?;
    let info = cluster.docker(survivor, &["info", "--format", "{{json .Warnings}}"])?;
    ensure_contains(&info, &format!("waiting for h{leader}"))?;
    cluster.restart(leader)?;
    wait::until("all nodes to trust the new root CA", ROTATION_TIMEOUT, POLL, || {
        let (swarm, nodes) = (cluster.api(survivor).get("/swarm")?, cluster.api(survivor).get("/nodes")?);
        let has = |node: &serde_json::Value| node["Description"]["TLSInfo"] == swarm["TLSInfo"];
        let all = nodes.as_array().context("expected a list of nodes")?.iter().all(has);
        wait::seen(all && swarm["RootRotationInProgress"] == false, || nodes.to_string())
    })
    .map(drop)
}

/// Holds a connection open until `is_over` is set, then checks that the node has closed it.
async fn hold_connection(
    intruder: Arc<Credentials>,
    host: usize,
    is_in: Arc<AtomicBool>,
    is_over: Arc<AtomicBool>,
) -> Result<()> {
    let speaker = Speaker::member(config()?.transport()?, intruder, Protocol::Control, at(host)?).await;
    let speaker = speaker.context("the stolen credentials were rejected before the rotation")?;
    is_in.store(true, Ordering::Relaxed);
    while !is_over.load(Ordering::Relaxed) {
        tokio::time::sleep(POLL).await;
    }
    ensure!(speaker.connection.closed().is_some(), "a connection authenticated by the old CA is still open");
    Ok(())
}

/// Sends every kind of request to each node and returns how many succeed.
async fn attack(intruder: &Arc<Credentials>, nodes: &[shoal_tests::cluster::Node]) -> Result<usize> {
    let mut responded = 0;
    for node in nodes {
        for kind in Kind::ALL {
            // Use a new endpoint each time, because an endpoint backs off after a rejection.
            let endpoint = Endpoint::bind(config()?, Arc::new(Claims))?;
            endpoint.set_credentials(Some(intruder.clone()));
            let to = Node { node_id: Some(node.id.parse()?), addr: at(node.host)? };
            responded += usize::from(endpoint.call(&to, *kind, &Raw(vec![1]), ATTEMPT_TIMEOUT).await.is_ok());
            endpoint.shutdown().await;
        }
    }
    Ok(responded)
}
