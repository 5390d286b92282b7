//! Measures the cost of retaining logs, and a search of 1 GB on three nodes. For comparison, also
//! measures the same task in Docker Swarm, and the same search with `docker logs` and `grep`.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, binary};
use shoal_tests::{sh, wait};

use crate::table::{Row, Table, spread};

const HOSTS: usize = 3;
const WATCHED: Duration = Duration::from_secs(30);
const STORE_MAX: Duration = Duration::from_secs(1_800);
/// Lines per host. Each has about 250 bytes.
const LINES: usize = 1_340_000;
/// One of this many lines matches the search.
const MATCH_INTERVAL: usize = 20_000;
const RUNS: usize = 5;

/// Returns an awk program that prints request logs with random parts. Every 100 lines, it runs `pause`.
fn printer(lines: usize, pause: &str) -> String {
    format!(
        r#"BEGIN {{ for (i = 1; i <= {lines}; i++) {{
            printf "level=info request=%07x%07x client=10.%d.%d.7 method=GET path=/api/v1/orders/%d/items ",
              rand() * 268435455, rand() * 268435455, rand() * 255, rand() * 255, rand() * 1e6
            printf "agent=\"Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0\" "
            printf "upstream=orders.internal:8000 bytes=%d ms=%d result=%s\n",
              rand() * 1e5, rand() * 900, i % {MATCH_INTERVAL} ? "ok" : "timeout"
            if (i % 100 == 0) {{ {pause} }}
        }} print "finished"; fflush(); system("sleep 1d") }}"#
    )
}

fn create(cluster: &Cluster<'_>, flags: &[&str], program: &str) -> Result<()> {
    let create = ["service", "create", "--detach", "--no-resolve-image", "--init", "--name", "web"];
    cluster.docker(1, &[&create[..], flags, &["busybox", "awk", program]].concat()).map(drop)
}

pub(crate) fn run() -> Result<()> {
    let mut lab = Lab::up(HOSTS)?;
    let mut rows = collect(&mut lab)?;
    rows.extend(search(&mut lab)?);
    println!("{}", Table { rows }.markdown());
    Ok(())
}

fn collect(lab: &mut Lab) -> Result<Vec<Row>> {
    let percent = |share: f64| Some(format!("{:.1} % of a core", share * 100.0));
    let mut engine = Row::new("CPU usage of the engine at 1,000 lines/s", "");
    let mut cpu = Row::new("additional CPU usage of the daemon", "≤ 3 % of a core");
    let mut memory = Row::new("additional private memory of the daemon", "≤ 10 MB");
    for peer in [Peer::Swarm, Peer::Shoal] {
        let cluster = Cluster::form(lab, peer, 1, 1)?;
        let worker = cluster.lab.host(2);
        let idle = match peer {
            Peer::Shoal => Some((worker.node_cpu_usage(WATCHED)?, worker.node_private_memory()?)),
            Peer::Swarm => None,
        };
        let program = printer(LINES, r#"fflush(); system("sleep 0.095")"#);
        create(&cluster, &["--constraint", "node.role==worker"], &program)?;
        cluster.await_tasks("web", 1)?;
        sleep(Duration::from_secs(5));
        let before = worker.engine_cpu_time()?;
        if let Some((idle_cpu, idle_memory)) = idle {
            cpu.shoal = percent(worker.node_cpu_usage(WATCHED)? - idle_cpu);
            let grown = worker.node_private_memory()?.saturating_sub(idle_memory);
            memory.shoal = Some(format!("{:.1} MB", grown as f64 / 1e6));
        } else {
            sleep(WATCHED);
        }
        *engine.of(peer) =
            percent(worker.engine_cpu_time()?.saturating_sub(before).div_duration_f64(WATCHED));
        let printed = cluster.docker(1, &["service", "logs", "web"])?.lines().count();
        ensure!(printed as u64 >= 900 * WATCHED.as_secs(), "the task printed only {printed} lines");
        lab.reset()?;
    }
    Ok(vec![cpu, memory, engine])
}

fn search(lab: &mut Lab) -> Result<Vec<Row>> {
    let cluster = Cluster::form(lab, Peer::Shoal, 1, HOSTS - 1)?;
    // The engine keeps all lines too, for the comparison.
    let flags = ["--mode", "global", "--log-driver", "json-file", "--log-opt", "max-size=2g"];
    create(&cluster, &flags, &printer(LINES, ""))?;
    wait::until("all lines to be stored", STORE_MAX, Duration::from_secs(10), || {
        let finished = cluster.shoal(1, &["logs", "--grep", "finished"])?.lines().count();
        wait::seen(finished == HOSTS, || format!("{finished} finished tasks"))
    })?;
    let mut shoal = sh::command(binary("shoal")?);
    shoal.args(["--host", &format!("unix://{}", cluster.socket(1).display()), "logs", "--grep", "timeout"]);
    let runs = (0..RUNS).map(|_| time(&mut shoal)).collect::<Result<Vec<_>>>()?;
    let mut engines = sh::command("sh");
    let script = r#"for socket; do
        export DOCKER_HOST=unix://$socket; docker logs $(docker ps -q) | grep --line-buffered timeout &
      done; wait"#;
    engines.args(["-c", script, "sh"]).args(cluster.lab.hosts().iter().map(|host| host.engine_socket()));
    let bare = time(&mut engines)?;
    let row = |(index, (name, target)): (usize, (&str, &str))| Row {
        shoal: Some(spread(&runs.iter().map(|times| times[index]).collect::<Vec<_>>())),
        bare: Some(spread(&[bare[index]])),
        ..Row::new(name, target)
    };
    let names = [("first result of a search of 1 GB", "≤ 0.5 s"), ("all results", "≤ 3 s")];
    Ok(names.into_iter().enumerate().map(row).collect())
}

/// Returns the times until a search prints its first line, and until it ends.
fn time(command: &mut Command) -> Result<[Duration; 2]> {
    let started = Instant::now();
    let mut child = command.stdout(Stdio::piped()).spawn()?;
    let lines = BufReader::new(child.stdout.take().context("the search has no output")?).lines();
    let times: Vec<_> = lines.map(|_| started.elapsed()).collect();
    ensure!(child.wait()?.success(), "the search failed");
    ensure!(times.len() == HOSTS * (LINES / MATCH_INTERVAL), "the search found {} lines", times.len());
    Ok([times[0], started.elapsed()])
}
