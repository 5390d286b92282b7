//! The cluster endpoint's TCP listener, which requires client certificates.

use anyhow::{Result, ensure};
use shoal_tests::lab::Host;
use shoal_tests::requirements;

use super::Client;

const CERTIFICATES: &str = "
    create() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \"$@\"; }
    issue() { create -CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE \"$@\"; }
    mkdir -p ../tls/anonymous; cd ../tls
    create -subj /CN=ca -out ca.pem -keyout ca.key
    issue -subj /CN=server -out server.pem -keyout server.key -addext subjectAltName=IP:10.77.0.1
    issue -subj /CN=client -out cert.pem -keyout key.pem -addext extendedKeyUsage=clientAuth
    cp ca.pem anonymous/";
const ENVIRONMENT: &str =
    "export DOCKER_HOST=tcp://10.77.0.1:3376 DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH=../tls";

/// Starts the node of h1 with a TCP listener in addition to its cluster socket.
pub(super) fn start_node(host: &mut Host) -> Result<()> {
    requirements::command("openssl", "openssl")?;
    Client(host).run(CERTIFICATES)?;
    let files = host.dir().join("../tls").display().to_string();
    let flags = [
        format!("--cluster-api=unix://{}", host.cluster_socket().display()),
        "--cluster-api=tcp://0.0.0.0:3376".to_owned(),
        format!("--api-ca={files}/ca.pem"),
        format!("--api-cert={files}/server.pem"),
        format!("--api-key={files}/server.key"),
    ];
    host.start_node(&flags.each_ref().map(String::as_str)).map(drop)
}

/// Attaches to a container on h2 and runs a command in one on h3. Both read their input to its end
/// before they write, so the half-close must pass through TLS while the output continues.
pub(super) fn streams_reach_worker(client: Client) -> Result<()> {
    let anonymous = format!("{ENVIRONMENT}/anonymous; docker ps");
    ensure!(!client.try_run(&anonymous)?.ok(), "a client without a certificate was accepted");
    client
        .run(&format!("{ENVIRONMENT}; docker run -d --name tls -e constraint:node==h3 busybox sleep 1d"))?;
    for (command, code) in [("run --rm -i -e constraint:node==h2 busybox", 7), ("exec -i tls", 3)] {
        let script = format!("wc -l; echo error >&2; exit {code}");
        let output =
            client.try_run(&format!("{ENVIRONMENT}; seq 100000 | docker {command} sh -c '{script}'"))?;
        ensure!(
            (output.code, &*output.stdout, &*output.stderr) == (Some(code), "100000\n", "error\n"),
            "expected both streams and exit code {code} from `docker {command}`: {output:?}"
        );
    }
    client.run(&format!("{ENVIRONMENT}; docker rm -f tls")).map(drop)
}
