//! Tests that template expansion uses bounded memory.

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::allocator::peak_bytes;
use crate::fuzz_parsers::template;

const BYTES_MAX: isize = 20_000_000;
/// The size of the largest config.
const SOURCE_BYTES: usize = 1_000 << 10;

const ACTIONS: [&str; 16] = [
    "{{$a := print $a $a}}",
    "{{$a := join $a $a $a $a}}",
    "{{$a := printf `%q%q` $a $a}}",
    "{{$a := println $ $a .}}",
    "{{$b := $a}}",
    "{{$a := config `self`}}",
    "{{$a := print $a (secret `key`)}}",
    "{{$a := or $a $a $a $a $a $a $a $a}}",
    "{{range $k, $v := $.Service.Labels}}{{$a}}{{end}}",
    "{{with $a}}{{$b := print . .}}{{end}}",
    "{{if 0}}{{else if 0}}{{else}}{{end}}",
    "{{$b := (((((1)))))|not|not}}",
    "{{$b := \"x\"}}",
    "{{range $a}}{{end}}",
    "{{1}}",
    "x{{/**/}}",
];

#[test]
fn largest_templates_take_bounded_memory() {
    let start = "{{$a := `\u{1}`}}".to_owned();
    let grown = start.clone() + &ACTIONS[0].repeat(19);
    for (start, action) in [start, grown].iter().flat_map(|start| ACTIONS.map(|action| (start, action))) {
        for count in [40, 20_000, SOURCE_BYTES / action.len()] {
            let source = start.clone() + &action.repeat(count.min(SOURCE_BYTES / action.len()));
            let bytes = peak_bytes(|| template(&source));
            assert!(bytes < BYTES_MAX, "{count} times {action} took {bytes} bytes");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn generated_templates_take_bounded_memory(
        runs in prop::collection::vec((select(&ACTIONS), 1usize..30), 1..8),
        loops in 0usize..8,
    ) {
        let body: String = runs.into_iter().map(|(action, count)| action.repeat(count)).collect();
        let (open, close) = ("{{range $.Service.Labels}}".repeat(loops), "{{end}}".repeat(loops));
        let source = ["{{$a := `x`}}", &open, &body, &close].concat();
        prop_assert!(peak_bytes(|| template(&source)) < BYTES_MAX);
    }
}
