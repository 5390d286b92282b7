//! Sends the same generated requests to Consul and to Shoal, and compares the responses.
//!
//! `requests.txt` is the grammar of the requests. Intended differences are listed in
//! `docs/reference/consul-api.md`. `SHOAL_CONSUL_SEEDS` selects the seeds, as `N` or `FIRST-LAST`.

mod compare;
mod grammar;
mod server;

use anyhow::{Context as _, Result, ensure};
use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;
use shoal_tests::markdown::repository;
use shoal_tests::seeds;

use self::compare::Comparison;
use self::grammar::Grammar;
use self::server::Server;

const REQUESTS: usize = 1_500;
/// Maximum number of reported differences. Later ones often result from earlier ones.
const DIFFERENCES_MAX: usize = 20;

#[test]
#[ignore = "needs Consul and the built programs"]
fn responses_match_consul() -> Result<()> {
    let text = std::fs::read_to_string(repository().join("tests/tests/consul_differential/requests.txt"))?;
    let grammar = Grammar::parse(&text)?;
    seeds::from_env("SHOAL_CONSUL_SEEDS")?
        .try_for_each(|seed| run(&grammar, seed).with_context(|| format!("SHOAL_CONSUL_SEEDS={seed}")))
}

fn run(grammar: &Grammar<'_>, seed: u64) -> Result<()> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let (mut consul, mut shoal) = Server::start_both()?;
    let (mut comparison, mut differences) = (Comparison::default(), Vec::new());
    for number in 0..REQUESTS {
        let request = grammar.generate("request", &mut rng)?;
        let expected = consul.send(&request)?;
        println!("{number}: {request} -> {}", expected["status"]);
        let result = if request.starts_with("DNS") {
            shoal.await_response(&request, &expected)?
        } else {
            shoal.send(&request)?
        };
        if let Err(difference) = comparison.check(&request, &expected, &result) {
            differences.push(format!("{number}: {request}\n    {difference}"));
        }
        if differences.len() == DIFFERENCES_MAX {
            break;
        }
    }
    ensure!(differences.is_empty(), "the responses differ:\n{}", differences.join("\n"));
    Ok(())
}
