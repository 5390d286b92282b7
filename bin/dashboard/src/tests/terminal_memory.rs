//! Tests that terminal emulation uses bounded memory.

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::allocator::peak_bytes;
use crate::fuzzing::terminal;

const BYTES_MAX: isize = 20_000_000;

#[test]
fn unterminated_control_strings_are_not_buffered() {
    let empty = peak_bytes(|| _ = terminal(false, 4096, b""));
    for start in [&b"\x1b]0;"[..], b"\x1b\x01]0;", b"\x1b\x7f\xff]8;", b"\x1b[\x1b]", b"\x1bPq", b"\x1b_"] {
        let output = [start, &vec![b'x'; 200_000]].concat();
        let bytes = peak_bytes(|| _ = terminal(false, 4096, &output)) - empty;
        assert!(bytes < 50_000, "{start:?} took {bytes} bytes");
    }
}

#[test]
fn largest_screen_uses_bounded_memory() {
    let accents = "\u{e0100}".repeat(5);
    let screen = format!("\x1b[1;4;97;107m𝐀{accents}\x1b[96m𝐀{accents}").repeat(12_500);
    let output = format!("{screen}\x1b[?1049h\x1b[H{screen}");
    let mut json_bytes = 0;
    let bytes = peak_bytes(|| json_bytes = terminal(true, 4096, output.as_bytes()));
    assert!(bytes < BYTES_MAX && json_bytes < 2 << 20, "{bytes} bytes, {json_bytes} as JSON");
}

fn terminal_sequence() -> impl Strategy<Value = Vec<u8>> {
    let numbers = prop::collection::vec(prop_oneof![0u32..24, select(&[1049, 2026, 65_535, u32::MAX])], 0..4);
    let control = (numbers, "[?>!]?", prop::char::range('@', '~')).prop_map(|(numbers, mark, end)| {
        let numbers: Vec<String> = numbers.iter().map(ToString::to_string).collect();
        format!("\x1b[{mark}{}{end}", numbers.join(";")).into_bytes()
    });
    let texts =
        ["abcdefg", "你你你", "\r\n\t\x08", "\u{301}\x1b[999b", "\x1b]8;;link\x07", "\x1b[22t", "\x1bM"];
    prop_oneof![
        4 => control,
        4 => select(texts.to_vec()).prop_map(Vec::from),
        1 => prop::collection::vec(any::<u8>(), 0..20),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn generated_terminal_output_uses_bounded_memory(
        output in prop::collection::vec(terminal_sequence(), 0..300),
        chunk in 1usize..200,
    ) {
        let (output, empty) = (output.concat(), peak_bytes(|| _ = terminal(false, chunk, b"")));
        let bytes = peak_bytes(|| _ = terminal(false, chunk, &output)) - empty;
        prop_assert!(bytes < 50_000, "{bytes} bytes");
    }
}
