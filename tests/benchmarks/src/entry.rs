//! Measures what real clients get after an ingress node has died silently, through the entry name and
//! through a name with a record for each node.
//!
//! Run `bench entry` as root, with bind9, unbound, knot-resolver and pdns-recursor installed. Clients that
//! are not installed are left out.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::internet::{self, DELEGATED, DIRECT, NODES, Resolver};
use shoal_tests::lab::Lab;
use shoal_tests::migration::file;
use shoal_tests::{requirements, sh, wait};

/// The time after the death from which all visitors should be served.
const TARGET: Duration = Duration::from_secs(30);
/// A visit that takes longer counts as failed.
const PATIENCE: Duration = Duration::from_secs(5);
const BROWSER_PATIENCE: Duration = Duration::from_secs(25);
const PAUSE: Duration = Duration::from_millis(500);
const JAVA: &str = "class Visit { public static void main(String[] urls) throws Exception { \
                    new java.net.URL(urls[0]).openStream().read(); } }";

#[derive(Clone, clap::Args)]
pub(crate) struct Options {
    /// Number of the three nodes that die.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=2))]
    deaths: u8,
    /// The nodes lose only their link to the visitors, and stay in the cluster.
    #[arg(long)]
    public_link: bool,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let mut lab = Lab::up(internet::VISITOR)?;
    internet::prepare(&mut lab)?;
    let cluster = Cluster::form(&mut lab, Peer::Shoal, NODES.len(), 0)?;
    let lab = &*cluster.lab;

    let _name_server = internet::start_name_server(lab, &internet::deploy(&cluster, "")?)?;
    let _resolvers = Resolver::ALL.map(|it| it.start(lab)).into_iter().collect::<Result<Vec<_>>>()?;
    for resolver in Resolver::ALL {
        wait::until(&format!("a page through {resolver:?}"), wait::START_MAX, PAUSE, || {
            resolver.visit(lab, DELEGATED, PATIENCE)
        })?;
    }

    // The worst case is the death of the node whose address a resolver has just cached.
    let cached =
        sh::run_checked(&mut Resolver::Bind.command(lab, &["getent", "ahostsv4", DELEGATED])?, PATIENCE)?;
    let mut victims = NODES;
    victims.sort_by_key(|node| !cached.starts_with(lab.host(*node).address()));
    for &node in victims.iter().take(options.deaths.into()) {
        if options.public_link { internet::cut_public_link(lab, node) } else { lab.cut(node) }?;
    }

    println!("| Resolver | Start of the last failed visit with curl (s) |\n|---|---|");
    let watchers = thread::scope(|scope| {
        Resolver::ALL.map(|it| scope.spawn(move || last_failure(lab, it))).map(thread::ScopedJoinHandle::join)
    });
    for (resolver, failure) in Resolver::ALL.into_iter().zip(watchers) {
        let failure = failure.map_err(|_| anyhow!("a visitor panicked"))?;
        println!(
            "| {resolver:?} | {} |",
            failure.map_or_else(|| "None".to_owned(), |at| format!("{:.1}", at.as_secs_f64()))
        );
    }

    println!(
        "\n| Client, once with each resolver | Pages with the entry name | With three records |\n|---|---|---|"
    );
    for (client, patience, script) in clients(lab)? {
        let pages = |name: &str| {
            let program =
                ["timeout", &patience.as_secs().to_string(), "sh", "-c", &script, &format!("http://{name}/")];
            let visit =
                |resolver: Resolver| sh::run_checked(&mut resolver.command(lab, &program)?, wait::START_MAX);

            let mut pages = 0;
            for resolver in Resolver::ALL {
                match visit(resolver) {
                    Ok(_) => pages += 1,
                    Err(error) if name == DELEGATED => eprintln!("{client} with {resolver:?}: {error:#}"),
                    Err(_) => {}
                }
            }
            pages
        };
        println!("| {client} | {} of 4 | {} of 4 |", pages(DELEGATED), pages(DIRECT));
    }
    Ok(())
}

/// Visits the site for twice the target, and returns when the last failed visit has started.
fn last_failure(lab: &Lab, resolver: Resolver) -> Option<Duration> {
    let (died_at, mut last) = (Instant::now(), None);

    while died_at.elapsed() < 2 * TARGET {
        let started = died_at.elapsed();
        if resolver.visit(lab, DELEGATED, PATIENCE).is_err() {
            last = Some(started);
        }
        thread::sleep(PAUSE);
    }
    last
}

/// Returns each installed client, its patience, and a script that succeeds if it gets the page at `$0`.
fn clients(lab: &Lab) -> Result<Vec<(&'static str, Duration, String)>> {
    let profile = format!("cd $(mktemp -d -p {}); export HOME=$PWD;", lab.dir().display());
    let clients = [
        ("curl", PATIENCE, "curl -fsS $0".to_owned()),
        (
            "python3",
            PATIENCE,
            "python3 -c 'import sys, urllib.request as r; r.urlopen(sys.argv[1]).read()' $0".to_owned(),
        ),
        ("java", BROWSER_PATIENCE, format!("java {} $0", file(lab, "Visit.java", JAVA)?)),
        (
            "chromium",
            BROWSER_PATIENCE,
            format!("{profile} chromium --headless --no-sandbox --dump-dom $0 | grep '<pre'"),
        ),
        // Firefox takes no screenshot of its error page.
        (
            "firefox-esr",
            BROWSER_PATIENCE,
            format!("{profile} firefox-esr --headless --screenshot $PWD/page.png $0; test -s page.png"),
        ),
    ];
    Ok(clients.into_iter().filter(|(program, ..)| requirements::find(program).is_some()).collect())
}
